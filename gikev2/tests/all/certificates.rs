//! Tests of certificate path validation. Certificates are generated independently with `rcgen`,
//! either valid or with a single defect.

use gikev2::crypto::certificate::{CertificateError, TrustAnchors};
use gikev2::wire::Identification;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, CustomExtension, DistinguishedName,
    DnType, IsCa, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384,
    PKCS_ED25519, PKCS_RSA_SHA256, PKCS_RSA_SHA512, RsaKeySize, SanType, SignatureAlgorithm,
    date_time_ymd,
};

/// 2027-01-15, which is within the default validity period of the test certificates.
const NOW: u64 = 1_800_000_000;
const YEAR: u64 = 365 * 24 * 3600;

type TestCa = CertifiedIssuer<'static, KeyPair>;

fn ecdsa() -> KeyPair {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key pair")
}

fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new(Vec::new()).expect("parameters");
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = date_time_ymd(2025, 1, 1);
    params.not_after = date_time_ymd(2030, 1, 1);
    params
}

fn ca_params(name: &str, constraint: BasicConstraints) -> CertificateParams {
    let mut params = params(name);
    params.is_ca = IsCa::Ca(constraint);
    params
}

fn root() -> TestCa {
    let params = ca_params("root", BasicConstraints::Unconstrained);
    TestCa::self_signed(params, ecdsa()).expect("a root")
}

fn intermediate(name: &str, constraint: BasicConstraints, issuer: &TestCa) -> TestCa {
    TestCa::signed_by(ca_params(name, constraint), ecdsa(), issuer).expect("an intermediate")
}

fn issue(params: &CertificateParams, issuer: &TestCa) -> Vec<u8> {
    let key = ecdsa();
    let certificate = params.signed_by(&key, issuer).expect("a certificate");
    certificate.der().to_vec()
}

fn der(ca: &TestCa) -> Vec<u8> {
    ca.der().to_vec()
}

fn verify(anchor: &TestCa, chain: &[&[u8]], time: u64) -> Result<(), CertificateError> {
    TrustAnchors::new([der(anchor)])?.verify_chain(chain, time).map(|_| ())
}

#[test]
fn builds_path_from_intermediates_in_any_order() {
    let root = root();
    let first = intermediate("first", BasicConstraints::Constrained(1), &root);
    let second = intermediate("second", BasicConstraints::Constrained(0), &first);
    let leaf = issue(&params("m-1"), &second);
    let first = der(&first);
    let second = der(&second);
    assert_eq!(verify(&root, &[&leaf, &second, &first], NOW), Ok(()));
    assert_eq!(verify(&root, &[&leaf, &first, &second], NOW), Ok(()));
    assert!(matches!(
        verify(&root, &[&leaf, &first], NOW),
        Err(CertificateError::UnknownIssuer { subject, issuer })
            if subject == "CN=m-1" && issuer == "CN=second"
    ));
}

#[test]
fn accepts_every_supported_ca_signature_algorithm() {
    let kinds: [(&'static SignatureAlgorithm, Option<RsaKeySize>); 5] = [
        (&PKCS_ECDSA_P256_SHA256, None),
        (&PKCS_ECDSA_P384_SHA384, None),
        (&PKCS_ED25519, None),
        (&PKCS_RSA_SHA256, Some(RsaKeySize::_2048)),
        (&PKCS_RSA_SHA512, Some(RsaKeySize::_2048)),
    ];
    for (algorithm, size) in kinds {
        let key = match size {
            Some(size) => KeyPair::generate_rsa_for(algorithm, size),
            None => KeyPair::generate_for(algorithm),
        };
        let root_params = ca_params("root", BasicConstraints::Unconstrained);
        let root = TestCa::self_signed(root_params, key.expect("a key pair"));
        let root = root.expect("a root");
        let leaf = issue(&params("m-1"), &root);
        assert_eq!(verify(&root, &[&leaf], NOW), Ok(()), "{algorithm:?}");
    }
}

#[test]
fn checks_validity_period_of_whole_chain() {
    let root = root();
    let mut future_ca = ca_params("first", BasicConstraints::Unconstrained);
    future_ca.not_before = date_time_ymd(2028, 1, 1);
    let future_ca = TestCa::signed_by(future_ca, ecdsa(), &root).expect("an intermediate");
    let leaf = issue(&params("m-1"), &future_ca);
    let future_ca = der(&future_ca);
    let at = |time| verify(&root, &[&leaf, &future_ca], time);
    assert!(matches!(
        at(NOW),
        Err(CertificateError::NotYetValid { subject, not_before: 1_830_297_600 }) if subject == "CN=first"
    ));
    assert_eq!(at(NOW + 2 * YEAR), Ok(()));
    let expired = at(NOW + 4 * YEAR).expect_err("an expired certificate");
    assert!(matches!(
        &expired,
        CertificateError::Expired { subject, not_after: 1_893_456_000 } if subject == "CN=m-1"
    ));
    assert_eq!(expired.to_string(), "certificate `CN=m-1` expired on 2030-01-01 at 00:00 UTC");
    assert!(at(u64::MAX).is_err());
}

#[test]
fn distinguishes_bad_signature_from_unknown_issuer() {
    let trusted = root();
    let untrusted = root();
    let leaf = issue(&params("m-1"), &untrusted);
    assert!(matches!(verify(&trusted, &[&leaf], NOW), Err(CertificateError::BadSignature { .. })));
    let mut changed = issue(&params("m-1"), &trusted);
    let last = changed.len() - 1;
    changed[last] ^= 1;
    assert!(matches!(
        verify(&trusted, &[&changed], NOW),
        Err(CertificateError::BadSignature { .. } | CertificateError::Malformed { .. })
    ));
    assert_eq!(verify(&trusted, &[], NOW), Err(CertificateError::Missing), "no certificate at all");
}

#[test]
fn enforces_issuer_basic_constraints_and_key_usage() {
    let root = root();
    let constrained = intermediate("first", BasicConstraints::Constrained(0), &root);
    let second = intermediate("second", BasicConstraints::Unconstrained, &constrained);
    let leaf = issue(&params("m-1"), &second);
    assert!(matches!(
        verify(&root, &[&leaf, &der(&second), &der(&constrained)], NOW),
        Err(CertificateError::Purpose { subject, .. }) if subject == "CN=first"
    ));

    // A member certificate must not be able to issue other certificates.
    let mut non_ca = params("m-1");
    non_ca.is_ca = IsCa::ExplicitNoCa;
    let member = TestCa::signed_by(non_ca, ecdsa(), &root).expect("a certificate");
    let leaf = issue(&params("m-2"), &member);
    assert!(matches!(
        verify(&root, &[&leaf, &der(&member)], NOW),
        Err(CertificateError::Purpose { subject, .. }) if subject == "CN=m-1"
    ));
    assert!(matches!(TrustAnchors::new([der(&member)]), Err(CertificateError::Purpose { .. })));

    let mut wrong_usage = ca_params("first", BasicConstraints::Unconstrained);
    wrong_usage.key_usages = vec![KeyUsagePurpose::CrlSign];
    let wrong_usage = TestCa::signed_by(wrong_usage, ecdsa(), &root).expect("a CA certificate");
    let leaf = issue(&params("m-1"), &wrong_usage);
    assert!(matches!(
        verify(&root, &[&leaf, &der(&wrong_usage)], NOW),
        Err(CertificateError::Purpose { subject, .. }) if subject == "CN=first"
    ));
}

#[test]
fn leaf_key_usage_must_allow_signatures() {
    let root = root();
    let mut signing = params("m-1");
    signing.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    let mut key_agreement = params("m-1");
    key_agreement.key_usages = vec![KeyUsagePurpose::KeyAgreement];
    assert_eq!(verify(&root, &[&issue(&signing, &root)], NOW), Ok(()));
    assert!(matches!(
        verify(&root, &[&issue(&key_agreement, &root)], NOW),
        Err(CertificateError::Purpose { .. })
    ));
}

#[test]
fn rejects_unknown_critical_extension() {
    let root = root();
    // Test a private extension and an extended key usage of serverAuth.
    let server_auth = vec![0x30, 10, 6, 8, 0x2b, 6, 1, 5, 5, 7, 3, 1];
    let unknown: [(&[u64], Vec<u8>); 2] =
        [(&[1, 3, 6, 1, 4, 1, 1], vec![5, 0]), (&[2, 5, 29, 37], server_auth)];
    for (oid, content) in unknown {
        let mut extension = CustomExtension::from_oid_content(oid, content);
        for critical in [false, true] {
            extension.set_criticality(critical);
            let mut leaf_params = params("m-1");
            leaf_params.custom_extensions = vec![extension.clone()];
            let outcome = verify(&root, &[&issue(&leaf_params, &root)], NOW);
            let rejected = matches!(outcome, Err(CertificateError::CriticalExtension { .. }));
            assert_eq!(rejected, critical, "{oid:?}: {outcome:?}");
        }
    }
}

#[test]
fn formats_subject_in_reverse_order_with_escaping() {
    use DnType::{CommonName, CountryName, CustomDnType, OrganizationName, OrganizationalUnitName};
    let root = root();
    let anchors = TrustAnchors::new([der(&root)]).expect("a CA certificate");
    let subject = |parts: &[(DnType, &str)]| {
        let mut params = params("");
        params.distinguished_name = DistinguishedName::new();
        for (kind, value) in parts {
            params.distinguished_name.push(kind.clone(), *value);
        }
        let leaf = issue(&params, &root);
        let peer = anchors.verify_chain(&[&leaf], NOW).expect("a valid chain");
        peer.subject().to_owned()
    };
    assert_eq!(
        subject(&[
            (OrganizationName, "getvpn"),
            (OrganizationalUnitName, "wan.voice"),
            (CommonName, "web-0.wan.member.getvpn"),
        ]),
        "CN=web-0.wan.member.getvpn,OU=wan.voice,O=getvpn"
    );
    assert_eq!(
        subject(&[(OrganizationName, "Example, Inc."), (CommonName, "x,OU=y")]),
        r"CN=x\2COU\3Dy,O=Example\2C Inc."
    );
    let mail = CustomDnType(vec![1, 2, 840, 113_549, 1, 9, 1]);
    let unknown = CustomDnType(vec![1, 3, 6, 1, 4, 1, 1466, 0]);
    assert_eq!(
        subject(&[(CountryName, "CH"), (unknown, " #\u{e4}\n"), (mail, "m-1@getvpn.example")]),
        r"emailAddress=m-1@getvpn.example,1.3.6.1.4.1.1466.0=\20#ä\0A,C=CH"
    );
    // A truncated subject ends with an ellipsis, so a pattern anchored at the end cannot match it.
    let long = subject(&[(CommonName, "m".repeat(2000).as_str())]);
    assert!(long.starts_with("CN=mmm") && long.ends_with("m…") && long.len() < 1100);
}

#[test]
fn identities_are_matched_by_kind() {
    let root = root();
    let mut names = params("m-1");
    names.subject_alt_names = vec![
        SanType::DnsName("m-1.member.getvpn".try_into().expect("a name")),
        SanType::Rfc822Name("m-1@getvpn.example".try_into().expect("an address")),
        SanType::IpAddress("192.0.2.7".parse().expect("an address")),
        SanType::IpAddress("2001:db8::7".parse().expect("an address")),
    ];
    let leaf = issue(&names, &root);
    let anchors = TrustAnchors::new([der(&root)]).expect("a CA certificate");
    let peer = anchors.verify_chain(&[&leaf], NOW).expect("a valid chain");
    let address = |text: &str| Identification::from_ip_address(text.parse().expect("an address"));
    for covered in [
        Identification::from_fqdn("M-1.member.getvpn"),
        Identification::from_email("m-1@getvpn.example"),
        address("192.0.2.7"),
        address("2001:db8::7"),
        Identification::from_distinguished_name(peer.subject_der()),
    ] {
        assert_eq!(peer.verify_identity(&covered), Ok(()), "{covered}");
    }
    for other in [
        Identification::from_fqdn("m-2.member.getvpn"),
        Identification::from_fqdn("m-1@getvpn.example"),
        Identification::from_fqdn("m-1"),
        Identification::from_email("m-1.member.getvpn"),
        Identification::from_key_id(b"m-1.member.getvpn"),
        Identification::from_distinguished_name(b"m-1"),
        address("192.0.2.8"),
    ] {
        assert!(
            matches!(peer.verify_identity(&other), Err(CertificateError::NameNotCovered { .. })),
            "{other}"
        );
    }
}

#[test]
fn error_messages_contain_no_control_characters() {
    let (root, untrusted) = (root(), root());
    let leaf = issue(&params("m-1\nERROR forged"), &untrusted);
    let message = verify(&root, &[&leaf], NOW).expect_err("an untrusted CA").to_string();
    assert!(!message.chars().any(char::is_control), "{message:?}");
}

#[test]
fn rejects_truncated_or_modified_certificate() {
    let root = root();
    // Pick a certificate whose signature ends in four zero bits. Changing the BIT STRING's
    // unused-bits count to 4 then still yields valid DER.
    let leaf = std::iter::repeat_with(|| issue(&params("m-1"), &root))
        .find(|leaf| leaf.last().is_some_and(|last| last & 0x0f == 0))
        .expect("about one signature in 16 matches");
    let anchors = TrustAnchors::new([der(&root)]).expect("a CA certificate");
    for length in 0..leaf.len() {
        assert!(anchors.verify_chain(&[&leaf[..length]], NOW).is_err());
    }
    for position in 0..leaf.len() {
        let mut changed = leaf.clone();
        changed[position] ^= 0x04;
        assert!(
            anchors.verify_chain(&[&changed], NOW).is_err(),
            "byte {position} of {}",
            leaf.len()
        );
    }
}
