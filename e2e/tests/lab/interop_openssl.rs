//! Checks that OpenSSL verifies GSA_REKEY signatures and decrypts the signing key that the key
//! server exports.
//!
//! The signed data is rebuilt from the wire bytes without using the `gikev2` crate.

use crate::support::{group, pipe};
use std::fs;
use std::process::Command;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use crds::policy::SignatureAlgorithm;
use gikev2::crypto::signature::PrivateKey;
use keyserver::signing_key::{self, SigningKeyMaterial};

/// A fragment size larger than any message, which disables fragmentation.
const NO_FRAGMENTATION: usize = 65_000;

/// The signature of a GSA_REKEY message and the data that it covers.
struct RekeySignature {
    /// DER AlgorithmIdentifier in the AUTH payload.
    algorithm: Vec<u8>,
    signature: Vec<u8>,
    /// The signed data: `A | P` from RFC 9838 §2.4.1.1, with the signature field zeroed.
    bytes: Vec<u8>,
}

/// Decrypts a GSA_REKEY message, and extracts its signature and the signed data.
fn extract_signature(message: &[u8]) -> RekeySignature {
    const HEADER_LEN: usize = 28 + 4;
    const AUTH_PAYLOAD_TYPE: u8 = 39;
    const DIGITAL_SIGNATURE: u8 = 14;
    assert_eq!((message[16], message[18]), (46, 41), "an SK payload in a GSA_REKEY");

    let material = group::rekey_material();
    let (key, salt) = material[..36].split_at(32);
    let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).expect("a key"));
    let mut nonce = [0; 12];
    nonce[..4].copy_from_slice(salt);
    nonce[4..].copy_from_slice(&message[HEADER_LEN..HEADER_LEN + 8]);
    let mut plaintext = message[HEADER_LEN + 8..].to_vec();
    let length = key
        .open_in_place(
            Nonce::assume_unique_for_key(nonce),
            Aad::from(&message[..HEADER_LEN]),
            &mut plaintext,
        )
        .expect("the ICV is good")
        .len();
    plaintext.truncate(length);
    let padding = usize::from(*plaintext.last().expect("a Pad Length"));
    let mut chain = plaintext[..length - 1 - padding].to_vec();

    let mut next = message[28];
    let mut offset = 0;
    while next != AUTH_PAYLOAD_TYPE {
        assert_ne!(next, 0, "no AUTH payload");
        next = chain[offset];
        offset += usize::from(u16::from_be_bytes([chain[offset + 2], chain[offset + 3]]));
    }
    let end = offset + usize::from(u16::from_be_bytes([chain[offset + 2], chain[offset + 3]]));
    assert_eq!((chain[offset], end), (0, chain.len()), "AUTH is the last payload");
    assert_eq!(chain[offset + 4], DIGITAL_SIGNATURE);
    let algorithm_end = offset + 9 + usize::from(chain[offset + 8]);
    let algorithm = chain[offset + 9..algorithm_end].to_vec();
    let signature = chain[algorithm_end..].to_vec();
    chain[algorithm_end..].fill(0);

    let mut bytes = message[..HEADER_LEN].to_vec();
    let length = HEADER_LEN + chain.len();
    bytes[24..28].copy_from_slice(&u32::try_from(length).expect("a message").to_be_bytes());
    bytes[30..32]
        .copy_from_slice(&u16::try_from(4 + chain.len()).expect("a payload").to_be_bytes());
    bytes.extend_from_slice(&chain);
    RekeySignature { algorithm, signature, bytes }
}

/// Returns whether OpenSSL accepts `signature` over `bytes`. `public_key` is a DER
/// SubjectPublicKeyInfo.
fn openssl_verifies(
    algorithm: SignatureAlgorithm,
    public_key: &[u8],
    signature: &[u8],
    bytes: &[u8],
) -> bool {
    let directory = tempfile::tempdir().expect("a directory");
    let file = |name: &str, content: &[u8]| {
        let path = directory.path().join(name);
        fs::write(&path, content).expect("a file");
        path
    };
    let mut command = Command::new("openssl");
    command.args(["pkeyutl", "-verify", "-pubin", "-keyform", "DER", "-rawin"]);
    if algorithm == SignatureAlgorithm::RsaPss3072 {
        command.args(["-digest", "sha256"]);
        for option in ["rsa_padding_mode:pss", "rsa_pss_saltlen:32", "rsa_mgf1_md:sha256"] {
            command.args(["-pkeyopt", option]);
        }
    }
    let output = command
        .arg("-inkey")
        .arg(file("key", public_key))
        .arg("-sigfile")
        .arg(file("signature", signature))
        .arg("-in")
        .arg(file("bytes", bytes))
        .output()
        .expect("openssl starts");
    let printed = String::from_utf8_lossy(&output.stdout).into_owned()
        + &String::from_utf8_lossy(&output.stderr);
    // Any other output means that OpenSSL was invoked incorrectly.
    let verified = printed.contains("Signature Verified Successfully");
    assert!(verified || printed.contains("Signature Verification Failure"), "{printed}");
    assert_eq!(output.status.success(), verified, "{printed}");
    verified
}

fn openssl(arguments: &[&str], input: &[u8]) -> String {
    let mut command = Command::new("openssl");
    command.args(arguments).env("PASSPHRASE", PASSPHRASE);
    String::from_utf8(pipe::run(&mut command, input)).expect("openssl prints text")
}

const PASSPHRASE: &str = "a long passphrase for tests";

fn generate_key(algorithm: SignatureAlgorithm) -> SigningKeyMaterial {
    signing_key::generate(algorithm).expect("a key")
}

fn assert_openssl_verifies_rekey(algorithm: SignatureAlgorithm, name: &str) {
    let key = generate_key(algorithm);
    let signer = PrivateKey::from_pkcs8(&key.private_key).expect("a valid signing key");
    let datagrams = group::build_rekey(&signer, NO_FRAGMENTATION);
    let [message] = datagrams.as_slice() else { panic!("one datagram") };
    let signed = extract_signature(message);
    let identifier = openssl(&["asn1parse", "-inform", "DER"], &signed.algorithm);
    assert!(identifier.contains(name), "{identifier}");
    assert!(openssl_verifies(algorithm, &key.public_key, &signed.signature, &signed.bytes));

    let mut changed = signed.bytes.clone();
    *changed.last_mut().expect("not empty") ^= 1;
    assert!(!openssl_verifies(algorithm, &key.public_key, &signed.signature, &changed));
    let other = signing_key::generate(algorithm).expect("a key");
    assert!(!openssl_verifies(algorithm, &other.public_key, &signed.signature, &signed.bytes));
}

#[test]
#[ignore = "needs openssl"]
fn openssl_verifies_the_rsa_pss_signature_of_a_rekey() {
    assert_openssl_verifies_rekey(SignatureAlgorithm::RsaPss3072, "rsassaPss");
}

#[test]
#[ignore = "needs openssl"]
fn openssl_verifies_the_ed25519_signature_of_a_rekey() {
    assert_openssl_verifies_rekey(SignatureAlgorithm::Ed25519, "ED25519");
}

#[test]
#[ignore = "needs openssl"]
fn openssl_decrypts_exported_signing_key_with_matching_public_key() {
    for algorithm in [SignatureAlgorithm::RsaPss3072, SignatureAlgorithm::Ed25519] {
        let key = generate_key(algorithm);
        let exported = signing_key::export(&key.private_key, PASSPHRASE).expect("an export");
        assert!(exported.starts_with("-----BEGIN ENCRYPTED PRIVATE KEY-----"), "{exported}");
        let opened = openssl(&["pkcs8", "-passin", "env:PASSPHRASE"], exported.as_bytes());
        let mut public = Command::new("openssl");
        public.args(["pkey", "-pubout", "-outform", "DER"]);
        assert_eq!(pipe::run(&mut public, opened.as_bytes()), key.public_key, "{algorithm:?}");
        let checked = openssl(&["pkey", "-check", "-noout"], opened.as_bytes());
        assert!(checked.contains("Key is valid"), "{checked}");
    }
}
