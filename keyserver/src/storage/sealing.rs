//! Encryption at rest for all stored records.
//!
//! Each record is encrypted with AES-256-GCM, using a unique data key. HMAC-SHA-256 derives that
//! key from the master key (`SealingKey`) and a random 32-byte salt.
//!
//! Each data key is used once, so the nonce can be constant. No (key, nonce) pair repeats, even if
//! the log is rewritten or the volume is rolled back.
//!
//! The associated data holds the table name, the record's database key and the node ID. This
//! prevents records from being swapped.

use std::path::Path;

use aes_gcm::aead::{Aead, KeyInit, Payload};
use aes_gcm::{Aes256Gcm, Nonce};
use aws_lc_rs::{digest, hmac};
use zeroize::Zeroizing;

use super::error::StorageError;

const RECORD_FORMAT_VERSION: u8 = 1;
const SALT_LEN: usize = 32;
const TAG_LEN: usize = 16;
const DATA_KEY_LABEL: &[u8] = b"getvpn record data key 1";
const KEY_ID_LABEL: &[u8] = b"getvpn sealing key identifier 1";

/// A non-secret identifier of a store's master encryption key.
pub type SealingKeyId = [u8; 8];

/// The master key that encrypts a store. It is kept outside the data volume.
pub struct SealingKey {
    bytes: Zeroizing<[u8; 32]>,
}

/// An error decrypting a record. The record is corrupt, was swapped with another record, or was
/// encrypted with a different key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the encrypted storage record failed authentication")]
pub struct DecryptError;

impl SealingKey {
    /// Creates a key from 32 uniformly random bytes.
    pub fn new(bytes: [u8; 32]) -> Self {
        Self { bytes: Zeroizing::new(bytes) }
    }

    /// Reads the store's master key from a file of 64 hexadecimal digits. Surrounding whitespace is
    /// ignored.
    ///
    /// Fails with [`StorageError::SealingKey`], which never includes the file's contents.
    pub fn from_file(path: &Path) -> Result<Self, StorageError> {
        let key_error = |what: String| StorageError::SealingKey { path: path.to_owned(), what };
        let text = runtime::text::read(path).map_err(|error| key_error(error.to_string()))?;
        let digits = text.trim();
        if digits.len() != 64 {
            return Err(key_error(format!("the file has {} characters", digits.len())));
        }
        let mut bytes = [0; 32];
        hex::decode_to_slice(digits, &mut bytes)
            .map_err(|_| key_error("the file contains non-hexadecimal characters".to_owned()))?;
        if bytes == [0; 32] {
            return Err(key_error("all digits are zero".to_owned()));
        }
        Ok(Self::new(bytes))
    }

    /// Returns an identifier of this key that is safe to log.
    pub fn id(&self) -> SealingKeyId {
        let tag = self.hmac(&[KEY_ID_LABEL]);
        let mut id = [0; 8];
        id.copy_from_slice(tag.as_ref().split_at(8).0);
        id
    }

    /// Encrypts `plaintext` with `context` as associated data. The result is 49 bytes longer than
    /// the input.
    pub fn seal(&self, context: &[u8], plaintext: &[u8]) -> Vec<u8> {
        let salt: [u8; SALT_LEN] = runtime::entropy::bytes();
        let sealed = self
            .derive_record_cipher(&salt)
            .encrypt(&Nonce::default(), Payload { msg: plaintext, aad: context })
            .expect("AES-GCM accepts every length below 64 GiB");
        let mut out = Vec::with_capacity(1 + SALT_LEN + sealed.len());
        out.push(RECORD_FORMAT_VERSION);
        out.extend_from_slice(&salt);
        out.extend_from_slice(&sealed);
        out
    }

    /// Decrypts the output of [`SealingKey::seal`]. Fails with [`DecryptError`] if the data was
    /// modified or `context` differs.
    pub fn open(&self, context: &[u8], sealed: &[u8]) -> Result<Zeroizing<Vec<u8>>, DecryptError> {
        let (version, rest) = sealed.split_first().ok_or(DecryptError)?;
        let (salt, sealed) = rest.split_first_chunk::<SALT_LEN>().ok_or(DecryptError)?;
        if *version != RECORD_FORMAT_VERSION || sealed.len() < TAG_LEN {
            return Err(DecryptError);
        }
        self.derive_record_cipher(salt)
            .decrypt(&Nonce::default(), Payload { msg: sealed, aad: context })
            .map(Zeroizing::new)
            .map_err(|_| DecryptError)
    }

    fn derive_record_cipher(&self, salt: &[u8; SALT_LEN]) -> Aes256Gcm {
        let tag = self.hmac(&[DATA_KEY_LABEL, salt]);
        Aes256Gcm::new_from_slice(tag.as_ref()).expect("HMAC-SHA-256 gives 32 bytes")
    }

    fn hmac(&self, parts: &[&[u8]]) -> hmac::Tag {
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.bytes.as_slice());
        let mut context = hmac::Context::with_key(&key);
        for part in parts {
            context.update(part);
        }
        context.sign()
    }
}

/// Computes the checksum of the store's plaintext header, as SHA-256 truncated to 8 bytes. The
/// checksum helps to tell a corrupt store from an unrelated file.
pub(super) fn compute_header_checksum(bytes: &[u8]) -> [u8; 8] {
    let digest = digest::digest(&digest::SHA256, bytes);
    let mut out = [0; 8];
    out.copy_from_slice(digest.as_ref().split_at(8).0);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> SealingKey {
        SealingKey::new([7; 32])
    }

    #[test]
    fn sealed_record_round_trips() {
        let sealed = key().seal(b"log 5", b"a command");
        assert_eq!(sealed.len(), 9 + 49);
        assert_eq!(key().open(b"log 5", &sealed).expect("authentic").as_slice(), b"a command");
    }

    #[test]
    fn each_seal_uses_a_fresh_data_key() {
        assert_ne!(key().seal(b"c", b"same"), key().seal(b"c", b"same"));
    }

    #[test]
    fn detects_every_single_bit_flip() {
        let sealed = key().seal(b"log 5", b"a command");
        for bit in 0..sealed.len() * 8 {
            let mut damaged = sealed.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(key().open(b"log 5", &damaged), Err(DecryptError), "bit {bit}");
        }
    }

    #[test]
    fn rejects_record_with_different_context() {
        let sealed = key().seal(b"log 5", b"a command");
        assert_eq!(key().open(b"log 6", &sealed), Err(DecryptError));
    }

    #[test]
    fn different_key_fails_to_open_and_has_different_id() {
        let other = SealingKey::new([8; 32]);
        let sealed = key().seal(b"c", b"plain");
        assert_eq!(other.open(b"c", &sealed), Err(DecryptError));
        assert_ne!(other.id(), key().id());
    }

    #[test]
    fn rejects_truncated_records() {
        let sealed = key().seal(b"c", b"plain");
        for length in 0..sealed.len() {
            assert_eq!(key().open(b"c", &sealed[..length]), Err(DecryptError));
        }
    }

    #[test]
    fn invalid_key_file_error_names_the_file() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let path = directory.path().join("sealing.key");
        for bad in ["", "abcd", &"zz".repeat(32), &"00".repeat(32)] {
            std::fs::write(&path, bad).expect("temporary file");
            let Err(error) = SealingKey::from_file(&path) else {
                panic!("{bad:?} was accepted");
            };
            assert!(error.to_string().contains("sealing.key"));
            assert!(error.to_string().contains("64 hexadecimal digits"));
        }
        std::fs::write(&path, format!("{}\n", "0a".repeat(32))).expect("temporary file");
        assert_eq!(
            SealingKey::from_file(&path).map(|key| key.id()).ok(),
            Some(SealingKey::new([10; 32]).id())
        );
    }
}
