//! The bytes that a member has exchanged with each peer (ADR 25).

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::report::FlowDirection;

/// What a member has counted since its previous message. It is sent even if it is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficCounts {
    /// UID of the pod. Set by the node agent that relays the message.
    pub pod: String,
    /// Each flow with its bytes in both directions, and the seconds since its last packet.
    pub flows: Vec<(CountedFlow, u64, u32)>,
    /// Whether the member sends a last message when it stops. Earlier releases do not.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub sends_last: bool,
    /// Whether this is that message.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub is_last: bool,
}

impl TrafficCounts {
    /// The maximum length of `flows`. A member with more sends several messages.
    pub const MAX_FLOWS: usize = 100;
    /// The longest time between a member's messages.
    pub const INTERVAL: Duration = Duration::from_secs(30);
}

/// Connections with one peer and server port that are treated alike.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CountedFlow {
    /// What happened to the packets.
    pub treatment: Treatment,
    /// Which side opened the connections.
    pub direction: FlowDirection,
    /// `None` for the flows that did not fit into a table.
    pub peer: Option<IpAddr>,
    /// The IP protocol number, or 0 if it is unknown.
    pub protocol: u8,
    /// The server's port, or 0 if the flow has no ports.
    pub port: u16,
    /// The name of the entry in the member's `bypass` that exempts the flow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bypass: Option<String>,
    /// Whether the member encrypted the flow with pair keys.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub pair_keys: bool,
    /// The label of the drop, if [`Treatment::PlaintextRefused`] stands for another reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drop_reason: Option<String>,
    /// Whether the peer of a [`Treatment::Exception`] is on the member's roster.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub peer_is_member: bool,
}

constructors! {
    CountedFlow(treatment: Treatment, direction: FlowDirection, protocol: u8, port: u16) {
        peer, bypass, pair_keys, drop_reason, peer_is_member,
    }
}

impl CountedFlow {
    /// Returns the flow that stands for all that did not fit into a table.
    pub const fn overflow(treatment: Treatment) -> Self {
        Self {
            treatment,
            direction: FlowDirection::Outbound,
            peer: None,
            protocol: 0,
            port: 0,
            bypass: None,
            pair_keys: false,
            drop_reason: None,
            peer_is_member: false,
        }
    }
}

/// What happened to packets, and why.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum Treatment {
    /// Plaintext between members, because no rule matches.
    NoRule,
    /// Plaintext between members, because one of them is migrating.
    Migrating,
    /// Plaintext, because the peer is not a member.
    Outsider,
    /// Plaintext whose reason was not recorded, because a table was full.
    Unclassified,
    /// Dropped by `outsiders: Deny`.
    OutsiderRefused,
    /// Dropped, because it arrived unencrypted or for the accompanying drop reason.
    PlaintextRefused,
    /// Dropped by a NetworkPolicy.
    NetworkPolicy,
    /// Plaintext, because a preset, a bypass or a Deny rule exempts it.
    Exception,
    /// Sent or received in ESP.
    Encrypted,
}

/// What happened to packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// They passed unencrypted.
    Plaintext,
    /// They did not pass.
    Dropped,
    /// They passed encrypted.
    Encrypted,
}

impl Verdict {
    /// Returns the verdict in lower case.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Plaintext => "plaintext",
            Self::Dropped => "dropped",
            Self::Encrypted => "encrypted",
        }
    }
}

impl Treatment {
    /// Returns the result without its reason.
    pub const fn verdict(self) -> Verdict {
        match self {
            Self::Encrypted => Verdict::Encrypted,
            Self::OutsiderRefused | Self::PlaintextRefused | Self::NetworkPolicy => {
                Verdict::Dropped
            }
            Self::NoRule
            | Self::Migrating
            | Self::Outsider
            | Self::Unclassified
            | Self::Exception => Verdict::Plaintext,
        }
    }

    /// Returns whether this is plaintext that no exception explains.
    pub fn is_unexplained(self) -> bool {
        self.verdict() == Verdict::Plaintext && self != Self::Exception
    }
}
