//! Traffic reports from members, which the operator uses to decide the next migration step.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::v1alpha1::{ExposureReason, FlowDirection};

/// Traffic report from a pod that has a member-to-member rule. Each report replaces the previous
/// report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Report {
    /// The pod's UID. A node agent fills it in.
    pub pod: String,
    /// How long the member has observed flows.
    pub observed_seconds: u32,
    /// Seconds since the kernel last failed to record a flow because its flow set was full.
    pub seconds_since_overflow: Option<u32>,
    /// The unencrypted flows, each with the seconds since its last packet.
    pub flows: Vec<(Flow, u32)>,
    /// The number of flows that did not fit in `flows`.
    pub omitted_flows: u32,
    /// The number of probe rounds since the pod's migration step changed. One round runs per second
    /// during a migration.
    pub probe_rounds: u32,
    /// The problems with other members, each with the member's address.
    pub problems: Vec<(IpAddr, Problem)>,
    /// Whether the pod's firewall rejects connections from outsiders.
    pub denies_outsiders: bool,
}

impl Report {
    /// The maximum length of `flows` and of `problems`.
    pub const MAX_ITEMS: usize = 64;

    /// Returns whether two reports list the same flows, ignoring flow ages, and agree on whether
    /// flows are missing.
    pub fn has_same_flows(&self, other: &Self) -> bool {
        let gaps = |it: &Self| (it.omitted_flows > 0, it.seconds_since_overflow.is_some());
        let [ours, theirs] = [self, other].map(|it| it.flows.iter().map(|(flow, _)| flow));
        ours.eq(theirs) && gaps(self) == gaps(other)
    }
}

/// Unencrypted connections, aggregated by peer address and server port. The most important flows
/// sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Flow {
    /// The reason why the flow is not encrypted.
    pub reason: ExposureReason,
    /// The direction in which the connections were opened.
    pub direction: FlowDirection,
    /// The address of the other end.
    pub peer: IpAddr,
    /// The IP protocol number.
    pub protocol: u8,
    /// The server's port, or 0.
    pub port: u16,
}

/// A problem between two members that blocks the next migration step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Problem {
    /// The peer has not responded to this many consecutive encrypted probes. 0 means that the first
    /// probe is in flight.
    Unanswered(u32),
    /// The pod and the peer recently exchanged unencrypted packets, although both should encrypt.
    Unencrypted,
    /// An open connection to a Service that the peer may back is still NATed by the node rather
    /// than by the member.
    NotAdopted {
        /// The client's port.
        port: u16,
        /// The Service address that the client connected to.
        service: SocketAddr,
    },
}
