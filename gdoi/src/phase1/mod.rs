//! What both ends of phase 1 have in common: IKEv1 main mode with a pre-shared key or RSA signatures (RFC 2409).

mod association;
mod certificate;
pub(crate) mod keys;
pub(crate) mod main_mode;
pub(crate) mod nat;
mod proposal;
pub(crate) mod protection;

#[cfg(test)]
mod known_answers;

pub(crate) use association::{Phase1, Said};
pub use certificate::{Credentials, ProofError};
pub use proposal::Proposal;
pub(crate) use proposal::{Method, choose, offer};

use std::net::IpAddr;
use std::ops::RangeInclusive;

use gikev2::wire::{Field, Identification, WriteError};

use crate::wire::{Chain, PayloadType, Payloads, WireError};

/// Says that we answer dead-peer detection (RFC 3706 §5.1).
const DEAD_PEER_DETECTION: [u8; 16] = [
    0xaf, 0xca, 0xd7, 0x13, 0x68, 0xa1, 0xf1, 0xc9, 0x6b, 0x86, 0x96, 0xfc, 0x77, 0x57, 0x01, 0x00,
];

/// Octets of a nonce (RFC 2409 §5).
const NONCE_LENGTHS: RangeInclusive<usize> = 8..=256;

/// Octets of our nonces.
pub(crate) const NONCE_LENGTH: usize = 32;

/// Says in message 1 or 2 what we can do.
pub(crate) fn push_vendor_ids(chain: &mut Chain, traverses_nat: bool) -> Result<(), WriteError> {
    if traverses_nat {
        chain.push_octets(PayloadType::VENDOR_ID, &nat::VENDOR_ID)?;
    }
    chain.push_octets(PayloadType::VENDOR_ID, &DEAD_PEER_DETECTION)
}

/// The nonce of a message.
pub(crate) fn nonce<'a>(payloads: &Payloads<'a>) -> Result<&'a [u8], WireError> {
    let payload = payloads.one(PayloadType::NONCE)?;
    let nonce = payload.body();
    if NONCE_LENGTHS.contains(&nonce.len()) {
        return Ok(nonce);
    }
    let field = Field::at("nonce", payload.offset);
    Err(field.wrong_length("8 to 256", nonce.len()).into())
}

/// Whether a peer at `address` may call itself `identity` without more: by that address.
pub fn is_address_of(identity: &Identification, address: IpAddr) -> bool {
    *identity == Identification::address(address.to_canonical())
}
