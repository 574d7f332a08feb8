//! Unauthenticated AES-CBC. Callers must verify the hash or signature inside the plaintext before
//! acting on it.

use aws_lc_rs::cipher::{
    AES_128, AES_256, DecryptingKey, DecryptionContext, EncryptingKey, EncryptionContext,
    UnboundCipherKey,
};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::iv::FixedLength;
use gikev2::Secret;
use zeroize::Zeroizing;

/// AES block size in bytes.
pub const BLOCK_LEN: usize = 16;

/// An initialisation vector.
pub type Iv = [u8; BLOCK_LEN];

/// Length of an AES key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AesKeyLength {
    /// 128 bits.
    Aes128,
    /// 256 bits.
    Aes256,
}

impl AesKeyLength {
    /// Lookup table from a key size in bits to the matching variant.
    pub const VARIANTS_BY_KEY_BITS: &'static [(u16, Self)] =
        &[(128, Self::Aes128), (256, Self::Aes256)];

    /// Returns the key length in bytes.
    pub fn byte_len(self) -> usize {
        match self {
            Self::Aes128 => 16,
            Self::Aes256 => 32,
        }
    }
}

/// An AES-CBC key.
pub struct CbcKey(Secret);

impl CbcKey {
    /// Creates a key from 16 or 32 bytes. Returns `None` for any other length.
    pub fn new(key: &[u8]) -> Option<Self> {
        matches!(key.len(), 16 | 32).then(|| Self(Secret::from_slice(key)))
    }

    /// Returns the raw key bytes.
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    fn to_aws_lc_key(&self) -> Result<UnboundCipherKey, Unspecified> {
        let algorithm = match self.0.len() {
            16 => &AES_128,
            _ => &AES_256,
        };
        UnboundCipherKey::new(algorithm, self.as_bytes())
    }

    /// Zero-pads `plaintext` to a multiple of the block size and encrypts it. Returns `None` if the
    /// crypto library fails.
    pub fn encrypt(&self, iv: &Iv, plaintext: &[u8]) -> Option<Vec<u8>> {
        let length = plaintext.len().next_multiple_of(BLOCK_LEN);
        let mut bytes = Zeroizing::new(Vec::with_capacity(length));
        bytes.extend_from_slice(plaintext);
        bytes.resize(length, 0);
        let context = EncryptionContext::Iv128(FixedLength::from(*iv));
        let key = EncryptingKey::cbc(self.to_aws_lc_key().ok()?).ok()?;
        key.less_safe_encrypt(&mut bytes, context).ok()?;
        Some(std::mem::take(&mut *bytes))
    }

    /// Decrypts `ciphertext` without removing the padding. Returns `None` if the ciphertext is
    /// empty or not a multiple of the block size.
    pub fn decrypt(&self, iv: &Iv, ciphertext: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        if ciphertext.is_empty() || !ciphertext.len().is_multiple_of(BLOCK_LEN) {
            return None;
        }
        let mut bytes = Zeroizing::new(ciphertext.to_vec());
        let context = DecryptionContext::Iv128(FixedLength::from(*iv));
        let key = DecryptingKey::cbc(self.to_aws_lc_key().ok()?).ok()?;
        key.decrypt(&mut bytes, context).ok()?;
        Some(bytes)
    }
}

/// Returns the last ciphertext block, which is the IV of the next message in the exchange.
pub(crate) fn last_ciphertext_block(ciphertext: &[u8]) -> Option<Iv> {
    ciphertext.last_chunk::<BLOCK_LEN>().copied()
}
