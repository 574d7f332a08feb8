//! Tests of CA name constraints and certificate revocation lists.

use gikev2::crypto::certificate::{CertificateError, TrustAnchors};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer,
    CidrSubnet, DistinguishedName, DnType, DnValue, GeneralSubtree, IsCa, KeyIdMethod, KeyPair,
    NameConstraints, RevokedCertParams, SanType, SerialNumber, date_time_ymd,
};

/// 2027-01-15 as Unix time in seconds.
const NOW: u64 = 1_800_000_000;

type TestCa = CertifiedIssuer<'static, KeyPair>;

fn key() -> KeyPair {
    KeyPair::generate().expect("a key pair")
}

fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new(Vec::new()).expect("parameters");
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Example");
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn ca_params(name: &str, constraints: Option<NameConstraints>) -> CertificateParams {
    let mut params = params(name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.name_constraints = constraints;
    params
}

fn self_signed(params: CertificateParams) -> TestCa {
    TestCa::self_signed(params, key()).expect("a CA certificate")
}

fn der(ca: &TestCa) -> Vec<u8> {
    ca.der().to_vec()
}

#[test]
fn enforces_name_constraints() {
    let name = |name: &str| SanType::DnsName(name.try_into().expect("a name"));
    let mail = |address: &str| SanType::Rfc822Name(address.try_into().expect("an address"));
    let address = |address: &str| SanType::IpAddress(address.parse().expect("an address"));
    let host = |base: &str| GeneralSubtree::DnsName(base.to_owned());
    let mailbox = |base: &str| GeneralSubtree::Rfc822Name(base.to_owned());
    let network = GeneralSubtree::IpAddress(CidrSubnet::V4([10, 1, 0, 0], [255, 255, 0, 0]));
    let organization = |value: DnValue| {
        let mut name = DistinguishedName::new();
        name.push(DnType::OrganizationName, value);
        GeneralSubtree::DirectoryName(name)
    };
    let example = DnValue::PrintableString("EXAMPLE".try_into().expect("letters"));
    let cases = [
        (host("getvpn"), name("m-1.member.getvpn"), name("m-1.getvpn.example")),
        (host("getvpn"), name("GETVPN"), name("m-1.notgetvpn")),
        (host(".getvpn"), name("m-1.getvpn"), name("getvpn")),
        (mailbox("getvpn"), mail("m-1@getvpn"), mail("m-1@host.getvpn")),
        (mailbox("m-1@getvpn"), mail("m-1@GetVPN"), mail("m-2@getvpn")),
        (network, address("10.1.2.3"), address("10.2.1.3")),
    ];
    let is_allowed = |permitted: &[GeneralSubtree], excluded: &[GeneralSubtree], leaf: &SanType| {
        let constraints = NameConstraints {
            permitted_subtrees: permitted.to_vec(),
            excluded_subtrees: excluded.to_vec(),
        };
        let root = self_signed(ca_params("root", None));
        let constrained = ca_params("first", Some(constraints.clone()));
        let first = TestCa::signed_by(constrained, key(), &root).expect("a CA certificate");
        let second = ca_params("second", None);
        let second = TestCa::signed_by(second, key(), &first).expect("an authority");
        let mut params = params("m-1");
        params.subject_alt_names = vec![leaf.clone()];
        let leaf = params.signed_by(&key(), &second).expect("a certificate");
        let anchors = TrustAnchors::new([der(&root)]).expect("a CA certificate");
        let chain = [&leaf.der().to_vec(), &der(&second), &der(&first)];
        let via_root = anchors.verify_chain(&chain.map(Vec::as_slice), NOW).map(|_| ());
        // Name constraints also apply when the constrained CA is itself the trust anchor.
        let trusted = TrustAnchors::new([der(&first)]).expect("a CA certificate");
        let via_anchor = trusted.verify_chain(&chain.map(Vec::as_slice), NOW).map(|_| ());
        assert_eq!(via_root, via_anchor);
        match via_root {
            Ok(()) => true,
            Err(CertificateError::NameForbidden { .. }) => false,
            Err(error) => panic!("{error}"),
        }
    };
    for (base, inside, outside) in &cases {
        let base = std::slice::from_ref(base);
        assert!(is_allowed(base, &[], inside), "{base:?} must permit {inside:?}");
        assert!(!is_allowed(base, &[], outside), "{base:?} must not permit {outside:?}");
        assert!(!is_allowed(&[], base, inside), "{base:?} excludes {inside:?}");
        assert!(is_allowed(&[], base, outside), "{base:?} must not exclude {outside:?}");
    }
    // Constraints also apply to the subject DN, regardless of its ASN.1 string type.
    let leaf = name("m-1.getvpn");
    assert!(is_allowed(&[organization(example.clone())], &[], &leaf));
    assert!(!is_allowed(&[], &[organization(example)], &leaf));
    assert!(!is_allowed(&[organization("Other".into())], &[], &leaf));
    // A DNS name constraint does not restrict other name types.
    assert!(is_allowed(&[host("getvpn")], &[], &address("10.1.2.3")));
}

/// Builds a CRL that revokes the certificate with the given serial number.
fn build_crl(ca: &TestCa, serial: u64) -> Vec<u8> {
    let revoked = RevokedCertParams {
        serial_number: SerialNumber::from(serial),
        revocation_time: date_time_ymd(2026, 1, 1),
        reason_code: None,
        invalidity_date: None,
    };
    let list = CertificateRevocationListParams {
        this_update: date_time_ymd(2026, 1, 1),
        // The CRL is out of date at `NOW`, but must still be enforced.
        next_update: date_time_ymd(2026, 2, 1),
        crl_number: SerialNumber::from(1),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    list.signed_by(ca).expect("a list").der().to_vec()
}

#[test]
fn rejects_revoked_leaf_and_intermediate() {
    let root = self_signed(ca_params("root", None));
    let mut first = ca_params("first", None);
    first.serial_number = Some(SerialNumber::from(7));
    let first = TestCa::signed_by(first, key(), &root).expect("a CA certificate");
    let mut leaf = params("m-1");
    leaf.serial_number = Some(SerialNumber::from(300));
    let leaf = leaf.signed_by(&key(), &first).expect("a certificate");
    let chain = [leaf.der().to_vec(), der(&first)];
    let verify = |lists: &[Vec<u8>]| {
        let anchors = TrustAnchors::new([der(&root)])?.with_revocation_lists(lists.to_vec())?;
        let chain: Vec<&[u8]> = chain.iter().map(Vec::as_slice).collect();
        anchors.verify_chain(&chain, NOW).map(|_| ())
    };
    assert_eq!(verify(&[]), Ok(()));
    assert_eq!(verify(&[build_crl(&root, 300), build_crl(&first, 7)]), Ok(()));
    for (list, name) in [(build_crl(&root, 7), "first"), (build_crl(&first, 300), "m-1")] {
        let error = verify(&[list]).expect_err("revoked");
        assert!(
            matches!(&error, CertificateError::Revoked { subject, .. } if subject.starts_with(&format!("CN={name},"))),
            "{error}"
        );
    }
    // Forge CRLs for the root and the intermediate CA, using the same issuer name but a different
    // key.
    for name in ["root", "first"] {
        let other = self_signed(ca_params(name, None));
        let error = verify(&[build_crl(&other, 1)]).expect_err("a forged list");
        assert!(matches!(error, CertificateError::RevocationList { .. }), "{error}");
    }
    let mut truncated = build_crl(&root, 1);
    truncated.pop();
    verify(&[truncated]).expect_err("a truncated CRL");
}

/// CA certificate generated with
/// `openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 36500 -subj /CN=ca`.
const OPENSSL_CA: &str = "3082017130820117a00302010202144e5b474e8bda93520917ae6c92b5d35464d671c5300a06082a8648ce3d040302300d310b3009060355\
    04030c0263613020170d3236313232323231323935335a180f32313236313132383231323935335a300d310b300906035504030c02636130\
    59301306072a8648ce3d020106082a8648ce3d030107034200044939ac59fc0acfc2ce5691d3faea6ba9add6ed8333488da16ec6888a4764\
    a6a844487fedb44377d40abc01b6f80a1ee06a86cc9f38564d9a55a434a4ca6d6278a3533051301d0603551d0e04160414d5451fae0e18a9\
    3ea7093b4508bda35c96fd5e22301f0603551d23041830168014d5451fae0e18a93ea7093b4508bda35c96fd5e22300f0603551d130101ff\
    040530030101ff300a06082a8648ce3d04030203480030450220284365c699ad18916217f87bbd6894f1e01a04f54a7c59611bdb9aeb4524\
    d6a7022100bcea85028c4af55e0cd65ac6297087b41d4f556c0d49a41867b32179165e8a84";
/// X.509 version 1 certificate issued by `OPENSSL_CA` with OpenSSL 3.0:
/// `openssl x509 -req -CA ca.pem -CAkey ca.key -days 36500`.
const OPENSSL_MEMBER: &str = "308201163081be0214170f635fc05446dd3d6f09fb324279f4bde8cfbb300a06082a8648ce3d040302300d310b300906035504030c026361\
    3020170d3236313232323231323935355a180f32313236313132383231323935355a300e310c300a06035504030c036d2d31305930130607\
    2a8648ce3d020106082a8648ce3d03010703420004d19d85d9b2bbab7576a24044e06debc513528d810edb1746a741cbcbd45ca28fbca124\
    15322a5bba497691aadf8fbd3af4e5d9adfa414a22b132eb61b6b51ca6300a06082a8648ce3d0403020347003044022008b63c980e8162fc\
    329ab1d9a9f4f1a74f259cf9f6c8654424779c3f2a57f3fc022058dd4868933c804d3d4015af09d2c1a2bce47773b1307f3d7da48153dfda\
    9dbf";

#[test]
fn accepts_certificate_without_extensions() {
    let [ca, member] =
        [OPENSSL_CA, OPENSSL_MEMBER].map(|digits| hex::decode(digits).expect("hexadecimal"));
    let anchors = TrustAnchors::new([ca]).expect("a CA certificate");
    let peer = anchors.verify_chain(&[&member], NOW).expect("a member");
    assert_eq!(peer.subject(), "CN=m-1");
}
