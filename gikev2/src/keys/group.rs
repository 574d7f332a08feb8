//! Splits the keying material of group SAs into individual keys (RFC 9838 §3.4).

use crate::Secret;
use crate::crypto::aead::{AeadAlgorithm, AeadKey};

use super::ike_sa::KEY_WRAP_KEY_LENGTH;

/// The keying material has the wrong length for its SA.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid keying material length: expected {expected} bytes, found {found}")]
pub struct KeyingMaterialError {
    /// Expected length in bytes.
    pub expected: usize,
    /// Actual length in bytes.
    pub found: usize,
}

/// The keys of a Rekey SA. Its keying material holds the encryption key (GSK_e) followed by the
/// key-wrapping key (GSK_w). AEAD ciphers need no integrity key (GSK_a).
pub struct RekeySaKeys {
    encryption: AeadKey,
    key_wrap: Secret,
}

impl RekeySaKeys {
    /// Returns the length of a Rekey SA's keying material, in bytes. Assumes the key wrap algorithm
    /// KW_5649_256.
    pub fn keying_material_length(algorithm: AeadAlgorithm) -> usize {
        algorithm.keying_material_length() + KEY_WRAP_KEY_LENGTH
    }

    /// Splits keying material into GSK_e and GSK_w.
    ///
    /// # Errors
    /// [`KeyingMaterialError`] if the material has the wrong length.
    pub fn new(algorithm: AeadAlgorithm, material: &Secret) -> Result<Self, KeyingMaterialError> {
        let expected = Self::keying_material_length(algorithm);
        let wrong_length = KeyingMaterialError { expected, found: material.len() };
        if material.len() != expected {
            return Err(wrong_length);
        }
        let (encryption, key_wrap) =
            material.as_bytes().split_at(algorithm.keying_material_length());
        Ok(Self {
            encryption: AeadKey::new(algorithm, encryption).map_err(|_| wrong_length)?,
            key_wrap: Secret::from_slice(key_wrap),
        })
    }

    /// Returns the encryption key GSK_e, including its salt.
    pub fn encryption_key(&self) -> &AeadKey {
        &self.encryption
    }

    /// Returns this SA's default key-wrapping key (GSK_w).
    pub fn key_wrap_key(&self) -> &Secret {
        &self.key_wrap
    }
}
