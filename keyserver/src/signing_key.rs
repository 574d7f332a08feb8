//! Generates, exports and imports the rekey signing key.
//!
//! The key is generated once and replicated. It is exported only as PKCS#8 (RFC 5958) encrypted
//! with PBES2 (PBKDF2 with HMAC-SHA-256, AES-256-CBC), a format that OpenSSL reads and writes.
//! These functions can take seconds, so call them only where blocking is allowed.

use std::convert::Infallible;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use crds::policy::SignatureAlgorithm;
use pkcs8::der::{Decode, SecretDocument};
use pkcs8::pkcs5::pbes2;
use pkcs8::{
    EncryptedPrivateKeyInfoRef, LineEnding, ObjectIdentifier, PrivateKeyInfoRef,
    SubjectPublicKeyInfoRef,
};
use rsa::PrivateKey;
use rsa::pkcs8::{DecodePrivateKey, EncodePrivateKey, EncodePublicKey};
use rsa::rand_core::{TryCryptoRng, TryRng};
use rsa::traits::PublicKeyParts;
use zeroize::Zeroizing;

/// Modulus size of a generated RSA key, in bits.
pub const RSA_BITS: usize = 3072;
const MIN_RSA_BITS: usize = 2048;
const MAX_RSA_BITS: usize = 4096;
const MIN_PASSPHRASE_CHARS: usize = 12;
/// Iteration count that OWASP recommends for PBKDF2 with HMAC-SHA-256.
const PBKDF2_ITERATIONS: u32 = 600_000;

const RSA_ENCRYPTION_OID: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.1");
const ED25519_OID: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.101.112");
/// DER prefix of an Ed25519 SubjectPublicKeyInfo (RFC 8410 §4). The 32-byte public key comes after
/// this prefix.
const ED25519_SPKI_PREFIX: [u8; 12] =
    [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];

/// A key that can sign rekeys.
pub struct SigningKeyMaterial {
    /// Signature algorithm of the key.
    pub algorithm: SignatureAlgorithm,
    /// PKCS#8 DER.
    pub private_key: Zeroizing<Vec<u8>>,
    pub public_key: Vec<u8>,
}

/// An error generating, exporting or importing a signing key.
#[derive(Debug, thiserror::Error)]
pub enum SigningKeyError {
    /// The passphrase is too short to protect a key.
    #[error(
        "passphrase: too short ({0} characters); use at least {MIN_PASSPHRASE_CHARS} characters"
    )]
    Passphrase(usize),
    /// The input is not an encrypted PKCS#8 PEM file.
    #[error(
        "encryptedPem: {0}; expected a PEM file that begins with -----BEGIN ENCRYPTED PRIVATE KEY-----"
    )]
    Format(String),
    /// Decryption with the passphrase failed.
    #[error(
        "encryptedPem: the key cannot be decrypted; the passphrase is wrong or the file is damaged"
    )]
    Decrypt,
    /// The key is too small or too large.
    #[error(
        "encryptedPem: unsupported RSA key size of {0} bits; use {MIN_RSA_BITS} to {MAX_RSA_BITS} bits ({RSA_BITS} recommended)"
    )]
    Size(usize),
    /// The key is neither RSA nor Ed25519.
    #[error(
        "encryptedPem: unsupported key algorithm {0}; only RSA and Ed25519 keys can sign rekeys"
    )]
    Algorithm(String),
    /// The key is malformed or fails its consistency checks.
    #[error("encryptedPem: the key is not valid: {0}")]
    Invalid(String),
    /// Key generation failed in the cryptographic library.
    #[error("the signing key cannot be generated: {0}")]
    Generate(String),
}

/// Generates a signing key for `algorithm`.
pub fn generate(algorithm: SignatureAlgorithm) -> Result<SigningKeyMaterial, SigningKeyError> {
    match algorithm {
        SignatureAlgorithm::RsaPss3072 => {
            let key =
                PrivateKey::new(&mut KernelRandom, RSA_BITS).map_err(build_key_generation_error)?;
            let private_key = key.to_pkcs8_der().map_err(build_key_generation_error)?;
            build_rsa_key_material(&key, private_key.as_bytes())
        }
        SignatureAlgorithm::Ed25519 => {
            let document = Ed25519KeyPair::generate_pkcs8v1(&SystemRandom::new())
                .map_err(build_key_generation_error)?;
            build_ed25519_key_material(document.as_ref())
        }
    }
}

/// Encrypts a PKCS#8 DER private key with the passphrase. Returns the result in PEM format.
pub fn export(private_key: &[u8], passphrase: &str) -> Result<String, SigningKeyError> {
    let length = passphrase.chars().count();
    if length < MIN_PASSPHRASE_CHARS {
        return Err(SigningKeyError::Passphrase(length));
    }
    let parameters = pbes2::Parameters::generate_pbkdf2_sha256_aes256cbc(
        PBKDF2_ITERATIONS,
        &runtime::entropy::bytes::<16>(),
        runtime::entropy::bytes(),
    )
    .map_err(build_invalid_key_error)?;
    let info = PrivateKeyInfoRef::try_from(private_key).map_err(build_invalid_key_error)?;
    let pem = info
        .encrypt_with_params(parameters, passphrase)
        .and_then(|document| Ok(document.to_pem("ENCRYPTED PRIVATE KEY", LineEnding::LF)?))
        .map_err(build_invalid_key_error)?;
    Ok(pem.to_string())
}

/// Decrypts a key written by [`export`] or `openssl pkcs8 -topk8`. A [`SigningKeyError`] describes
/// what is wrong with the file.
pub fn import(
    encrypted_pem: &str,
    passphrase: &str,
) -> Result<SigningKeyMaterial, SigningKeyError> {
    let (label, document) = SecretDocument::from_pem(encrypted_pem)
        .map_err(|error| SigningKeyError::Format(error.to_string()))?;
    if label != "ENCRYPTED PRIVATE KEY" {
        return Err(SigningKeyError::Format(format!("unexpected PEM label {label}")));
    }
    let encrypted = EncryptedPrivateKeyInfoRef::from_der(document.as_bytes())
        .map_err(|error| SigningKeyError::Format(error.to_string()))?;
    let document = encrypted.decrypt(passphrase).map_err(|_| SigningKeyError::Decrypt)?;
    let info =
        PrivateKeyInfoRef::try_from(document.as_bytes()).map_err(|_| SigningKeyError::Decrypt)?;
    let algorithm = info.algorithm.oid;
    if algorithm == RSA_ENCRYPTION_OID {
        let key =
            PrivateKey::from_pkcs8_der(document.as_bytes()).map_err(build_invalid_key_error)?;
        let bits = key.n().bit_width_vartime() as usize;
        if !(MIN_RSA_BITS..=MAX_RSA_BITS).contains(&bits) {
            return Err(SigningKeyError::Size(bits));
        }
        build_rsa_key_material(&key, document.as_bytes())
    } else if algorithm == ED25519_OID {
        build_ed25519_key_material(document.as_bytes())
    } else {
        Err(SigningKeyError::Algorithm(algorithm.to_string()))
    }
}

fn build_key_generation_error(error: impl ToString) -> SigningKeyError {
    SigningKeyError::Generate(error.to_string())
}

fn build_invalid_key_error(error: impl ToString) -> SigningKeyError {
    SigningKeyError::Invalid(error.to_string())
}

fn build_rsa_key_material(
    key: &PrivateKey,
    der: &[u8],
) -> Result<SigningKeyMaterial, SigningKeyError> {
    let public_key = key.to_public_key().to_public_key_der().map_err(build_invalid_key_error)?;
    Ok(SigningKeyMaterial {
        algorithm: SignatureAlgorithm::RsaPss3072,
        private_key: Zeroizing::new(der.to_vec()),
        public_key: public_key.as_bytes().to_vec(),
    })
}

fn build_ed25519_key_material(der: &[u8]) -> Result<SigningKeyMaterial, SigningKeyError> {
    let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(der).map_err(build_invalid_key_error)?;
    let mut public_key = ED25519_SPKI_PREFIX.to_vec();
    public_key.extend_from_slice(pair.public_key().as_ref());
    SubjectPublicKeyInfoRef::from_der(&public_key).map_err(build_invalid_key_error)?;
    Ok(SigningKeyMaterial {
        algorithm: SignatureAlgorithm::Ed25519,
        private_key: Zeroizing::new(der.to_vec()),
        public_key,
    })
}

/// Adapter that supplies the kernel's random number generator to the `rsa` crate.
struct KernelRandom;

impl TryRng for KernelRandom {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(u32::from_ne_bytes(runtime::entropy::bytes()))
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(u64::from_ne_bytes(runtime::entropy::bytes()))
    }

    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), Infallible> {
        runtime::entropy::fill(out);
        Ok(())
    }
}

impl TryCryptoRng for KernelRandom {}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSPHRASE: &str = "correct horse battery";

    fn unwrap_error(result: Result<SigningKeyMaterial, SigningKeyError>) -> SigningKeyError {
        match result {
            Ok(_) => panic!("the key was accepted"),
            Err(error) => error,
        }
    }

    // GET VPN row 205
    #[test]
    fn an_exported_key_imports_as_the_same_key() {
        for algorithm in [SignatureAlgorithm::RsaPss3072, SignatureAlgorithm::Ed25519] {
            let key = generate(algorithm).expect("generated");
            let pem = export(&key.private_key, PASSPHRASE).expect("exported");
            assert!(pem.starts_with("-----BEGIN ENCRYPTED PRIVATE KEY-----\n"));
            let imported = import(&pem, PASSPHRASE).expect("imported");
            assert_eq!(imported.algorithm, algorithm);
            assert_eq!(imported.public_key, key.public_key);
            assert_eq!(imported.private_key, key.private_key);
            assert!(matches!(
                unwrap_error(import(&pem, "another passphrase")),
                SigningKeyError::Decrypt
            ));
        }
    }

    /// Runs the installed `openssl` binary with `input` on stdin and returns its stdout.
    fn openssl(arguments: &[&str], input: &str) -> String {
        use std::io::Write as _;
        use std::process::{Command, Stdio};
        let mut process = Command::new("openssl")
            .args(arguments)
            .env("PASSPHRASE", PASSPHRASE)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("openssl is installed");
        let mut stdin = process.stdin.take().expect("piped");
        stdin.write_all(input.as_bytes()).expect("written");
        drop(stdin);
        let output = process.wait_with_output().expect("ended");
        assert!(output.status.success(), "openssl {arguments:?}");
        String::from_utf8(output.stdout).expect("text")
    }

    #[test]
    #[ignore = "needs openssl"]
    fn export_and_import_interoperate_with_openssl() {
        let key = generate(SignatureAlgorithm::RsaPss3072).expect("generated");
        let pem = export(&key.private_key, PASSPHRASE).expect("exported");
        let plain = openssl(&["pkey", "-passin", "env:PASSPHRASE"], &pem);
        let public = openssl(&["pkey", "-pubout"], &plain);
        let (_, document) = pkcs8::Document::from_pem(&public).expect("a public key");
        assert_eq!(document.as_bytes(), key.public_key);
        let again = openssl(
            &["pkcs8", "-topk8", "-v2", "aes-256-cbc", "-passout", "env:PASSPHRASE"],
            &plain,
        );
        assert_eq!(import(&again, PASSPHRASE).expect("imported").public_key, key.public_key);
    }

    #[test]
    fn rejects_short_passphrase_and_non_pem_input() {
        let key = generate(SignatureAlgorithm::Ed25519).expect("generated");
        assert!(matches!(export(&key.private_key, "short"), Err(SigningKeyError::Passphrase(5))));
        assert!(matches!(unwrap_error(import("no pem", PASSPHRASE)), SigningKeyError::Format(_)));
    }

    // GET VPN row 205
    #[test]
    fn rejects_rsa_key_under_2048_bits() {
        let small = PrivateKey::new(&mut KernelRandom, 1024).expect("generated");
        let der = small.to_pkcs8_der().expect("encoded");
        let pem = export(der.as_bytes(), PASSPHRASE).expect("exported");
        assert!(matches!(unwrap_error(import(&pem, PASSPHRASE)), SigningKeyError::Size(1024)));
    }
}
