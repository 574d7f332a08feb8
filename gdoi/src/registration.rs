//! Result of a successful registration.

use std::net::IpAddr;

use gikev2::wire::Identification;

use crate::phase1::Proposal;
use crate::wire::{GroupPolicy, KeyDownload};

/// Policy, keys and session details that a member obtains by registering.
#[derive(Debug)]
pub struct Registration {
    /// ID of the group that the member registered with.
    pub group: Identification,
    /// Policy of the group.
    pub policy: GroupPolicy,
    /// The keys for all SAs in `policy`, and this member's Sender-IDs. Key lengths are already
    /// validated.
    pub keys: KeyDownload,
    /// Sequence number of the group's latest rekey, or 0 before the first rekey. Absent if the
    /// group has no KEK.
    pub sequence: Option<u32>,
    /// Authenticated identity of the key server.
    pub peer: Identification,
    /// Algorithms of the phase 1 SA that protected the registration.
    pub proposal: Proposal,
    /// Local IP address, used as the identity in acknowledgements.
    pub address: IpAddr,
}
