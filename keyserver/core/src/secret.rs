//! Secrets in the replicated state. They are zeroized on drop and never printed.
//!
//! The secrets are serialisable because commands and snapshots must carry them. Commands and
//! snapshots are encrypted before they are written to disk, and are sent between key servers only
//! over mutual TLS. No other code may serialise these secrets.

use std::fmt;

use gikev2::Secret;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

/// Secret bytes inside commands and replicated state.
#[derive(Clone)]
pub struct SecretBytes(Zeroizing<Vec<u8>>);

impl SecretBytes {
    /// Takes ownership of `bytes`.
    pub fn new(bytes: Vec<u8>) -> Self {
        Self(Zeroizing::new(bytes))
    }

    /// Generates `length` random bytes.
    pub fn random(length: usize, entropy: &mut dyn gikev2::Entropy) -> Self {
        let mut bytes = vec![0; length];
        entropy.fill(&mut bytes);
        Self::new(bytes)
    }

    /// Returns the secret bytes. The caller must not keep a copy that outlives the secret.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Copies the bytes into a `gikev2::Secret`.
    pub fn to_secret(&self) -> Secret {
        Secret::from_slice(&self.0)
    }
}

impl From<&Secret> for SecretBytes {
    fn from(secret: &Secret) -> Self {
        Self::new(secret.as_bytes().to_vec())
    }
}

impl PartialEq for SecretBytes {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_slice().ct_eq(other.0.as_slice()).into()
    }
}

impl Eq for SecretBytes {}

impl fmt::Debug for SecretBytes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "SecretBytes({} bytes)", self.0.len())
    }
}

impl Serialize for SecretBytes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for SecretBytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_byte_buf(Visitor)
    }
}

struct Visitor;

impl serde::de::Visitor<'_> for Visitor {
    type Value = SecretBytes;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("bytes")
    }

    fn visit_bytes<E: serde::de::Error>(self, bytes: &[u8]) -> Result<SecretBytes, E> {
        Ok(SecretBytes::new(bytes.to_vec()))
    }

    fn visit_byte_buf<E: serde::de::Error>(self, bytes: Vec<u8>) -> Result<SecretBytes, E> {
        Ok(SecretBytes::new(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_hides_content() {
        assert_eq!(format!("{:?}", SecretBytes::new(b"key".to_vec())), "SecretBytes(3 bytes)");
    }
}
