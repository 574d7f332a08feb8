//! Phase 1 code shared by initiator and responder: IKEv1 main mode with a pre-shared key or RSA
//! signatures (RFC 2409).

mod certificate;
mod established_sa;
pub(crate) mod keys;
pub(crate) mod main_mode;
pub(crate) mod nat;
mod proposal;
pub(crate) mod protection;

pub use certificate::{CertificateAuthError, Credentials};
pub(crate) use established_sa::{InformationalMessage, Phase1Sa};
pub use proposal::Proposal;
pub(crate) use proposal::{AuthMethod, build_offer, select_proposal};

use std::net::IpAddr;
use std::ops::RangeInclusive;

use gikev2::wire::{FieldLocation, Identification, WriteError};

use crate::wire::{PayloadChain, PayloadType, Payloads, WireError};

/// Vendor ID that announces support for dead peer detection (RFC 3706 §5.1).
const DPD_VENDOR_ID: [u8; 16] = [
    0xaf, 0xca, 0xd7, 0x13, 0x68, 0xa1, 0xf1, 0xc9, 0x6b, 0x86, 0x96, 0xfc, 0x77, 0x57, 0x01, 0x00,
];

/// Valid nonce lengths in bytes (RFC 2409 §5).
const NONCE_LEN_RANGE: RangeInclusive<usize> = 8..=256;

/// Length in bytes of locally generated nonces.
pub(crate) const NONCE_LENGTH: usize = 32;

/// Appends the Vendor ID payloads for main mode message 1 or 2. Always announces DPD. Also
/// announces NAT traversal if `nat_traversal` is true.
pub(crate) fn push_vendor_ids(
    chain: &mut PayloadChain,
    nat_traversal: bool,
) -> Result<(), WriteError> {
    if nat_traversal {
        chain.push_bytes(PayloadType::VENDOR_ID, &nat::NAT_T_VENDOR_ID)?;
    }
    chain.push_bytes(PayloadType::VENDOR_ID, &DPD_VENDOR_ID)
}

/// Returns the nonce of a message after validating its length.
pub(crate) fn parse_nonce<'a>(payloads: &Payloads<'a>) -> Result<&'a [u8], WireError> {
    let payload = payloads.find_exactly_one(PayloadType::NONCE)?;
    let nonce = payload.body();
    if NONCE_LEN_RANGE.contains(&nonce.len()) {
        return Ok(nonce);
    }
    let field = FieldLocation::new("nonce", payload.offset);
    Err(field.length_error("8 to 256", nonce.len()).into())
}

/// Returns whether `identity` is an IP address identity equal to `address`. Peers are always
/// allowed to use their own address as their IKE identity.
pub fn identity_matches_address(identity: &Identification, address: IpAddr) -> bool {
    *identity == Identification::from_ip_address(address.to_canonical())
}

#[cfg(test)]
mod tests;
