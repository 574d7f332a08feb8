use std::sync::LazyLock;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};

use super::*;

struct CertifiedKey {
    certificate: rcgen::Certificate,
    key: KeyPair,
}

static CERTIFIED_KEYS: LazyLock<Vec<CertifiedKey>> = LazyLock::new(|| {
    let pair = |name: &str| {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
        let parameters = CertificateParams::new(vec![name.to_owned()]).expect("a name");
        let certificate = parameters.self_signed(&key).expect("a certificate");
        CertifiedKey { certificate, key }
    };
    ["edge", "wan", "lan"].map(pair).into()
});

fn pem(index: usize) -> String {
    CERTIFIED_KEYS[index].certificate.pem().trim_end().replace("\r\n", "\n")
}

fn der(index: usize) -> Vec<u8> {
    CERTIFIED_KEYS[index].certificate.der().to_vec()
}

fn parse_to_der(bytes: &[u8]) -> Result<Vec<Vec<u8>>, String> {
    let found = parse_certificates(bytes, "a.pem").map_err(|error| error.to_string())?;
    Ok(found.iter().map(|it| it.to_vec()).collect())
}

#[test]
fn parses_certificates_in_all_common_layouts() {
    let one = pem(0);
    let two = pem(1);
    let both = format!("{one}\n{two}\n");
    let forms = [
        ("as written", both.clone()),
        ("joined without a line's end", format!("{one}{two}")),
        ("byte-order mark", format!("\u{feff}{both}")),
        ("a mark in each file", format!("\u{feff}{one}\r\n\u{feff}{two}")),
        ("CRLF", both.replace('\n', "\r\n")),
        ("CR", both.replace('\n', "\r")),
        ("indented", both.replace('\n', "\n    ")),
        ("spaces behind lines", both.replace('\n', " \t\n")),
        ("line ends of JSON", format!("{{\"crt\": \"{}\"}}", both.replace('\n', "\\n"))),
        ("in one line", format!("{}\n{}", one.replace('\n', " "), two.replace('\n', ""))),
        ("empty lines", both.replace('\n', "\n\n")),
        ("old label", both.replace("CERTIFICATE", "X509 CERTIFICATE")),
        (
            "text of `openssl x509 -text`",
            format!("Certificate:\n    Issuer: CN = Köln\n{one}\nsubject=CN = wan\n\n{two}"),
        ),
        (
            "with a key and a disabled certificate",
            format!(
                "{one}\n{}{two}\n#{}\n",
                CERTIFIED_KEYS[0].key.serialize_pem(),
                pem(2).replace('\n', "\n#")
            ),
        ),
    ];
    for (form, text) in forms {
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.into_bytes(), [&b"\xff\xfe"[..], &utf16].concat()] {
            assert_eq!(parse_to_der(&bytes), Ok(vec![der(0), der(1)]), "{form}");
        }
    }
    let latin = [b"K\xf6ln\n", one.as_bytes()].concat();
    assert_eq!(parse_to_der(&latin), Ok(vec![der(0)]));
}

#[test]
fn errors_identify_corrupt_or_unexpected_content() {
    let one = pem(0);
    let two = pem(1);
    let middle = one.lines().nth(3).expect("a line");
    let begin = two.lines().count() + 1;
    let end = begin + one.lines().count() - 1;
    let key = CERTIFIED_KEYS[0].key.serialize_pem();
    for (text, expected) in [
        (String::new(), "contains no PEM certificate"),
        (key, "contains no PEM certificate; found a PRIVATE KEY"),
        (
            format!("{two}\n{}", one.replace(middle, "")),
            &format!("block at line {begin} is corrupt"),
        ),
        (
            format!("{two}\n{}", one.replace(middle, "MII…")),
            &format!("line {} is malformed", begin + 3),
        ),
        (
            format!("{two}\n{}", one.replace("-----B", "----- B")),
            &format!("line {begin} is malformed"),
        ),
        (format!("{two}\n{}", one.replace("-----END", "")), &format!("line {end} is malformed")),
        (
            format!("{two}\n{}", &one[..one.len() - 30]),
            &format!("block at line {begin} is unterminated"),
        ),
        (format!("# Lab{one}\n{two}"), "END CERTIFICATE marker without a matching BEGIN"),
        (
            one.replace("CERTIFICATE", "TRUSTED CERTIFICATE"),
            "`openssl x509 -in a.pem -out a.pem.pem`",
        ),
    ] {
        let error = parse_to_der(text.as_bytes()).expect_err(expected);
        assert!(error.contains(expected), "{expected}: {error}");
    }
    let error = parse_to_der(&der(0)).expect_err("DER");
    assert!(error.contains("openssl x509 -inform DER"), "{error}");
}

#[test]
fn parses_openssl_key_formats_and_explains_unsupported_ones() {
    let pkcs8 = CERTIFIED_KEYS[0].key.serialize_der();
    let read = |bytes: &[u8]| parse_private_key(bytes, "a.key").map_err(|error| error.to_string());
    let key = read(CERTIFIED_KEYS[0].key.serialize_pem().as_bytes()).expect("PKCS#8");
    assert_eq!(key.secret_der(), pkcs8);
    // `openssl ecparam -genkey -name prime256v1` writes the curve first.
    let sec1 = "-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n\
        -----BEGIN EC PRIVATE KEY-----\nMAMCAQE=\n-----END EC PRIVATE KEY-----\n";
    assert!(matches!(read(sec1.as_bytes()), Ok(PrivateKeyDer::Sec1(_))));
    let pkcs1 = sec1.replace("EC PRIVATE", "RSA PRIVATE");
    assert!(matches!(read(pkcs1.as_bytes()), Ok(PrivateKeyDer::Pkcs1(_))));

    let legacy = sec1.replace(
        "KEY-----\nMAM",
        "KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,00\n\nMAM",
    );
    let current = pkcs1.replace("RSA PRIVATE", "ENCRYPTED PRIVATE");
    for (bytes, expected) in [
        (legacy.as_bytes(), "openssl pkey -in a.key"),
        (current.as_bytes(), "openssl pkey -in a.key"),
        (&pkcs8, "openssl pkey -inform DER -in a.key"),
        (pem(0).as_bytes(), "found a CERTIFICATE"),
        (&[0x30, 3, 2, 1, 3], "openssl pkcs12 -nocerts"),
    ] {
        let error = read(bytes).expect_err(expected);
        assert!(error.contains(expected), "{error}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 512,
        rng_seed: RngSeed::Fixed(7468),
        ..ProptestConfig::default()
    })]

    #[test]
    fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..200), marks in vec(0..6_usize, 0..6)) {
        let parts = ["-----BEGIN ", "-----END ", "CERTIFICATE", "PRIVATE KEY", "-----", "\n"];
        let marks: String = marks.into_iter().map(|part| parts[part]).collect();
        for bytes in [bytes.clone(), [marks.as_bytes(), &bytes].concat(), [&bytes, marks.as_bytes()].concat()] {
            let _ = parse_certificates(&bytes, "a.pem");
            let _ = parse_private_key(&bytes, "a.pem");
            let _ = parse_revocation_lists(&bytes);
            let _ = crate::text::decode(&bytes);
        }
    }

    #[test]
    fn corruption_never_silently_drops_a_certificate(at in any::<prop::sample::Index>(), byte in any::<u8>(), change in 0..3) {
        let mut bytes = format!("{}\n{}\n{}\n", pem(0), pem(1), pem(2)).into_bytes();
        let at = at.index(bytes.len());
        match change {
            0 => bytes[at] = byte,
            1 => bytes.insert(at, byte),
            _ => drop(bytes.remove(at)),
        }
        if let Ok(found) = parse_to_der(&bytes) {
            prop_assert_eq!(found.len(), 3);
        }
    }
}
