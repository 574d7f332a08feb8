//! AES-CBC without a MAC: whoever decrypts must not act on anything before a hash or signature inside is verified.

use aws_lc_rs::cipher::{
    AES_128, AES_256, DecryptingKey, DecryptionContext, EncryptingKey, EncryptionContext,
    UnboundCipherKey,
};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::iv::FixedLength;
use gikev2::Secret;
use zeroize::Zeroizing;

/// Octets of a block.
pub const BLOCK: usize = 16;

/// An initialisation vector.
pub type Iv = [u8; BLOCK];

/// Length of an AES key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AesKeyLength {
    /// 128 bits.
    Aes128,
    /// 256 bits.
    Aes256,
}

impl AesKeyLength {
    /// Both, by their bits.
    pub const BY_BITS: &'static [(u16, Self)] = &[(128, Self::Aes128), (256, Self::Aes256)];

    /// Its octets.
    pub fn octets(self) -> usize {
        match self {
            Self::Aes128 => 16,
            Self::Aes256 => 32,
        }
    }
}

/// A key of AES-CBC.
pub struct CbcKey(Secret);

impl CbcKey {
    /// Takes a key of 16 or 32 octets; `None` for other lengths.
    pub fn new(key: &[u8]) -> Option<Self> {
        matches!(key.len(), 16 | 32).then(|| Self(Secret::from_slice(key)))
    }

    /// The octets of the key.
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    fn unbound(&self) -> Result<UnboundCipherKey, Unspecified> {
        let algorithm = match self.0.len() {
            16 => &AES_128,
            _ => &AES_256,
        };
        UnboundCipherKey::new(algorithm, self.as_bytes())
    }

    /// Encrypts `plaintext` with zeros behind it up to the next block. `None` when the library fails.
    pub fn encrypt(&self, iv: &Iv, plaintext: &[u8]) -> Option<Vec<u8>> {
        let length = plaintext.len().next_multiple_of(BLOCK);
        let mut octets = Zeroizing::new(Vec::with_capacity(length));
        octets.extend_from_slice(plaintext);
        octets.resize(length, 0);
        let context = EncryptionContext::Iv128(FixedLength::from(*iv));
        let key = EncryptingKey::cbc(self.unbound().ok()?).ok()?;
        key.less_safe_encrypt(&mut octets, context).ok()?;
        Some(std::mem::take(&mut *octets))
    }

    /// Decrypts whole blocks; the padding is still there. `None` when there are none, or a part of one.
    pub fn decrypt(&self, iv: &Iv, ciphertext: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        if ciphertext.is_empty() || !ciphertext.len().is_multiple_of(BLOCK) {
            return None;
        }
        let mut octets = Zeroizing::new(ciphertext.to_vec());
        let context = DecryptionContext::Iv128(FixedLength::from(*iv));
        let key = DecryptingKey::cbc(self.unbound().ok()?).ok()?;
        key.decrypt(&mut octets, context).ok()?;
        Some(octets)
    }
}

/// The last block of a ciphertext, which is the next IV of an exchange.
pub(crate) fn last_block(ciphertext: &[u8]) -> Option<Iv> {
    ciphertext.last_chunk::<BLOCK>().copied()
}
