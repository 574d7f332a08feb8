//! Flow announcements, with which the network's own policies decide about encrypted flows.
//!
//! A sender announces each TCP or UDP flow with an empty, unencrypted packet that has the flow's
//! addresses and ports. The receiver accepts the decrypted flow only if that packet arrived.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The request header with which a member declares that it supports announcements.
pub const SUPPORTS_ANNOUNCEMENTS: &str = "getvpn-supports-announcements";

/// A step in turning announcements on. Each starts when all members have taken the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub enum AnnouncementStep {
    /// Members keep announcements away from their applications.
    Listening,
    /// Members also announce their flows.
    Announcing,
    /// Members also drop the flows that were not announced.
    Checking,
    /// All members have started to check, so the network can allow ESP between them.
    Enforced,
}

/// What the operator tells a member about announcements.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct AnnouncementSettings {
    /// The step to take.
    pub step: AnnouncementStep,
    /// The IP protocols other than TCP and UDP that pass without an announcement.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub allowed_protocols: BTreeSet<u8>,
}

constructors! {
    AnnouncementSettings(step: AnnouncementStep) { allowed_protocols }
}

impl AnnouncementSettings {
    /// Returns whether a member that checks drops all flows of this IP protocol.
    #[must_use]
    pub fn refuses_protocol(&self, protocol: u8) -> bool {
        const TCP: u8 = 6;
        const UDP: u8 = 17;
        !matches!(protocol, TCP | UDP) && !self.allowed_protocols.contains(&protocol)
    }
}
