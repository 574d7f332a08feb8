//! Keys and proofs of phase 1 (RFC 2409 §5).

use gikev2::Secret;
pub(crate) use gikev2::exchange::Role;

use super::proposal::Proposal;
use super::protection::{Protection, iv};
use crate::crypto::{CbcKey, HashAlgorithm, Iv};
use crate::wire::Cookies;

/// What main mode exchanged in clear.
pub(crate) struct Exchanged {
    pub(crate) cookies: Cookies,
    /// Body of the member's SA payload, with all its proposals.
    pub(crate) offer: Vec<u8>,
    /// Public values of member and key server.
    pub(crate) public: [Vec<u8>; 2],
    /// Nonces of member and key server.
    pub(crate) nonces: [Vec<u8>; 2],
}

/// What phase 1 is protected with, and what the ends prove themselves with.
pub(crate) struct Keys {
    pub(crate) protection: Protection,
    skeyid: Secret,
}

/// SKEYID_a and SKEYID_e.
pub(super) struct Derived {
    pub(super) authentication: Secret,
    pub(super) encryption: Secret,
}

pub(super) fn skeyid(hash: HashAlgorithm, pre_shared_key: &[u8], nonces: &[Vec<u8>; 2]) -> Secret {
    hash.hmac(pre_shared_key, &[&nonces[0], &nonces[1]])
}

pub(super) fn derive(
    hash: HashAlgorithm,
    skeyid: &Secret,
    shared: &Secret,
    cookies: Cookies,
) -> Derived {
    let cookies = cookies.spi().0;
    let step = |before: &[u8], number: u8| {
        let parts: [&[u8]; 4] = [before, shared.as_bytes(), &cookies, &[number]];
        hash.hmac(skeyid.as_bytes(), &parts)
    };
    // SKEYID_d, from which GDOI takes no keys.
    let derivation = step(&[], 0);
    let authentication = step(derivation.as_bytes(), 1);
    let encryption = step(authentication.as_bytes(), 2);
    Derived {
        authentication,
        encryption,
    }
}

/// The first octets of SKEYID_e; when it is too short, those of what grows out of it (RFC 2409 Appendix B).
pub(super) fn cipher_key(hash: HashAlgorithm, encryption: &Secret, length: usize) -> Secret {
    if encryption.len() >= length {
        return Secret::from_slice(&encryption.as_bytes()[..length]);
    }
    let mut block = hash.hmac(encryption.as_bytes(), &[&[0]]);
    let mut material = zeroize::Zeroizing::new(Vec::with_capacity(length + hash.length()));
    material.extend_from_slice(block.as_bytes());
    while material.len() < length {
        block = hash.hmac(encryption.as_bytes(), &[block.as_bytes()]);
        material.extend_from_slice(block.as_bytes());
    }
    Secret::from_slice(&material[..length])
}

impl Keys {
    /// Derives all keys; without a pre-shared key those for signatures. `None` when the cipher does not take its key, which does not happen.
    pub(crate) fn new(
        proposal: Proposal,
        pre_shared_key: Option<&Secret>,
        shared: &Secret,
        exchanged: &Exchanged,
    ) -> Option<Self> {
        let hash = proposal.hash;
        let skeyid = match pre_shared_key {
            Some(key) => skeyid(hash, key.as_bytes(), &exchanged.nonces),
            None => hash.hmac(&exchanged.nonces.concat(), &[shared.as_bytes()]),
        };
        let derived = derive(hash, &skeyid, shared, exchanged.cookies);
        let key = cipher_key(hash, &derived.encryption, proposal.key_length.octets());
        Some(Self {
            protection: Protection {
                cookies: exchanged.cookies,
                hash,
                authentication: derived.authentication,
                cipher: CbcKey::new(key.as_bytes())?,
            },
            skeyid,
        })
    }

    /// HASH_I or HASH_R: what `role` proves itself with. `identity` is the body of its ID payload.
    pub(crate) fn proof(&self, role: Role, exchanged: &Exchanged, identity: &[u8]) -> Secret {
        let [member, server] = &exchanged.public;
        let cookies = exchanged.cookies;
        let (own, other) = match role {
            Role::Initiator => ((member, cookies.initiator), (server, cookies.responder)),
            Role::Responder => ((server, cookies.responder), (member, cookies.initiator)),
        };
        let offer = &exchanged.offer;
        let parts: [&[u8]; 6] = [own.0, other.0, &own.1.0, &other.1.0, offer, identity];
        self.protection.hash.hmac(self.skeyid.as_bytes(), &parts)
    }

    /// The IV of message 5.
    pub(crate) fn first_iv(&self, exchanged: &Exchanged) -> Iv {
        let [member, server] = &exchanged.public;
        iv(self.protection.hash, &[member, server])
    }
}
