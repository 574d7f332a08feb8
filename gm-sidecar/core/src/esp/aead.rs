//! AEAD traits for ESP. The traits let the caller choose the fastest crypto library for its CPU.

use crate::esp::KeyMaterial;

/// ICV length in bytes for all supported algorithms.
pub const ICV_LEN: usize = 16;

/// ICV verification failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("ICV verification failed")]
pub struct AuthenticationFailed;

/// An AEAD cipher that is initialized with one key. The caller builds the full nonce, including the
/// salt.
pub trait PacketAead: Send + Sync {
    /// Encrypts `text` in place and returns its ICV. The caller must never reuse a nonce with the
    /// same key.
    fn seal(&self, nonce: &[u8; 12], associated: &[u8; 8], text: &mut [u8]) -> [u8; ICV_LEN];

    /// Decrypts `text_and_icv` in place. The plaintext is everything except the last 16 bytes.
    /// Fails if the ICV does not verify, in which case the buffer contents must not be used.
    fn open(
        &self,
        nonce: &[u8; 12],
        associated: &[u8; 8],
        text_and_icv: &mut [u8],
    ) -> Result<(), AuthenticationFailed>;
}

/// Non-secret identifier of a key: a one-way function of algorithm, key and salt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyFingerprint(pub [u8; 16]);

pub type CipherFactory = fn(&KeyMaterial) -> Box<dyn PacketAead>;

pub trait AeadProvider {
    /// Creates a cipher for `key`.
    fn new_cipher(&self, key: &KeyMaterial) -> Box<dyn PacketAead>;

    /// Returns the function with which packet threads create the ciphers of pair keys.
    fn pair_cipher_factory(&self) -> CipherFactory;

    /// Returns the key's fingerprint. Fingerprints are stable for the lifetime of the process and
    /// collide only with negligible probability.
    fn fingerprint(&self, key: &KeyMaterial) -> KeyFingerprint;
}
