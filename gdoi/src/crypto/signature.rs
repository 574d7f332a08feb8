//! RSA PKCS #1 v1.5 signatures (RFC 8017 §8.2) for rekey (GROUPKEY-PUSH) messages and phase 1
//! authentication.
//!
//! RFC 6407 implies the standard encoding, which wraps the hash in a DigestInfo. Some
//! implementations sign the bare hash instead. The encoding used for signing is configurable, and
//! verification accepts both.

use std::convert::Infallible;

use gikev2::Entropy;
use rsa::Pkcs1v15Sign;
use rsa::pkcs1::DecodeRsaPrivateKey;
use rsa::pkcs8::{DecodePrivateKey, DecodePublicKey, EncodePublicKey};
use rsa::rand_core::{TryCryptoRng, TryRng};
use rsa::traits::PublicKeyParts;

use super::hash::HashAlgorithm;

/// Minimum RSA modulus size in bits.
const MIN_RSA_BITS: usize = 2048;

/// Maximum length of a SubjectPublicKeyInfo in bytes. This is more than enough for an 8192-bit RSA
/// key.
const MAX_SPKI_LEN: usize = 2048;

/// Encoding of the hash inside an RSA signature.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DigestEncoding {
    /// A DigestInfo, which holds the hash and its algorithm identifier (RFC 8017 §9.2).
    #[default]
    DigestInfo,
    /// The raw hash, without the ASN.1 DigestInfo wrapper. IKEv1 phase 1 uses this encoding.
    BareHash,
}

/// Hash algorithm and digest encoding for signing rekey (GROUPKEY-PUSH) messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SignatureFormat {
    /// Hash algorithm. SHA-1 is intended for routers that support nothing else.
    pub hash: HashAlgorithm,
    /// Encoding of the hash inside the signature.
    pub encoding: DigestEncoding,
}

impl Default for SignatureFormat {
    fn default() -> Self {
        Self { hash: HashAlgorithm::Sha256, encoding: DigestEncoding::DigestInfo }
    }
}

impl SignatureFormat {
    /// Returns the PKCS #1 v1.5 padding scheme, including the DigestInfo prefix if the encoding has
    /// one.
    fn padding_scheme(self) -> Pkcs1v15Sign {
        let prefix: &[u8] = match (self.encoding, self.hash) {
            (DigestEncoding::BareHash, _) => &[],
            (DigestEncoding::DigestInfo, HashAlgorithm::Sha1) => &SHA1_DIGEST_INFO_PREFIX,
            (DigestEncoding::DigestInfo, HashAlgorithm::Sha256) => &SHA256_DIGEST_INFO_PREFIX,
        };
        Pkcs1v15Sign { hash_len: Some(self.hash.digest_len()), prefix: prefix.into() }
    }
}

/// DER-encoded DigestInfo prefix that precedes the hash (RFC 8017 §9.2, note 1).
const SHA1_DIGEST_INFO_PREFIX: [u8; 15] =
    [0x30, 0x21, 0x30, 0x09, 0x06, 0x05, 0x2b, 0x0e, 0x03, 0x02, 0x1a, 0x05, 0x00, 0x04, 0x14];
const SHA256_DIGEST_INFO_PREFIX: [u8; 19] = [
    0x30, 0x31, 0x30, 0x0d, 0x06, 0x09, 0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x02, 0x01, 0x05,
    0x00, 0x04, 0x20,
];

/// An error from loading an RSA key or signing with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SignatureError {
    /// The key is not a DER-encoded RSA key.
    #[error("invalid GDOI signing key: expected a DER-encoded RSA key")]
    InvalidKey,
    /// The key is too short.
    #[error("the RSA key has {bits} bits, but at least {MIN_RSA_BITS} are needed")]
    WeakKey {
        /// Modulus size in bits.
        bits: usize,
    },
    /// The cryptographic library could not sign.
    #[error("signing failed")]
    Signing,
}

/// An RSA private key and the signature format it produces.
pub struct SigningKey {
    key: rsa::PrivateKey,
    format: SignatureFormat,
    spki: Vec<u8>,
}

impl SigningKey {
    /// Parses a DER-encoded RSA private key in PKCS #8 or PKCS #1 format.
    ///
    /// # Errors
    /// [`SignatureError::InvalidKey`] or [`SignatureError::WeakKey`].
    pub fn from_der(der: &[u8], format: SignatureFormat) -> Result<Self, SignatureError> {
        let key = rsa::PrivateKey::from_pkcs8_der(der)
            .or_else(|_| rsa::PrivateKey::from_pkcs1_der(der).map_err(drop))
            .map_err(|()| SignatureError::InvalidKey)?;
        check_key_size(key.size())?;
        let spki = key.to_public_key().to_public_key_der();
        let spki = spki.map_err(|_| SignatureError::InvalidKey)?.into_vec();
        Ok(Self { key, format, spki })
    }

    /// Returns the signature format of this key.
    pub fn signature_format(&self) -> SignatureFormat {
        self.format
    }

    /// Returns the signature length in bytes.
    pub fn signature_length(&self) -> usize {
        self.key.size()
    }

    /// Returns the public key as a DER-encoded SubjectPublicKeyInfo.
    pub fn public_key_spki(&self) -> &[u8] {
        &self.spki
    }

    /// Signs the concatenation of `parts`. Signatures are deterministic; `entropy` is used only for
    /// blinding against timing attacks.
    ///
    /// # Errors
    /// [`SignatureError::Signing`].
    pub fn sign(
        &self,
        parts: &[&[u8]],
        entropy: &mut dyn Entropy,
    ) -> Result<Vec<u8>, SignatureError> {
        let hash = self.format.hash.digest(parts);
        self.key
            .sign_with_rng(&mut RngAdapter(entropy), self.format.padding_scheme(), hash.as_ref())
            .map_err(|_| SignatureError::Signing)
    }

    /// Signs a phase 1 authentication hash (HASH_I or HASH_R). Always omits the DigestInfo wrapper,
    /// as RFC 2409 §5.1 requires.
    pub(crate) fn sign_auth_hash(
        &self,
        auth_hash: &[u8],
        entropy: &mut dyn Entropy,
    ) -> Result<Vec<u8>, SignatureError> {
        self.key
            .sign_with_rng(&mut RngAdapter(entropy), bare_hash_padding_scheme(), auth_hash)
            .map_err(|_| SignatureError::Signing)
    }
}

fn bare_hash_padding_scheme() -> Pkcs1v15Sign {
    Pkcs1v15Sign { hash_len: None, prefix: Box::default() }
}

/// Adapter from the caller's entropy source to the RNG traits of the `rsa` crate.
struct RngAdapter<'a>(&'a mut dyn Entropy);

impl TryRng for RngAdapter<'_> {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        let mut bytes = [0; 4];
        self.0.fill(&mut bytes);
        Ok(u32::from_be_bytes(bytes))
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        let mut bytes = [0; 8];
        self.0.fill(&mut bytes);
        Ok(u64::from_be_bytes(bytes))
    }

    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), Infallible> {
        self.0.fill(out);
        Ok(())
    }
}

impl TryCryptoRng for RngAdapter<'_> {}

fn check_key_size(bytes: usize) -> Result<(), SignatureError> {
    let bits = bytes * 8;
    if bits < MIN_RSA_BITS {
        return Err(SignatureError::WeakKey { bits });
    }
    Ok(())
}

/// An RSA public key. Verification accepts both DigestInfo and bare-hash signatures.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifyingKey(rsa::PublicKey);

impl VerifyingKey {
    /// Parses a DER-encoded SubjectPublicKeyInfo.
    ///
    /// # Errors
    /// [`SignatureError::InvalidKey`] or [`SignatureError::WeakKey`].
    pub fn from_spki(der: &[u8]) -> Result<Self, SignatureError> {
        if der.len() > MAX_SPKI_LEN {
            return Err(SignatureError::InvalidKey);
        }
        let key =
            rsa::PublicKey::from_public_key_der(der).map_err(|_| SignatureError::InvalidKey)?;
        check_key_size(key.size())?;
        Ok(Self(key))
    }

    /// Returns whether `signature` is a valid signature over HASH_I or HASH_R.
    pub(crate) fn verify_auth_hash(&self, auth_hash: &[u8], signature: &[u8]) -> bool {
        self.0.verify(bare_hash_padding_scheme(), auth_hash, signature).is_ok()
    }

    /// Returns whether `signature` is valid for the concatenation of `parts`.
    pub fn verify(&self, hash: HashAlgorithm, parts: &[&[u8]], signature: &[u8]) -> bool {
        let digest = hash.digest(parts);
        [DigestEncoding::DigestInfo, DigestEncoding::BareHash].into_iter().any(|encoding| {
            let padding = SignatureFormat { hash, encoding }.padding_scheme();
            self.0.verify(padding, digest.as_ref(), signature).is_ok()
        })
    }
}
