//! What a key server gives a member that registers.

use std::net::IpAddr;

use gikev2::wire::Identification;

use crate::phase1::Proposal;
use crate::wire::{GroupPolicy, KeyDownload};

/// Everything a registration gave us.
#[derive(Debug)]
pub struct Registration {
    /// The group that was asked for.
    pub group: Identification,
    /// Its policy.
    pub policy: GroupPolicy,
    /// Keys for every SA in `policy`, as long as it asks for, and our Sender-IDs.
    pub keys: KeyDownload,
    /// Number of the last PUSH, 0 before the first; `None` in a group that is not rekeyed.
    pub sequence: Option<u32>,
    /// The key server's proven identity.
    pub peer: Identification,
    /// The algorithms of phase 1, which protected the registration.
    pub proposal: Proposal,
    /// Our address, which acknowledgements name.
    pub address: IpAddr,
}
