//! Secret bytes that are zeroized on drop, compared in constant time and never printed.

use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use crate::Entropy;

/// Secret bytes, such as a key, a shared secret or keying material.
///
/// This type deliberately does not implement `Debug`, `Display`, `Clone` or serialization. Use
/// [`Secret::clone_secret`] to make a copy. Unlike `clone`, that method is easy to search for.
pub struct Secret(Zeroizing<Vec<u8>>);

impl Secret {
    /// Creates a secret that takes ownership of `bytes`.
    pub fn new(bytes: Vec<u8>) -> Self {
        Self(Zeroizing::new(bytes))
    }

    /// Creates a secret from a copy of `bytes`.
    pub fn from_slice(bytes: &[u8]) -> Self {
        Self::new(bytes.to_vec())
    }

    /// Generates a random secret of `length` bytes.
    pub fn random(length: usize, entropy: &mut dyn Entropy) -> Self {
        let mut bytes = vec![0; length];
        entropy.fill(&mut bytes);
        Self::new(bytes)
    }

    /// Returns the secret bytes. The caller must not copy them anywhere that outlives the secret.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the length in bytes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the secret is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns a copy that is zeroized independently.
    pub fn clone_secret(&self) -> Self {
        Self::from_slice(&self.0)
    }

    /// Returns whether the secret equals `bytes`. The running time depends only on the lengths.
    pub fn constant_time_eq(&self, bytes: &[u8]) -> bool {
        self.0.as_slice().ct_eq(bytes).into()
    }
}

impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.constant_time_eq(other.as_bytes())
    }
}

impl Eq for Secret {}
