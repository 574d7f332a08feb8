//! Authenticated encryption for IKE messages (RFC 5282, RFC 7634), using a key, a salt and an
//! explicit 8-byte IV.

use aws_lc_rs::aead;
use zeroize::Zeroizing;

pub use crate::wire::encrypted::{ICV_LENGTH, IV_LENGTH};
use crate::wire::registry::EncryptionId;
use crate::wire::sa::Transform;

use super::secret::Secret;

/// Length in bytes of the salt that follows the key in the keying material.
pub const SALT_LENGTH: usize = 4;

/// An AEAD cipher with its key length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AeadAlgorithm {
    /// ENCR_AES_GCM_16 with a 128-bit key.
    AesGcm128,
    /// ENCR_AES_GCM_16 with a 256-bit key.
    AesGcm256,
    /// ENCR_CHACHA20_POLY1305.
    ChaCha20Poly1305,
}

/// A message or fragment failed its integrity check. The error deliberately carries no detail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("integrity check failed")]
pub struct OpenError;

/// An error creating an AEAD key or encrypting a plaintext.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AeadError {
    /// The keying material is not exactly as long as the key plus the salt.
    #[error("invalid keying material length: expected {expected} bytes, found {found}")]
    KeyLength {
        /// Combined length of the key and salt in bytes.
        expected: usize,
        /// Actual length in bytes.
        found: usize,
    },
    /// The plaintext is longer than the cipher allows.
    #[error("cannot encrypt: plaintext too long for the AEAD cipher")]
    TooLong,
}

impl AeadAlgorithm {
    /// Returns the cipher for an encryption transform, or `None` if the transform is unsupported or
    /// has an unknown attribute (RFC 7296 §3.3.6).
    pub fn from_transform(transform: &Transform) -> Option<Self> {
        if transform.has_unknown_attribute() {
            return None;
        }
        Self::from_id(EncryptionId(transform.id), transform.key_length())
    }

    /// Returns the cipher for a transform ID and Key Length attribute, or `None` if unsupported.
    pub fn from_id(id: EncryptionId, key_bits: Option<u16>) -> Option<Self> {
        match (id, key_bits) {
            (EncryptionId::AES_GCM_16, Some(128)) => Some(Self::AesGcm128),
            (EncryptionId::AES_GCM_16, Some(256)) => Some(Self::AesGcm256),
            // Accept ChaCha20-Poly1305 only without a Key Length attribute (RFC 7634 §4).
            (EncryptionId::CHACHA20_POLY1305, None) => Some(Self::ChaCha20Poly1305),
            _ => None,
        }
    }

    /// Returns the encryption transform for this cipher.
    pub fn to_transform(self) -> Transform {
        match self {
            Self::AesGcm128 => Transform::new_encryption(EncryptionId::AES_GCM_16, Some(128)),
            Self::AesGcm256 => Transform::new_encryption(EncryptionId::AES_GCM_16, Some(256)),
            Self::ChaCha20Poly1305 => {
                Transform::new_encryption(EncryptionId::CHACHA20_POLY1305, None)
            }
        }
    }

    /// Returns the key length in bytes, excluding the salt.
    pub fn key_length(self) -> usize {
        match self {
            Self::AesGcm128 => 16,
            Self::AesGcm256 | Self::ChaCha20Poly1305 => 32,
        }
    }

    /// Returns the combined length of the key and salt in bytes.
    pub fn keying_material_length(self) -> usize {
        self.key_length() + SALT_LENGTH
    }

    fn to_aws_lc_algorithm(self) -> &'static aead::Algorithm {
        match self {
            Self::AesGcm128 => &aead::AES_128_GCM,
            Self::AesGcm256 => &aead::AES_256_GCM,
            Self::ChaCha20Poly1305 => &aead::CHACHA20_POLY1305,
        }
    }
}

/// An AEAD cipher initialized with a key and salt.
pub struct AeadKey {
    key: aead::LessSafeKey,
    material: Secret,
    algorithm: AeadAlgorithm,
}

impl AeadKey {
    /// Creates a key from keying material, which is the key followed by the salt.
    ///
    /// # Errors
    /// [`AeadError::KeyLength`] if the material has the wrong length.
    pub fn new(algorithm: AeadAlgorithm, material: &[u8]) -> Result<Self, AeadError> {
        let wrong_length = AeadError::KeyLength {
            expected: algorithm.keying_material_length(),
            found: material.len(),
        };
        if material.len() != algorithm.keying_material_length() {
            return Err(wrong_length);
        }
        let (key, _) = material.split_at(algorithm.key_length());
        let key = aead::UnboundKey::new(algorithm.to_aws_lc_algorithm(), key)
            .map_err(|_| wrong_length)?;
        Ok(Self {
            key: aead::LessSafeKey::new(key),
            material: Secret::from_slice(material),
            algorithm,
        })
    }

    /// Returns the AEAD algorithm.
    pub fn algorithm(&self) -> AeadAlgorithm {
        self.algorithm
    }

    /// Returns the key and salt that were passed to [`AeadKey::new`].
    pub fn keying_material(&self) -> &Secret {
        &self.material
    }

    /// Encrypts `bytes` and appends the integrity check value. The IV must never repeat under one
    /// key.
    ///
    /// # Errors
    /// [`AeadError::TooLong`] when the plaintext exceeds the cipher's limit.
    pub fn seal(
        &self,
        iv: [u8; IV_LENGTH],
        associated_data: &[u8],
        bytes: &mut Vec<u8>,
    ) -> Result<(), AeadError> {
        self.key
            .seal_in_place_append_tag(self.build_nonce(iv), aead::Aad::from(associated_data), bytes)
            .map_err(|_| AeadError::TooLong)
    }

    /// Verifies and decrypts `sealed`, which holds the ciphertext and then the integrity check
    /// value (ICV).
    ///
    /// # Errors
    /// [`OpenError`] if the integrity check fails.
    pub fn open(
        &self,
        iv: [u8; IV_LENGTH],
        associated_data: &[u8],
        sealed: &[u8],
    ) -> Result<Zeroizing<Vec<u8>>, OpenError> {
        let mut bytes = Zeroizing::new(sealed.to_vec());
        let aad = aead::Aad::from(associated_data);
        let opened = self.key.open_in_place(self.build_nonce(iv), aad, &mut bytes);
        let length = opened.map_err(|_| OpenError)?.len();
        bytes.truncate(length);
        Ok(bytes)
    }

    fn build_nonce(&self, iv: [u8; IV_LENGTH]) -> aead::Nonce {
        let mut nonce = [0; SALT_LENGTH + IV_LENGTH];
        let salt = &self.material.as_bytes()[self.algorithm.key_length()..];
        nonce[..SALT_LENGTH].copy_from_slice(salt);
        nonce[SALT_LENGTH..].copy_from_slice(&iv);
        aead::Nonce::assume_unique_for_key(nonce)
    }
}
