//! Result of a successful registration.

use std::net::IpAddr;

use gikev2::wire::Identification;

use crate::phase1::Proposal;
use crate::wire::{GroupPolicy, KeyDownload};

/// Policy, keys and session details that a member obtains by registering.
#[derive(Debug)]
pub struct Registration {
    /// ID of the requested group.
    pub group: Identification,
    /// Policy of the group.
    pub policy: GroupPolicy,
    /// Keys for every SA in `policy`, with validated lengths, and this member's Sender-IDs.
    pub keys: KeyDownload,
    /// Sequence number of the last PUSH, or 0 if none was sent yet. `None` if the group has no KEK.
    pub sequence: Option<u32>,
    /// Authenticated identity of the key server.
    pub peer: Identification,
    /// Algorithms of the phase 1 SA that protected the registration.
    pub proposal: Proposal,
    /// Local IP address, used as the identity in acknowledgements.
    pub address: IpAddr,
}
