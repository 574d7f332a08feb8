//! Signing of AUTH payloads with authentication method 14, Digital Signature (RFC 7427, RFC 8420).
//!
//! The set of algorithms is fixed. SHA-1 and PKCS#1 v1.5 are not supported.

use aws_lc_rs::encoding::{AsDer, PublicKeyX509Der};
use aws_lc_rs::error::KeyRejected;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1_SIGNING, ECDSA_P384_SHA384_ASN1_SIGNING, EcdsaKeyPair,
    EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair, RSA_PSS_SHA256, RsaKeyPair,
};

use crate::wire::HashAlgorithmId;

/// Minimum size of an RSA modulus in bits.
pub const MIN_RSA_BITS: usize = 2048;

/// Returns the DER AlgorithmIdentifier of RSASSA-PSS with SHA-2 (RFC 7427 A.4).
///
/// `hash` selects the SHA-2 variant by the last byte of its OID. MGF1 uses the same variant. `salt`
/// is the salt length in bytes, which equals the digest length.
const fn rsa_pss_algorithm_identifier(hash: u8, salt: u8) -> [u8; 67] {
    [
        0x30, 0x41, 0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x0a, 0x30, 0x34,
        0xa0, 0x0f, 0x30, 0x0d, 0x06, 0x09, 0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x02, hash,
        0x05, 0x00, 0xa1, 0x1c, 0x30, 0x1a, 0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01,
        0x01, 0x08, 0x30, 0x0d, 0x06, 0x09, 0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x02, hash,
        0x05, 0x00, 0xa2, 0x03, 0x02, 0x01, salt,
    ]
}

/// Returns the DER AlgorithmIdentifier of ECDSA with a SHA-2 hash (RFC 7427 A.3).
const fn ecdsa_algorithm_identifier(hash: u8) -> [u8; 12] {
    [0x30, 0x0a, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03, hash]
}

/// DER AlgorithmIdentifier of Ed25519 (RFC 8420 §2).
const ED25519_ALGORITHM_IDENTIFIER: &[u8] = &[0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70];

/// A signature algorithm and its hash function.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SignatureAlgorithm {
    /// ECDSA with SHA-256; the curve comes from the key.
    EcdsaSha256,
    /// ECDSA with SHA-384; the curve comes from the key.
    EcdsaSha384,
    /// ECDSA with SHA-512. Supported for verification only.
    EcdsaSha512,
    /// Ed25519.
    Ed25519,
    /// RSASSA-PSS with SHA-256, MGF1 with SHA-256, salt of 32 bytes.
    RsaPssSha256,
    /// RSASSA-PSS with SHA-384, MGF1 with SHA-384 and a 48-byte salt. Supported for verification
    /// only.
    RsaPssSha384,
    /// RSASSA-PSS with SHA-512, MGF1 with SHA-512 and a 64-byte salt. Supported for verification
    /// only.
    RsaPssSha512,
}

impl SignatureAlgorithm {
    /// All algorithms supported for verification.
    pub const ALL: [Self; 7] = [
        Self::EcdsaSha256,
        Self::EcdsaSha384,
        Self::EcdsaSha512,
        Self::Ed25519,
        Self::RsaPssSha256,
        Self::RsaPssSha384,
        Self::RsaPssSha512,
    ];

    /// Returns the DER AlgorithmIdentifier. It names this algorithm in AUTH payloads and in the
    /// rekey authentication (GCAUTH) transform.
    pub fn algorithm_identifier(self) -> &'static [u8] {
        match self {
            Self::EcdsaSha256 => &const { ecdsa_algorithm_identifier(2) },
            Self::EcdsaSha384 => &const { ecdsa_algorithm_identifier(3) },
            Self::EcdsaSha512 => &const { ecdsa_algorithm_identifier(4) },
            Self::Ed25519 => ED25519_ALGORITHM_IDENTIFIER,
            Self::RsaPssSha256 => &const { rsa_pss_algorithm_identifier(1, 32) },
            Self::RsaPssSha384 => &const { rsa_pss_algorithm_identifier(2, 48) },
            Self::RsaPssSha512 => &const { rsa_pss_algorithm_identifier(3, 64) },
        }
    }

    /// Returns the algorithm whose AlgorithmIdentifier is exactly `der`, or `None` if unsupported.
    pub fn from_algorithm_identifier(der: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|algorithm| algorithm.algorithm_identifier() == der)
    }

    /// Parses the AlgorithmIdentifier at the start of `der` and ignores trailing bytes. At most one
    /// algorithm can match, because no DER value is a prefix of another.
    pub(super) fn from_der_prefix(der: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|algorithm| der.starts_with(algorithm.algorithm_identifier()))
    }

    /// Returns the ID of this signature algorithm's hash function. Before signing, check that the
    /// peer listed this ID in SIGNATURE_HASH_ALGORITHMS (RFC 7427 §4).
    pub fn hash_algorithm_id(self) -> HashAlgorithmId {
        match self {
            Self::EcdsaSha256 | Self::RsaPssSha256 => HashAlgorithmId::SHA2_256,
            Self::EcdsaSha384 | Self::RsaPssSha384 => HashAlgorithmId::SHA2_384,
            Self::EcdsaSha512 | Self::RsaPssSha512 => HashAlgorithmId::SHA2_512,
            Self::Ed25519 => HashAlgorithmId::IDENTITY,
        }
    }
}

/// An error loading a key, signing or verifying. Verification failures deliberately carry no
/// detail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SignatureError {
    /// The private key type is not supported.
    #[error("the private key is not an RSA, ECDSA P-256, ECDSA P-384 or Ed25519 key")]
    PrivateKey,
    /// The public key is not a SubjectPublicKeyInfo of a supported type.
    #[error("the public key is not an RSA, ECDSA P-256, ECDSA P-384 or Ed25519 key")]
    PublicKey,
    /// The RSA key is too short.
    #[error("the RSA key has {bits} bits, but at least {MIN_RSA_BITS} are needed")]
    WeakKey {
        /// Size of the modulus in bits.
        bits: usize,
    },
    /// The algorithm is unsupported or does not match the key type.
    #[error("the signature algorithm is unsupported or does not match the public key's type")]
    Algorithm,
    /// The signature does not verify.
    #[error("the signature does not verify")]
    Invalid,
    /// The cryptographic library could not sign.
    #[error("signing failed")]
    Signing,
}

/// A signer that uses a private key without exposing it.
pub trait Signer: Send + Sync {
    /// Returns the signature algorithm.
    fn algorithm(&self) -> SignatureAlgorithm;

    /// Signs `message`, which the caller must not hash first.
    ///
    /// # Errors
    /// [`SignatureError::Signing`].
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, SignatureError>;

    /// Returns the maximum signature length in bytes. DER-encoded ECDSA signatures may be shorter.
    fn signature_length(&self) -> usize;

    /// Returns the public key as a DER SubjectPublicKeyInfo.
    fn public_key_spki(&self) -> &[u8];
}

/// A [`Signer`] backed by an in-memory private key.
pub struct PrivateKey {
    key: SigningKeyPair,
    algorithm: SignatureAlgorithm,
    spki: Vec<u8>,
}

enum SigningKeyPair {
    Rsa(Box<RsaKeyPair>),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

impl PrivateKey {
    /// Parses a PKCS#8 DER private key: RSA, ECDSA P-256 or P-384, or Ed25519. RSA keys sign with
    /// RSASSA-PSS and SHA-256.
    ///
    /// # Errors
    /// [`SignatureError::PrivateKey`] for other key types, [`SignatureError::WeakKey`] for a short
    /// RSA key.
    pub fn from_pkcs8(der: &[u8]) -> Result<Self, SignatureError> {
        if let Ok(key) = Ed25519KeyPair::from_pkcs8_maybe_unchecked(der) {
            return Self::new(SigningKeyPair::Ed25519(key), SignatureAlgorithm::Ed25519);
        }
        Self::from_ecdsa(|curve| EcdsaKeyPair::from_pkcs8(curve, der))
            .or_else(|_| Self::from_rsa(RsaKeyPair::from_pkcs8(der)))
    }

    /// Parses a DER private key in PKCS#8, SEC1 (RFC 5915) or PKCS#1 (RFC 8017 A.1.2) format.
    /// Supports the same key types as [`Self::from_pkcs8`].
    ///
    /// # Errors
    /// See [`Self::from_pkcs8`].
    pub fn from_der(der: &[u8]) -> Result<Self, SignatureError> {
        match Self::from_pkcs8(der) {
            Err(SignatureError::PrivateKey) => {}
            result => return result,
        }
        Self::from_ecdsa(|curve| EcdsaKeyPair::from_private_key_der(curve, der))
            .or_else(|_| Self::from_rsa(RsaKeyPair::from_der(der)))
    }

    fn from_ecdsa(
        parse: impl Fn(&'static EcdsaSigningAlgorithm) -> Result<EcdsaKeyPair, KeyRejected>,
    ) -> Result<Self, SignatureError> {
        if let Ok(key) = parse(&ECDSA_P256_SHA256_ASN1_SIGNING) {
            return Self::new(SigningKeyPair::Ecdsa(key), SignatureAlgorithm::EcdsaSha256);
        }
        let key = parse(&ECDSA_P384_SHA384_ASN1_SIGNING).map_err(|_| SignatureError::PrivateKey)?;
        Self::new(SigningKeyPair::Ecdsa(key), SignatureAlgorithm::EcdsaSha384)
    }

    fn from_rsa(key: Result<RsaKeyPair, KeyRejected>) -> Result<Self, SignatureError> {
        let key = key.map_err(|_| SignatureError::PrivateKey)?;
        let bits = key.public_modulus_len() * 8;
        if bits < MIN_RSA_BITS {
            return Err(SignatureError::WeakKey { bits });
        }
        Self::new(SigningKeyPair::Rsa(Box::new(key)), SignatureAlgorithm::RsaPssSha256)
    }

    fn new(key: SigningKeyPair, algorithm: SignatureAlgorithm) -> Result<Self, SignatureError> {
        let spki = match &key {
            SigningKeyPair::Rsa(key) => encode_spki(key.public_key()),
            SigningKeyPair::Ecdsa(key) => encode_spki(key.public_key()),
            SigningKeyPair::Ed25519(key) => encode_spki(key.public_key()),
        }?;
        Ok(Self { key, algorithm, spki })
    }
}

fn encode_spki<K: AsDer<PublicKeyX509Der<'static>>>(key: &K) -> Result<Vec<u8>, SignatureError> {
    key.as_der().map(|der| der.as_ref().to_vec()).map_err(|_| SignatureError::PrivateKey)
}

impl Signer for PrivateKey {
    fn algorithm(&self) -> SignatureAlgorithm {
        self.algorithm
    }

    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, SignatureError> {
        let random = SystemRandom::new();
        match &self.key {
            SigningKeyPair::Rsa(key) => {
                let mut signature = vec![0; key.public_modulus_len()];
                key.sign(&RSA_PSS_SHA256, &random, message, &mut signature)
                    .map_err(|_| SignatureError::Signing)?;
                Ok(signature)
            }
            SigningKeyPair::Ecdsa(key) => key
                .sign(&random, message)
                .map(|signature| signature.as_ref().to_vec())
                .map_err(|_| SignatureError::Signing),
            SigningKeyPair::Ed25519(key) => Ok(key.sign(message).as_ref().to_vec()),
        }
    }

    fn signature_length(&self) -> usize {
        match (&self.key, self.algorithm) {
            (SigningKeyPair::Rsa(key), _) => key.public_modulus_len(),
            (SigningKeyPair::Ed25519(_), _) => 64,
            (SigningKeyPair::Ecdsa(_), SignatureAlgorithm::EcdsaSha384) => 104,
            (SigningKeyPair::Ecdsa(_), _) => 72,
        }
    }

    fn public_key_spki(&self) -> &[u8] {
        &self.spki
    }
}
