//! SubjectPublicKeyInfo parsing and signature verification.

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1, ECDSA_P256_SHA384_ASN1, ECDSA_P256_SHA512_ASN1, ECDSA_P384_SHA256_ASN1,
    ECDSA_P384_SHA384_ASN1, ECDSA_P384_SHA512_ASN1, ED25519, RSA_PSS_2048_8192_SHA256,
    RSA_PSS_2048_8192_SHA384, RSA_PSS_2048_8192_SHA512, UnparsedPublicKey, VerificationAlgorithm,
};
use x509_parser::prelude::FromDer;
use x509_parser::public_key::{PublicKey as ParsedKey, RSAPublicKey};
use x509_parser::x509::SubjectPublicKeyInfo;

use super::signature::{MIN_RSA_BITS, SignatureAlgorithm, SignatureError};

/// Maximum size of a SubjectPublicKeyInfo in bytes, more than enough for an 8192-bit RSA key.
const MAX_SPKI_LEN: usize = 2048;
/// Maximum size of an RSA modulus in bits.
const MAX_RSA_BITS: usize = 8192;

const OID_RSA_ENCRYPTION: &str = "1.2.840.113549.1.1.1";
const OID_RSASSA_PSS: &str = "1.2.840.113549.1.1.10";
const OID_EC_PUBLIC_KEY: &str = "1.2.840.10045.2.1";
const OID_P256: &str = "1.2.840.10045.3.1.7";
const OID_P384: &str = "1.3.132.0.34";
const OID_ED25519: &str = "1.3.101.112";

/// The type of a public key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KeyType {
    Rsa,
    /// An RSASSA-PSS key. Its parameters restrict it to the given signature algorithm
    /// (RFC 4055 §3.1).
    RsaPss(SignatureAlgorithm),
    P256,
    P384,
    Ed25519,
}

/// A public key whose type and size have been validated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicKey {
    kind: KeyType,
    /// The subjectPublicKey field: an RSAPublicKey, an uncompressed EC point or a 32-byte Ed25519
    /// key.
    key: Vec<u8>,
    spki: Vec<u8>,
}

impl PublicKey {
    /// Parses a DER SubjectPublicKeyInfo, rejecting trailing data.
    ///
    /// # Errors
    /// [`SignatureError::PublicKey`] for unsupported key types, [`SignatureError::WeakKey`] for
    /// short RSA keys.
    pub fn from_spki(der: &[u8]) -> Result<Self, SignatureError> {
        if der.len() > MAX_SPKI_LEN {
            return Err(SignatureError::PublicKey);
        }
        let Ok(([], spki)) = SubjectPublicKeyInfo::from_der(der) else {
            return Err(SignatureError::PublicKey);
        };
        Ok(Self {
            kind: parse_key_type(&spki)?,
            key: spki.subject_public_key.data.to_vec(),
            spki: der.to_vec(),
        })
    }

    /// Returns the DER SubjectPublicKeyInfo.
    pub fn spki(&self) -> &[u8] {
        &self.spki
    }

    /// Returns whether `self` and `other` have the same subjectPublicKey. Ignores the
    /// AlgorithmIdentifier, because the same RSA key can be labelled rsaEncryption or RSASSA-PSS.
    pub(super) fn is_same_key(&self, other: &Self) -> bool {
        self.key == other.key
    }

    /// Returns whether this key can be used with the signature algorithm given as a DER
    /// AlgorithmIdentifier.
    pub fn supports_algorithm(&self, algorithm_identifier: &[u8]) -> bool {
        SignatureAlgorithm::from_algorithm_identifier(algorithm_identifier)
            .is_some_and(|algorithm| self.verification_algorithm(algorithm).is_some())
    }

    /// Verifies `signature` over `message`. `algorithm_identifier` is the DER AlgorithmIdentifier
    /// of the AUTH payload.
    ///
    /// # Errors
    /// [`SignatureError::Algorithm`] if the algorithm is unsupported or does not match the key,
    /// [`SignatureError::Invalid`] if the signature does not verify.
    pub fn verify(
        &self,
        algorithm_identifier: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), SignatureError> {
        let algorithm = SignatureAlgorithm::from_algorithm_identifier(algorithm_identifier)
            .and_then(|algorithm| self.verification_algorithm(algorithm))
            .ok_or(SignatureError::Algorithm)?;
        self.verify_with_algorithm(algorithm, message, signature)
    }

    /// Returns whether this is a general-purpose RSA key (rsaEncryption). Returns `false` for a
    /// PSS-only key.
    pub fn is_rsa(&self) -> bool {
        self.kind == KeyType::Rsa
    }

    /// Returns the aws-lc-rs verifier for `algorithm`, or `None` if the algorithm does not match
    /// the key type.
    pub(super) fn verification_algorithm(
        &self,
        algorithm: SignatureAlgorithm,
    ) -> Option<&'static dyn VerificationAlgorithm> {
        let kind = match self.kind {
            KeyType::RsaPss(bound) if bound == algorithm => KeyType::Rsa,
            kind => kind,
        };
        Some(match (kind, algorithm) {
            (KeyType::Rsa, SignatureAlgorithm::RsaPssSha256) => &RSA_PSS_2048_8192_SHA256,
            (KeyType::Rsa, SignatureAlgorithm::RsaPssSha384) => &RSA_PSS_2048_8192_SHA384,
            (KeyType::Rsa, SignatureAlgorithm::RsaPssSha512) => &RSA_PSS_2048_8192_SHA512,
            (KeyType::P256, SignatureAlgorithm::EcdsaSha256) => &ECDSA_P256_SHA256_ASN1,
            (KeyType::P256, SignatureAlgorithm::EcdsaSha384) => &ECDSA_P256_SHA384_ASN1,
            (KeyType::P256, SignatureAlgorithm::EcdsaSha512) => &ECDSA_P256_SHA512_ASN1,
            (KeyType::P384, SignatureAlgorithm::EcdsaSha256) => &ECDSA_P384_SHA256_ASN1,
            (KeyType::P384, SignatureAlgorithm::EcdsaSha384) => &ECDSA_P384_SHA384_ASN1,
            (KeyType::P384, SignatureAlgorithm::EcdsaSha512) => &ECDSA_P384_SHA512_ASN1,
            (KeyType::Ed25519, SignatureAlgorithm::Ed25519) => &ED25519,
            _ => return None,
        })
    }

    /// Verifies `signature` with the given aws-lc-rs algorithm.
    pub(super) fn verify_with_algorithm(
        &self,
        algorithm: &'static dyn VerificationAlgorithm,
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), SignatureError> {
        UnparsedPublicKey::new(algorithm, &self.key)
            .verify(message, signature)
            .map_err(|_| SignatureError::Invalid)
    }
}

fn parse_key_type(spki: &SubjectPublicKeyInfo<'_>) -> Result<KeyType, SignatureError> {
    let curve = || {
        spki.algorithm
            .parameters
            .as_ref()
            .and_then(|any| any.as_oid().ok())
            .map(|oid| oid.to_id_string())
    };
    match spki.algorithm.algorithm.to_id_string().as_str() {
        OID_RSA_ENCRYPTION => check_rsa_key_size(spki).map(|()| KeyType::Rsa),
        OID_RSASSA_PSS => {
            // An RSASSA-PSS key may be used only with the signature algorithm that its parameters
            // specify. Read that algorithm, and reject a key without parameters.
            let algorithm = strip_der_sequence_header(spki.raw)
                .and_then(SignatureAlgorithm::from_der_prefix)
                .ok_or(SignatureError::PublicKey)?;
            check_rsa_key_size(spki).map(|()| KeyType::RsaPss(algorithm))
        }
        OID_EC_PUBLIC_KEY => match curve().as_deref() {
            Some(OID_P256) => Ok(KeyType::P256),
            Some(OID_P384) => Ok(KeyType::P384),
            _ => Err(SignatureError::PublicKey),
        },
        OID_ED25519 if spki.subject_public_key.data.len() == 32 => Ok(KeyType::Ed25519),
        _ => Err(SignatureError::PublicKey),
    }
}

fn check_rsa_key_size(spki: &SubjectPublicKeyInfo<'_>) -> Result<(), SignatureError> {
    let (rest, key) = RSAPublicKey::from_der(&spki.subject_public_key.data)
        .map_err(|_| SignatureError::PublicKey)?;
    let bits = ParsedKey::RSA(key).key_size();
    match bits {
        _ if !rest.is_empty() => Err(SignatureError::PublicKey),
        MIN_RSA_BITS..=MAX_RSA_BITS => Ok(()),
        _ if bits < MIN_RSA_BITS => Err(SignatureError::WeakKey { bits }),
        _ => Err(SignatureError::PublicKey),
    }
}

/// Strips the tag and length from a DER SEQUENCE. The caller must have validated the SEQUENCE.
pub(super) fn strip_der_sequence_header(sequence: &[u8]) -> Option<&[u8]> {
    let header = match sequence.get(1)? {
        0..=0x7f => 2,
        long => usize::from(long & 0x7f).checked_add(2)?,
    };
    sequence.get(header..)
}
