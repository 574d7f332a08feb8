//! What a member observes in its pod. A migration decides by these reports.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::v1alpha1::{ExposureReason, FlowDirection};

/// The observations of a pod with a rule between members. Each report replaces the previous one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Report {
    /// The pod's UID. A node agent fills it in.
    pub pod: String,
    /// How long the member has observed flows.
    pub observed_seconds: u32,
    /// The time since the kernel last had no room for a flow.
    pub seconds_since_overflow: Option<u32>,
    /// The unencrypted flows, each with the seconds since its last packet.
    pub flows: Vec<(Flow, u32)>,
    /// The number of further flows.
    pub omitted_flows: u32,
    /// The rounds of probes since the pod's step changed. There is one each second during a migration.
    pub probe_rounds: u32,
    /// The problems with other members, each with the member's address.
    pub problems: Vec<(IpAddr, Problem)>,
    /// Whether the kernel refuses connections from outsiders.
    pub denies_outsiders: bool,
}

impl Report {
    /// The maximum length of `flows` and of `problems`.
    pub const MAX_ITEMS: usize = 64;

    /// Returns whether two reports list the same flows, whatever their times, and agree on whether there are more.
    pub fn has_same_flows(&self, other: &Self) -> bool {
        let gaps = |it: &Self| (it.omitted_flows > 0, it.seconds_since_overflow.is_some());
        let [ours, theirs] = [self, other].map(|it| it.flows.iter().map(|(flow, _)| flow));
        ours.eq(theirs) && gaps(self) == gaps(other)
    }
}

/// The unencrypted connections with one address, to one port. The flows that matter most sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Flow {
    /// Why the flow is not encrypted.
    pub reason: ExposureReason,
    /// Which end opened the connections.
    pub direction: FlowDirection,
    /// The address of the other end.
    pub peer: IpAddr,
    /// The number of the IP protocol.
    pub protocol: u8,
    /// The server's port, or 0.
    pub port: u16,
}

/// A reason why two members should not take the next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Problem {
    /// The peer has not answered this many encrypted probes in a row. With 0, the first probe is on its way.
    Unanswered(u32),
    /// The two have just exchanged unencrypted packets, although both should encrypt.
    Unencrypted,
    /// The node still translates an open connection to a Service that may lead to the peer.
    NotAdopted {
        /// The client's port.
        port: u16,
        /// The address that it connected to.
        service: SocketAddr,
    },
}
