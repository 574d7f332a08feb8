//! Phase 1 key derivation and authentication hashes (RFC 2409 §5).

use gikev2::Secret;
pub(crate) use gikev2::exchange::Role;

use super::proposal::Proposal;
use super::protection::{MessageProtection, derive_iv};
use crate::crypto::{CbcKey, HashAlgorithm, Iv};
use crate::wire::Cookies;

/// Values exchanged in the unencrypted main mode messages 1 to 4.
pub(crate) struct Transcript {
    pub(crate) cookies: Cookies,
    /// Body of the SA payload in main mode message 1. Contains all of the member's proposals.
    pub(crate) offer: Vec<u8>,
    /// Diffie-Hellman public values of the member and the key server, in that order.
    pub(crate) public_values: [Vec<u8>; 2],
    /// Nonces of the member and the key server, in that order.
    pub(crate) nonces: [Vec<u8>; 2],
}

/// Phase 1 keys for message protection and peer authentication.
pub(crate) struct Phase1Keys {
    pub(crate) protection: MessageProtection,
    skeyid: Secret,
}

/// The phase 1 authentication key (SKEYID_a) and encryption key (SKEYID_e).
pub(super) struct DerivedKeys {
    pub(super) authentication: Secret,
    pub(super) encryption: Secret,
}

pub(super) fn derive_psk_skeyid(
    hash: HashAlgorithm,
    pre_shared_key: &[u8],
    nonces: &[Vec<u8>; 2],
) -> Secret {
    hash.hmac(pre_shared_key, &[&nonces[0], &nonces[1]])
}

pub(super) fn derive_keys_from_skeyid(
    hash: HashAlgorithm,
    skeyid: &Secret,
    shared: &Secret,
    cookies: Cookies,
) -> DerivedKeys {
    let cookies = cookies.spi().0;
    let step = |previous: &[u8], number: u8| {
        let parts: [&[u8]; 4] = [previous, shared.as_bytes(), &cookies, &[number]];
        hash.hmac(skeyid.as_bytes(), &parts)
    };
    // GDOI derives no traffic keys from SKEYID_d. It is needed only to derive SKEYID_a.
    let skeyid_d = step(&[], 0);
    let authentication = step(skeyid_d.as_bytes(), 1);
    let encryption = step(authentication.as_bytes(), 2);
    DerivedKeys { authentication, encryption }
}

/// Derives a cipher key of `length` bytes from SKEYID_e (the `encryption` argument). Truncates or
/// expands SKEYID_e as needed (RFC 2409 Appendix B).
pub(super) fn derive_cipher_key(hash: HashAlgorithm, encryption: &Secret, length: usize) -> Secret {
    if encryption.len() >= length {
        return Secret::from_slice(&encryption.as_bytes()[..length]);
    }
    let mut block = hash.hmac(encryption.as_bytes(), &[&[0]]);
    let mut material = zeroize::Zeroizing::new(Vec::with_capacity(length + hash.digest_len()));
    material.extend_from_slice(block.as_bytes());
    while material.len() < length {
        block = hash.hmac(encryption.as_bytes(), &[block.as_bytes()]);
        material.extend_from_slice(block.as_bytes());
    }
    Secret::from_slice(&material[..length])
}

impl Phase1Keys {
    /// Derives the phase 1 keys. For certificate authentication, pass no pre-shared key.
    ///
    /// Returns `None` only if the cipher rejects the derived key, which should never happen.
    pub(crate) fn new(
        proposal: Proposal,
        pre_shared_key: Option<&Secret>,
        shared: &Secret,
        transcript: &Transcript,
    ) -> Option<Self> {
        let hash = proposal.hash;
        let skeyid = match pre_shared_key {
            Some(key) => derive_psk_skeyid(hash, key.as_bytes(), &transcript.nonces),
            None => hash.hmac(&transcript.nonces.concat(), &[shared.as_bytes()]),
        };
        let derived = derive_keys_from_skeyid(hash, &skeyid, shared, transcript.cookies);
        let key = derive_cipher_key(hash, &derived.encryption, proposal.key_length.byte_len());
        Some(Self {
            protection: MessageProtection {
                cookies: transcript.cookies,
                hash,
                authentication: derived.authentication,
                cipher: CbcKey::new(key.as_bytes())?,
            },
            skeyid,
        })
    }

    /// Computes HASH_I if `role` is the initiator, or HASH_R if it is the responder. `identity` is
    /// the body of that side's ID payload.
    pub(crate) fn compute_auth_hash(
        &self,
        role: Role,
        transcript: &Transcript,
        identity: &[u8],
    ) -> Secret {
        let [member, server] = &transcript.public_values;
        let cookies = transcript.cookies;
        let (sender, receiver) = match role {
            Role::Initiator => ((member, cookies.initiator), (server, cookies.responder)),
            Role::Responder => ((server, cookies.responder), (member, cookies.initiator)),
        };
        let offer = &transcript.offer;
        let parts: [&[u8]; 6] = [sender.0, receiver.0, &sender.1.0, &receiver.1.0, offer, identity];
        self.protection.hash.hmac(self.skeyid.as_bytes(), &parts)
    }

    /// Derives the IV of the first encrypted main mode message (message 5).
    pub(crate) fn derive_main_mode_iv(&self, transcript: &Transcript) -> Iv {
        let [member, server] = &transcript.public_values;
        derive_iv(self.protection.hash, &[member, server])
    }
}
