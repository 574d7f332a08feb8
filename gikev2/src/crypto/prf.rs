//! Pseudorandom functions (RFC 4868) and prf+ (RFC 7296 §2.13).

use aws_lc_rs::hmac;

use crate::wire::registry::PrfId;

use super::secret::Secret;

/// A pseudorandom function. For each variant, the preferred key length equals the output length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Prf {
    /// PRF_HMAC_SHA2_256.
    HmacSha256,
    /// PRF_HMAC_SHA2_384.
    HmacSha384,
    /// PRF_HMAC_SHA2_512.
    HmacSha512,
}

/// The requested prf+ output exceeds the limit of 255 blocks (RFC 7296 §2.13).
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("prf+ cannot produce {length} bytes: the limit is 255 blocks")]
pub struct OutputTooLong {
    /// Requested output length in bytes.
    pub length: usize,
}

impl Prf {
    /// Returns the PRF for a transform ID, or `None` if unsupported.
    pub fn from_id(id: PrfId) -> Option<Self> {
        match id {
            PrfId::HMAC_SHA2_256 => Some(Self::HmacSha256),
            PrfId::HMAC_SHA2_384 => Some(Self::HmacSha384),
            PrfId::HMAC_SHA2_512 => Some(Self::HmacSha512),
            _ => None,
        }
    }

    /// Returns the transform ID.
    pub fn id(self) -> PrfId {
        match self {
            Self::HmacSha256 => PrfId::HMAC_SHA2_256,
            Self::HmacSha384 => PrfId::HMAC_SHA2_384,
            Self::HmacSha512 => PrfId::HMAC_SHA2_512,
        }
    }

    /// Returns the output length in bytes, which is also the preferred key length.
    pub fn output_length(self) -> usize {
        match self {
            Self::HmacSha256 => 32,
            Self::HmacSha384 => 48,
            Self::HmacSha512 => 64,
        }
    }

    fn hmac_algorithm(self) -> hmac::Algorithm {
        match self {
            Self::HmacSha256 => hmac::HMAC_SHA256,
            Self::HmacSha384 => hmac::HMAC_SHA384,
            Self::HmacSha512 => hmac::HMAC_SHA512,
        }
    }

    /// Computes the PRF over the concatenated `parts`.
    pub fn compute(self, key: &[u8], parts: &[&[u8]]) -> Secret {
        compute_hmac(&hmac::Key::new(self.hmac_algorithm(), key), parts)
    }

    /// Returns whether `tag` equals the PRF of the concatenated `parts`, comparing in constant
    /// time.
    pub fn verify(self, key: &[u8], parts: &[&[u8]], tag: &[u8]) -> bool {
        self.compute(key, parts).constant_time_eq(tag)
    }

    /// Derives `length` bytes with the IKEv2 prf+ function. The slices in `seed` are concatenated.
    ///
    /// # Errors
    /// [`OutputTooLong`] if more than 255 blocks are needed.
    pub fn prf_plus(
        self,
        key: &[u8],
        seed: &[&[u8]],
        length: usize,
    ) -> Result<Secret, OutputTooLong> {
        let key = hmac::Key::new(self.hmac_algorithm(), key);
        let mut bytes = Vec::with_capacity(length.saturating_add(self.output_length()));
        let mut previous = Secret::new(Vec::new());
        let mut counter: u8 = 0;
        while bytes.len() < length {
            counter = counter.checked_add(1).ok_or(OutputTooLong { length })?;
            let counter_byte = [counter];
            let parts = [&[previous.as_bytes()][..], seed, &[&counter_byte[..]]].concat();
            previous = compute_hmac(&key, &parts);
            bytes.extend_from_slice(previous.as_bytes());
        }
        bytes.truncate(length);
        Ok(Secret::new(bytes))
    }
}

fn compute_hmac(key: &hmac::Key, parts: &[&[u8]]) -> Secret {
    let mut context = hmac::Context::with_key(key);
    parts.iter().for_each(|part| context.update(part));
    Secret::from_slice(context.sign().as_ref())
}
