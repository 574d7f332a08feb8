//! IKE SA logic shared by the initiator (member) and the responder (key server).
//!
//! Covers Message IDs, retransmission, fragmentation, cookies, NAT detection, algorithm
//! negotiation, key derivation and authentication.

pub mod authentication;
pub(crate) mod cookie;
pub mod datagram;
pub mod delivery;
pub mod encrypted;
pub mod identity;
pub(crate) mod key_download;
pub(crate) mod key_schedule;
pub(crate) mod message_id;
pub mod nat;
pub(crate) mod payloads;
pub(crate) mod policy;
pub mod proposal;
pub mod protect;
pub(crate) mod reassembly;
pub mod retransmit;

use std::time::Instant;

use crate::Entropy;

/// The role of an endpoint in an IKE SA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The member.
    Initiator,
    /// The key server.
    Responder,
}

/// The current time and a random source. The caller passes both into the IKE state machines.
pub struct ExchangeContext<'a> {
    /// The current time.
    pub now: Instant,
    /// The random source.
    pub entropy: &'a mut dyn Entropy,
}

#[cfg(test)]
mod tests;
