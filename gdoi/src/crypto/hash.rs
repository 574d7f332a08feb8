//! Hash functions and HMAC.

use aws_lc_rs::digest::{self, Digest};
use aws_lc_rs::hmac;
use gikev2::Secret;

/// A hash algorithm. SHA-1 is not collision resistant, but remains safe in HMAC.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum HashAlgorithm {
    /// SHA-1.
    Sha1,
    /// SHA-256.
    Sha256,
}

impl HashAlgorithm {
    /// Returns the digest length in bytes.
    pub fn digest_len(self) -> usize {
        match self {
            Self::Sha1 => 20,
            Self::Sha256 => 32,
        }
    }

    /// Hashes the concatenation of `parts`.
    pub fn digest(self, parts: &[&[u8]]) -> Digest {
        let mut context = digest::Context::new(match self {
            Self::Sha1 => &digest::SHA1_FOR_LEGACY_USE_ONLY,
            Self::Sha256 => &digest::SHA256,
        });
        parts.iter().for_each(|part| context.update(part));
        context.finish()
    }

    /// Computes the HMAC of the concatenation of `parts`. This is the IKEv1 `prf`.
    pub fn hmac(self, key: &[u8], parts: &[&[u8]]) -> Secret {
        let algorithm = match self {
            Self::Sha1 => hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY,
            Self::Sha256 => hmac::HMAC_SHA256,
        };
        let mut context = hmac::Context::with_key(&hmac::Key::new(algorithm, key));
        parts.iter().for_each(|part| context.update(part));
        Secret::from_slice(context.sign().as_ref())
    }
}
