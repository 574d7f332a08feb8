//! Protection of messages on a phase 1 SA: CBC encryption with chained IVs, and authentication by
//! an inner HASH payload (RFC 2409 §5.7 and Appendix B).

use gikev2::Secret;
use gikev2::wire::WriteError;
use zeroize::Zeroizing;

use crate::crypto::{BLOCK_LEN, CbcKey, HashAlgorithm, Iv, last_ciphertext_block};
use crate::wire::{
    Cookies, ExchangeType, FLAG_ENCRYPTED, HEADER_LENGTH, Header, PayloadChain, PayloadType,
    Payloads, TrailingBytes, WireError,
};

/// Keys that encrypt and authenticate messages on a phase 1 SA.
pub(crate) struct MessageProtection {
    pub(crate) cookies: Cookies,
    pub(crate) hash: HashAlgorithm,
    /// SKEYID_a.
    pub(super) authentication: Secret,
    pub(super) cipher: CbcKey,
}

/// A decrypted message. Its content is unauthenticated until the HASH payload is verified.
pub(crate) struct DecryptedMessage {
    first_payload: PayloadType,
    plaintext: Zeroizing<Vec<u8>>,
    /// The IV of the next message of the same exchange.
    pub(crate) next_iv: Iv,
}

impl DecryptedMessage {
    pub(crate) fn parse_payloads(&self) -> Result<Payloads<'_>, WireError> {
        let payloads = Payloads::parse(
            self.first_payload,
            &self.plaintext,
            HEADER_LENGTH,
            TrailingBytes::Padding,
        );
        Ok(payloads?)
    }
}

impl MessageProtection {
    /// Derives the initial IV of an exchange from its message ID and the last ciphertext block of
    /// main mode.
    pub(crate) fn derive_exchange_iv(&self, last_block: Iv, message_id: u32) -> Iv {
        derive_iv(self.hash, &[&last_block, &message_id.to_be_bytes()])
    }

    /// Computes the body of a HASH payload: an HMAC over the message ID, the nonces and all
    /// subsequent payloads.
    fn compute_message_hash(&self, message_id: u32, nonces: &[u8], payloads: &[u8]) -> Secret {
        let message_id = message_id.to_be_bytes();
        let parts = [&message_id[..], nonces, payloads];
        self.hash.hmac(self.authentication.as_bytes(), &parts)
    }

    /// Encrypts a message. Returns the message and the IV for the next one.
    pub(crate) fn encrypt_message(
        &self,
        exchange: ExchangeType,
        message_id: u32,
        iv: Iv,
        chain: &PayloadChain,
    ) -> Result<(Vec<u8>, Iv), WriteError> {
        let error = WriteError::Invalid {
            field: "encrypted message",
            expected: "a non-empty plaintext that the cipher accepts",
        };
        let encrypted = self.cipher.encrypt(&iv, chain.as_bytes()).ok_or(error)?;
        let header = Header {
            cookies: self.cookies,
            next_payload: chain.first_payload_type(),
            exchange,
            flags: FLAG_ENCRYPTED,
            message_id,
        };
        let next_iv = last_ciphertext_block(&encrypted).ok_or(error)?;
        Ok((header.build_message(&encrypted)?, next_iv))
    }

    /// Prepends a HASH payload to `content` and encrypts the result with [`Self::encrypt_message`].
    /// The hash covers the message ID, `nonces` and `content`.
    pub(crate) fn hash_and_encrypt(
        &self,
        exchange: ExchangeType,
        message_id: u32,
        iv: Iv,
        nonces: &[u8],
        content: &PayloadChain,
    ) -> Result<(Vec<u8>, Iv), WriteError> {
        let hash = self.compute_message_hash(message_id, nonces, content.as_bytes());
        let mut chain = PayloadChain::new();
        chain.push_bytes(PayloadType::HASH, hash.as_bytes())?;
        chain.append(content);
        self.encrypt_message(exchange, message_id, iv, &chain)
    }

    /// Decrypts `datagram`, given its parsed `header`. Returns `None` if the Encryption flag is not
    /// set or the ciphertext is not block-aligned.
    pub(crate) fn decrypt_message(
        &self,
        header: &Header,
        iv: Iv,
        datagram: &[u8],
    ) -> Option<DecryptedMessage> {
        let encrypted = datagram.get(HEADER_LENGTH..)?;
        if !header.is_encrypted() {
            return None;
        }
        Some(DecryptedMessage {
            first_payload: header.next_payload,
            plaintext: self.cipher.decrypt(&iv, encrypted)?,
            next_iv: last_ciphertext_block(encrypted)?,
        })
    }

    /// Verifies the HASH of a decrypted message and returns its payloads. Returns `None` if
    /// verification fails.
    pub(crate) fn verify_hash<'a>(
        &self,
        message_id: u32,
        nonces: &[u8],
        decrypted: &'a DecryptedMessage,
    ) -> Option<Payloads<'a>> {
        let payloads = decrypted.parse_payloads().ok()?;
        let (hash, covered) = payloads.split_off_hash_payload().ok()?;
        self.compute_message_hash(message_id, nonces, covered)
            .constant_time_eq(hash)
            .then_some(payloads)
    }
}

/// Derives an IV by truncating the hash of `parts` to the block size.
pub(super) fn derive_iv(hash: HashAlgorithm, parts: &[&[u8]]) -> Iv {
    let digest = hash.digest(parts);
    let mut iv = [0; BLOCK_LEN];
    iv.copy_from_slice(&digest.as_ref()[..BLOCK_LEN]);
    iv
}
