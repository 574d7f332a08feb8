//! Algorithm, key and salt of one SA.

use std::fmt;

use zeroize::Zeroizing;

/// The AEAD algorithm of an SA. All algorithms use a 16-byte ICV, an explicit 8-byte IV and a
/// 4-byte salt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Algorithm {
    /// AES-GCM with a 128-bit key (RFC 4106).
    Aes128Gcm,
    /// AES-GCM with a 256-bit key (RFC 4106).
    Aes256Gcm,
    /// ChaCha20-Poly1305 (RFC 7634).
    ChaCha20Poly1305,
    /// The key encrypts nothing itself. See [`super::pair_keys`].
    Aes256GcmPairs,
}

impl Algorithm {
    /// Returns the key length in bytes, excluding the salt.
    pub const fn key_length(self) -> usize {
        match self {
            Self::Aes128Gcm => 16,
            Self::Aes256Gcm | Self::Aes256GcmPairs | Self::ChaCha20Poly1305 => 32,
        }
    }

    /// Returns the length in bytes of the keying material: the key followed by the salt
    /// (RFC 4106 §8.1, RFC 7634 §2).
    pub const fn keying_material_length(self) -> usize {
        self.key_length() + SALT_LEN
    }
}

const SALT_LEN: usize = 4;

/// Error for keying material of the wrong length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("keying material for {algorithm:?} has {found} bytes, expected {expected}")]
pub struct KeyMaterialError {
    pub algorithm: Algorithm,
    /// Expected length in bytes.
    pub expected: usize,
    /// Actual length in bytes.
    pub found: usize,
}

/// The ESP sequence numbering scheme of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum SequenceNumbering {
    /// Each sender numbers its own packets, with a counter that follows its Sender-ID in the IV.
    /// The ESP Sequence Number field is ignored (RFC 9838 §2.6).
    #[default]
    PerSender,
    /// Standard ESP sequence numbers, for an SA with a single sender (RFC 4303 §3.3.3). Numbering
    /// does not restart if the key server assigns that sender a new Sender-ID.
    Sequential,
}

/// Key, salt and sequence numbering scheme of an SA. Key and salt are zeroized on drop and omitted
/// from `Debug` output.
pub struct KeyMaterial {
    algorithm: Algorithm,
    bytes: Zeroizing<[u8; 36]>,
    numbering: SequenceNumbering,
}

impl KeyMaterial {
    /// Copies the keying material of an SA: the key followed by the 4-byte salt. Fails if the
    /// length is wrong for `algorithm`.
    pub fn new(algorithm: Algorithm, material: &[u8]) -> Result<Self, KeyMaterialError> {
        let expected = algorithm.keying_material_length();
        if material.len() != expected {
            return Err(KeyMaterialError { algorithm, expected, found: material.len() });
        }
        let mut bytes = Zeroizing::new([0; 36]);
        bytes[..expected].copy_from_slice(material);
        Ok(Self { algorithm, bytes, numbering: SequenceNumbering::default() })
    }

    /// Sets the sequence numbering scheme.
    pub fn with_sequence_numbering(self, numbering: SequenceNumbering) -> Self {
        Self { numbering, ..self }
    }

    /// Returns the sequence numbering scheme.
    pub fn sequence_numbering(&self) -> SequenceNumbering {
        self.numbering
    }

    pub fn algorithm(&self) -> Algorithm {
        self.algorithm
    }

    pub fn key(&self) -> &[u8] {
        &self.bytes[..self.algorithm.key_length()]
    }

    /// Returns the salt, which forms the first 4 bytes of the nonce.
    pub fn salt(&self) -> [u8; 4] {
        let mut salt = [0; SALT_LEN];
        salt.copy_from_slice(&self.bytes[self.algorithm.key_length()..][..SALT_LEN]);
        salt
    }
}

impl fmt::Debug for KeyMaterial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyMaterial").field("algorithm", &self.algorithm).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_key_and_salt_and_rejects_wrong_length() {
        for algorithm in [Algorithm::Aes128Gcm, Algorithm::Aes256Gcm, Algorithm::ChaCha20Poly1305] {
            let length = algorithm.keying_material_length();
            let material: Vec<u8> = (0..length as u8).collect();
            let key = KeyMaterial::new(algorithm, &material).expect("right length");
            assert_eq!(key.key(), &material[..length - 4]);
            assert_eq!(key.salt(), material[length - 4..]);
            assert!(KeyMaterial::new(algorithm, &material[1..]).is_err());
        }
    }

    #[test]
    fn debug_output_shows_no_key() {
        let key = KeyMaterial::new(Algorithm::Aes128Gcm, &[0xab; 20]).expect("right length");
        assert_eq!(format!("{key:?}"), "KeyMaterial { algorithm: Aes128Gcm, .. }");
    }
}
