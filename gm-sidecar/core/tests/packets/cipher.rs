//! RustCrypto ciphers for the packet path tests. They share no code with the production ciphers.

use aes_gcm::aead::{AeadInOut, KeyInit, Nonce, Tag, consts::U12, consts::U16};
use gm_core::esp::{AeadProvider, AuthenticationFailed, CipherFactory, KeyFingerprint, PacketAead};
use gm_core::esp::{Algorithm, KeyMaterial};

struct Cipher<C>(C);

impl<C> PacketAead for Cipher<C>
where
    C: AeadInOut<NonceSize = U12, TagSize = U16> + Send + Sync,
{
    fn seal(&self, nonce: &[u8; 12], associated: &[u8; 8], text: &mut [u8]) -> [u8; 16] {
        let nonce: &Nonce<C> = nonce.into();
        self.0.encrypt_inout_detached(nonce, associated, text.into()).expect("short").into()
    }

    fn open(
        &self,
        nonce: &[u8; 12],
        associated: &[u8; 8],
        text_and_icv: &mut [u8],
    ) -> Result<(), AuthenticationFailed> {
        let nonce: &Nonce<C> = nonce.into();
        let (text, icv) = text_and_icv.split_last_chunk_mut::<16>().ok_or(AuthenticationFailed)?;
        let icv: &Tag<C> = (&*icv).into();
        self.0
            .decrypt_inout_detached(nonce, associated, text.into(), icv)
            .map_err(|_| AuthenticationFailed)
    }
}

/// An AEAD provider for tests only: its fingerprint is the first 16 bytes of the key.
pub(crate) struct RustCrypto;

impl AeadProvider for RustCrypto {
    fn new_cipher(&self, key: &KeyMaterial) -> Box<dyn PacketAead> {
        match key.algorithm() {
            Algorithm::Aes128Gcm => {
                Box::new(Cipher(aes_gcm::Aes128Gcm::new_from_slice(key.key()).expect("16 bytes")))
            }
            Algorithm::Aes256Gcm => {
                Box::new(Cipher(aes_gcm::Aes256Gcm::new_from_slice(key.key()).expect("32 bytes")))
            }
            Algorithm::Aes256GcmPairs => unreachable!("only derived keys encrypt"),
            Algorithm::ChaCha20Poly1305 => unreachable!("tested with the libraries that have it"),
        }
    }

    fn pair_cipher_factory(&self) -> CipherFactory {
        |key| Self.new_cipher(key)
    }

    fn fingerprint(&self, key: &KeyMaterial) -> KeyFingerprint {
        KeyFingerprint(*key.key().first_chunk().expect("16 bytes at least"))
    }
}
