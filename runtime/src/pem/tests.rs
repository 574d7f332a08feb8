use std::sync::LazyLock;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};

use super::*;

struct Pair {
    certificate: rcgen::Certificate,
    key: KeyPair,
}

static PAIRS: LazyLock<Vec<Pair>> = LazyLock::new(|| {
    let pair = |name: &str| {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
        let parameters = CertificateParams::new(vec![name.to_owned()]).expect("a name");
        let certificate = parameters.self_signed(&key).expect("a certificate");
        Pair { certificate, key }
    };
    ["edge", "wan", "lan"].map(pair).into()
});

fn pem(index: usize) -> String {
    PAIRS[index]
        .certificate
        .pem()
        .trim_end()
        .replace("\r\n", "\n")
}

fn der(index: usize) -> Vec<u8> {
    PAIRS[index].certificate.der().to_vec()
}

fn found(octets: &[u8]) -> Result<Vec<Vec<u8>>, String> {
    let found = certificates(octets, "a.pem").map_err(|error| error.to_string())?;
    Ok(found.iter().map(|it| it.to_vec()).collect())
}

#[test]
fn every_ordinary_form_gives_all_certificates() {
    let (one, two) = (pem(0), pem(1));
    let both = format!("{one}\n{two}\n");
    let forms = [
        ("as written", both.clone()),
        ("joined without a line's end", format!("{one}{two}")),
        ("byte-order mark", format!("\u{feff}{both}")),
        (
            "a mark in each file",
            format!("\u{feff}{one}\r\n\u{feff}{two}"),
        ),
        ("CRLF", both.replace('\n', "\r\n")),
        ("CR", both.replace('\n', "\r")),
        ("indented", both.replace('\n', "\n    ")),
        ("spaces behind lines", both.replace('\n', " \t\n")),
        (
            "line ends of JSON",
            format!("{{\"crt\": \"{}\"}}", both.replace('\n', "\\n")),
        ),
        (
            "in one line",
            format!("{}\n{}", one.replace('\n', " "), two.replace('\n', "")),
        ),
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
                PAIRS[0].key.serialize_pem(),
                pem(2).replace('\n', "\n#")
            ),
        ),
    ];
    for (form, text) in forms {
        let wide: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for octets in [text.into_bytes(), [&b"\xff\xfe"[..], &wide].concat()] {
            assert_eq!(found(&octets), Ok(vec![der(0), der(1)]), "{form}");
        }
    }
    let latin = [b"K\xf6ln\n", one.as_bytes()].concat();
    assert_eq!(found(&latin), Ok(vec![der(0)]));
}

#[test]
fn what_is_lost_or_something_else_is_named() {
    let (one, two) = (pem(0), pem(1));
    let middle = one.lines().nth(3).expect("a line");
    let begin = two.lines().count() + 1;
    let end = begin + one.lines().count() - 1;
    let key = PAIRS[0].key.serialize_pem();
    for (text, words) in [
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
        (
            format!("{two}\n{}", one.replace("-----END", "")),
            &format!("line {end} is malformed"),
        ),
        (
            format!("{two}\n{}", &one[..one.len() - 30]),
            &format!("block at line {begin} is unterminated"),
        ),
        (
            format!("# Lab{one}\n{two}"),
            "END CERTIFICATE marker without a matching BEGIN",
        ),
        (
            one.replace("CERTIFICATE", "TRUSTED CERTIFICATE"),
            "`openssl x509 -in a.pem -out a.pem.pem`",
        ),
    ] {
        let error = found(text.as_bytes()).expect_err(words);
        assert!(error.contains(words), "{words}: {error}");
    }
    let error = found(&der(0)).expect_err("DER");
    assert!(error.contains("openssl x509 -inform DER"), "{error}");
}

#[test]
fn keys_are_read_as_openssl_writes_them_and_others_are_named() {
    let pkcs8 = PAIRS[0].key.serialize_der();
    let read = |octets: &[u8]| private_key(octets, "a.key").map_err(|error| error.to_string());
    let key = read(PAIRS[0].key.serialize_pem().as_bytes()).expect("PKCS#8");
    assert_eq!(key.secret_der(), pkcs8);
    // `openssl ecparam -genkey -name prime256v1` writes the curve first.
    let sec1 = "-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n\
        -----BEGIN EC PRIVATE KEY-----\nMAMCAQE=\n-----END EC PRIVATE KEY-----\n";
    assert!(matches!(read(sec1.as_bytes()), Ok(PrivateKeyDer::Sec1(_))));
    let pkcs1 = sec1.replace("EC PRIVATE", "RSA PRIVATE");
    assert!(matches!(
        read(pkcs1.as_bytes()),
        Ok(PrivateKeyDer::Pkcs1(_))
    ));

    let legacy = sec1.replace(
        "KEY-----\nMAM",
        "KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,00\n\nMAM",
    );
    let current = pkcs1.replace("RSA PRIVATE", "ENCRYPTED PRIVATE");
    for (octets, words) in [
        (legacy.as_bytes(), "openssl pkey -in a.key"),
        (current.as_bytes(), "openssl pkey -in a.key"),
        (&pkcs8, "openssl pkey -inform DER -in a.key"),
        (pem(0).as_bytes(), "found a CERTIFICATE"),
        (&[0x30, 3, 2, 1, 3], "openssl pkcs12 -nocerts"),
    ] {
        let error = read(octets).expect_err(words);
        assert!(error.contains(words), "{error}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 512,
        rng_seed: RngSeed::Fixed(7468),
        ..ProptestConfig::default()
    })]

    #[test]
    fn no_octets_panic(octets in vec(any::<u8>(), 0..200), marks in vec(0..6_usize, 0..6)) {
        let parts = ["-----BEGIN ", "-----END ", "CERTIFICATE", "PRIVATE KEY", "-----", "\n"];
        let marks: String = marks.into_iter().map(|part| parts[part]).collect();
        for octets in [octets.clone(), [marks.as_bytes(), &octets].concat(), [&octets, marks.as_bytes()].concat()] {
            let _ = certificates(&octets, "a.pem");
            let _ = private_key(&octets, "a.pem");
            let _ = revocation_lists(&octets);
            let _ = crate::text::decode(&octets);
        }
    }

    #[test]
    fn no_certificate_is_lost_in_silence(at in any::<prop::sample::Index>(), octet in any::<u8>(), change in 0..3) {
        let mut octets = format!("{}\n{}\n{}\n", pem(0), pem(1), pem(2)).into_bytes();
        let at = at.index(octets.len());
        match change {
            0 => octets[at] = octet,
            1 => octets.insert(at, octet),
            _ => drop(octets.remove(at)),
        }
        if let Ok(found) = found(&octets) {
            prop_assert_eq!(found.len(), 3);
        }
    }
}
