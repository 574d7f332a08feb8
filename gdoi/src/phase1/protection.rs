//! Protection of messages on a phase 1 SA: CBC encryption with chained IVs, and authentication by
//! an inner HASH payload (RFC 2409 §5.7 and Appendix B).

use gikev2::Secret;
use gikev2::wire::WriteError;
use zeroize::Zeroizing;

use crate::crypto::{BLOCK, CbcKey, HashAlgorithm, Iv, last_block};
use crate::wire::{
    Chain, Cookies, ENCRYPTED, End, ExchangeType, HEADER_LENGTH, Header, PayloadType, Payloads,
    WireError,
};

/// Keys that encrypt and authenticate messages on a phase 1 SA.
pub(crate) struct Protection {
    pub(crate) cookies: Cookies,
    pub(crate) hash: HashAlgorithm,
    /// SKEYID_a.
    pub(super) authentication: Secret,
    pub(super) cipher: CbcKey,
}

/// A decrypted message. Its content is unauthenticated until the HASH payload is verified.
pub(crate) struct Opened {
    first: PayloadType,
    octets: Zeroizing<Vec<u8>>,
    /// The IV of the next message of the same exchange.
    pub(crate) next_iv: Iv,
}

impl Opened {
    pub(crate) fn payloads(&self) -> Result<Payloads<'_>, WireError> {
        let payloads = Payloads::parse(self.first, &self.octets, HEADER_LENGTH, End::Padded);
        Ok(payloads?)
    }
}

impl Protection {
    /// Derives the initial IV of an exchange from its message ID and the last ciphertext block of
    /// main mode.
    pub(crate) fn first_iv(&self, last: Iv, message_id: u32) -> Iv {
        iv(self.hash, &[&last, &message_id.to_be_bytes()])
    }

    /// Computes the HASH over the message ID, the nonces and the payloads that follow the HASH
    /// payload.
    fn hash(&self, message_id: u32, nonces: &[u8], payloads: &[u8]) -> Secret {
        let message_id = message_id.to_be_bytes();
        let parts = [&message_id[..], nonces, payloads];
        self.hash.hmac(self.authentication.as_bytes(), &parts)
    }

    /// Encrypts a message. Returns the message and the IV for the next one.
    pub(crate) fn seal(
        &self,
        exchange: ExchangeType,
        message_id: u32,
        iv: Iv,
        chain: &Chain,
    ) -> Result<(Vec<u8>, Iv), WriteError> {
        let failed = WriteError::Invalid {
            field: "encrypted message",
            expected: "a non-empty plaintext that the cipher accepts",
        };
        let encrypted = self.cipher.encrypt(&iv, chain.octets()).ok_or(failed)?;
        let header = Header {
            cookies: self.cookies,
            next_payload: chain.first(),
            exchange,
            flags: ENCRYPTED,
            message_id,
        };
        let next_iv = last_block(&encrypted).ok_or(failed)?;
        Ok((header.message(&encrypted)?, next_iv))
    }

    /// Prepends a HASH payload to `content` and encrypts the result with [`Self::seal`]. The hash
    /// covers the message ID, `nonces` and `content`.
    pub(crate) fn seal_hashed(
        &self,
        exchange: ExchangeType,
        message_id: u32,
        iv: Iv,
        nonces: &[u8],
        content: &Chain,
    ) -> Result<(Vec<u8>, Iv), WriteError> {
        let hash = self.hash(message_id, nonces, content.octets());
        let mut chain = Chain::new();
        chain.push_octets(PayloadType::HASH, hash.as_bytes())?;
        chain.append(content);
        self.seal(exchange, message_id, iv, &chain)
    }

    /// Decrypts `datagram`, given its parsed `header`. Returns `None` if the Encryption flag is not
    /// set or the ciphertext is not block-aligned.
    pub(crate) fn open(&self, header: &Header, iv: Iv, datagram: &[u8]) -> Option<Opened> {
        let encrypted = datagram.get(HEADER_LENGTH..)?;
        if !header.is_encrypted() {
            return None;
        }
        Some(Opened {
            first: header.next_payload,
            octets: self.cipher.decrypt(&iv, encrypted)?,
            next_iv: last_block(encrypted)?,
        })
    }

    /// Verifies the HASH of a decrypted message and returns its payloads. Returns `None` if
    /// verification fails.
    pub(crate) fn verified<'a>(
        &self,
        message_id: u32,
        nonces: &[u8],
        opened: &'a Opened,
    ) -> Option<Payloads<'a>> {
        let payloads = opened.payloads().ok()?;
        let (hash, covered) = payloads.hashed().ok()?;
        self.hash(message_id, nonces, covered)
            .matches(hash)
            .then_some(payloads)
    }
}

/// Derives an IV by truncating the hash of `parts` to the block size.
pub(super) fn iv(hash: HashAlgorithm, parts: &[&[u8]]) -> Iv {
    let digest = hash.digest(parts);
    let mut iv = [0; BLOCK];
    iv.copy_from_slice(&digest.as_ref()[..BLOCK]);
    iv
}
