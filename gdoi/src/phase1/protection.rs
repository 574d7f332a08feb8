//! How phase 1 protects messages: encrypted with IVs that follow one another, authenticated by a HASH inside (RFC 2409 §5.7 and
//! Appendix B).

use gikev2::Secret;
use gikev2::wire::WriteError;
use zeroize::Zeroizing;

use crate::crypto::{BLOCK, CbcKey, HashAlgorithm, Iv, last_block};
use crate::wire::{
    Chain, Cookies, ENCRYPTED, End, ExchangeType, HEADER_LENGTH, Header, PayloadType, Payloads,
    WireError,
};

/// Keys of a phase 1 association.
pub(crate) struct Protection {
    pub(crate) cookies: Cookies,
    pub(crate) hash: HashAlgorithm,
    /// SKEYID_a.
    pub(super) authentication: Secret,
    pub(super) cipher: CbcKey,
}

/// A decrypted message. Nothing in it is proven before its HASH is checked.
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
    /// The IV of the first message of an exchange after main mode, whose last block was `last`.
    pub(crate) fn first_iv(&self, last: Iv, message_id: u32) -> Iv {
        iv(self.hash, &[&last, &message_id.to_be_bytes()])
    }

    /// The HASH of a message: over its ID, the nonces, and the payloads behind the HASH.
    fn hash(&self, message_id: u32, nonces: &[u8], payloads: &[u8]) -> Secret {
        let message_id = message_id.to_be_bytes();
        let parts = [&message_id[..], nonces, payloads];
        self.hash.hmac(self.authentication.as_bytes(), &parts)
    }

    /// Encrypts a message. Answers it with the IV of the next one.
    pub(crate) fn seal(
        &self,
        exchange: ExchangeType,
        message_id: u32,
        iv: Iv,
        chain: &Chain,
    ) -> Result<(Vec<u8>, Iv), WriteError> {
        let failed = WriteError::Invalid {
            field: "encrypted message",
            expected: "something that can be encrypted",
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

    /// As [`Self::seal`], with the HASH of the message in front of `content`. `nonces` are hashed in between.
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

    /// Decrypts `datagram`, whose header is `header`. `None` when it is not encrypted, or not in whole blocks.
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

    /// The payloads of a message behind its HASH, when that is right.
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

/// The first octets of a hash as IV.
pub(super) fn iv(hash: HashAlgorithm, parts: &[&[u8]]) -> Iv {
    let digest = hash.digest(parts);
    let mut iv = [0; BLOCK];
    iv.copy_from_slice(&digest.as_ref()[..BLOCK]);
    iv
}
