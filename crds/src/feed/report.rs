//! Traffic reports from members. The operator turns encryption on or off for running pods in steps,
//! which is called a migration. The reports show when the next step is safe.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::state::MigrationStep;
use crate::is_default;
use crate::member_config::Protocol;
pub use crate::member_config::network_policies::FlowDirection;
use crate::plaintext::OutgoingPlaintext;

/// A pod's report to the operator. It lists the pod's unencrypted flows, and any problems that
/// prevent turning encryption on or off.
///
/// Pods send reports only if the group policy protects member-to-member traffic. Each report
/// replaces the previous one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TrafficReport {
    /// UID of the reporting pod. Set by the node agent that relays the report.
    pub pod: String,
    /// How long the member has been recording unencrypted flows, in seconds.
    pub observed_seconds: u32,
    /// Seconds since the kernel set that records unencrypted flows last overflowed. The set has a
    /// limited size, and flows that do not fit are not recorded.
    pub seconds_since_overflow: Option<u32>,
    /// The unencrypted flows, each with the seconds since its last packet.
    pub flows: Vec<(Flow, u32)>,
    /// The number of flows that did not fit in `flows`.
    pub omitted_flows: u32,
    /// Number of times that the member has probed its peers in the current migration step. A
    /// migration turns encryption on or off in steps, and the member probes once per second
    /// throughout.
    pub probe_rounds: u32,
    /// Problems that block the migration between plaintext and encryption, each with the peer's
    /// address.
    pub problems: Vec<(IpAddr, MigrationProblem)>,
    /// Whether the pod's firewall rejects connections from non-members.
    pub denies_outsiders: bool,
    /// Whether the member enforces any NetworkPolicy on encrypted packets.
    #[serde(skip_serializing_if = "is_default")]
    pub has_network_policies: bool,
    /// Recent unencrypted flows with members that those NetworkPolicies would drop.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub denied_flows: Vec<Flow>,
    /// Members whose unencrypted packets the pod has recently dropped.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub plaintext_senders: Vec<IpAddr>,
    /// The flows whose outbound packets the member is dropping during a migration.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub drops: Vec<DroppedFlow>,
    /// Whether the member applies [`FeedState::held_back`](super::FeedState::held_back).
    pub supports_held_back: bool,
    /// Whether the member applies [`FeedState::hosts`](super::FeedState::hosts).
    pub supports_hosts: bool,
    /// The member's progress with each of [`FeedState::links`](super::FeedState::links). Absent if
    /// the member does not support links.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub links: Option<BTreeMap<String, LinkReport>>,
    /// The member's view of its encrypted paths. Absent if it probes only during a migration.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paths: Option<Box<PathReport>>,
    /// Absent if the member cannot limit its outgoing plaintext.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plaintext: Option<Box<PlaintextReport>>,
}

impl TrafficReport {
    /// The maximum length of `flows` and of `problems`.
    pub const MAX_LIST_LEN: usize = 64;
    /// The maximum length of `denied_flows`, `plaintext_senders` and `drops`.
    pub const MAX_SAMPLES: usize = 32;

    /// Returns whether both reports list the same flows, ignoring flow ages. Returns false if only
    /// one report has a truncated list, or if only one reports an overflow in the kernel.
    pub fn has_same_flows(&self, other: &Self) -> bool {
        let gaps = |it: &Self| (it.omitted_flows > 0, it.seconds_since_overflow.is_some());
        let [ours, theirs] = [self, other].map(|it| it.flows.iter().map(|(flow, _)| flow));
        ours.eq(theirs)
            && gaps(self) == gaps(other)
            && self.denied_flows == other.denied_flows
            && self.plaintext_senders == other.plaintext_senders
            && self.plaintext == other.plaintext
            && match (&self.paths, &other.paths) {
                (Some(ours), Some(theirs)) => ours.has_same_findings(theirs),
                (ours, theirs) => ours.is_some() == theirs.is_some(),
            }
    }
}

/// What keeps encrypted traffic between a member and its peers from passing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct PathReport {
    /// Seconds for which the member has been able to respond to probes. Absent while it is not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub responding_seconds: Option<u32>,
    /// The peers that have responded to no probe for [`Self::PROBE_TIMEOUT`], each with the seconds
    /// since the first one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unanswered: Vec<(IpAddr, u32)>,
    /// The peers that for the same time have responded to small probes, but not to full-size ones.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub too_large: Vec<IpAddr>,
    /// Recent flows from other members that this one has dropped.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refused: Vec<DroppedFlow>,
}

impl PathReport {
    /// The time without a response after which a path counts as dead.
    pub const PROBE_TIMEOUT: Duration = Duration::from_secs(20);
    /// The maximum length of `refused`, and of `unanswered` and `too_large` together.
    pub const MAX_LIST_LEN: usize = 16;

    /// Returns the peers that the report names.
    pub fn peers(&self) -> impl Iterator<Item = IpAddr> {
        let unanswered = self.unanswered.iter().map(|(peer, _)| *peer);
        let refused = self.refused.iter().filter_map(|flow| flow.peer);
        unanswered.chain(self.too_large.iter().copied()).chain(refused)
    }

    /// Returns whether both reports differ only in times and counts.
    pub fn has_same_findings(&self, other: &Self) -> bool {
        let [ours, theirs] = [self, other].map(|report| {
            report.refused.iter().map(|flow| (&flow.reason, flow.protocol, flow.port))
        });
        ours.eq(theirs)
            && self.peers().eq(other.peers())
            && self.too_large == other.too_large
            && self.responding_seconds.is_some() == other.responding_seconds.is_some()
    }
}

/// Unencrypted connections, aggregated by peer address and server port. Flows sort by `reason`,
/// most important first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Flow {
    /// The reason why the flow is not encrypted.
    pub reason: ExposureReason,
    /// Whether the connections are inbound or outbound.
    pub direction: FlowDirection,
    /// The remote IP address.
    pub peer: IpAddr,
    /// The IP protocol number.
    pub protocol: u8,
    /// The server's port, or 0 if the flow has no ports.
    pub port: u16,
}

constructors! {
    Flow(
        reason: ExposureReason, direction: FlowDirection, peer: IpAddr, protocol: u8, port: u16,
    ) {}
}

/// Packets with one peer and destination port that a member dropped for the same reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct DroppedFlow {
    /// The label of the drop in the member's metrics, such as `no_endpoints`.
    pub reason: String,
    /// Whether the packets arrived or were about to leave.
    pub direction: FlowDirection,
    /// The remote address, or `None` if it was not recorded.
    pub peer: Option<IpAddr>,
    /// The IP protocol number, or 0 if it was not recorded.
    pub protocol: u8,
    /// The destination port, or 0 if there is none or it was not recorded.
    pub port: u16,
    /// The number of packets.
    pub packets: u64,
    /// Seconds since the last packet.
    pub last_seen_seconds: u64,
}

constructors! {
    DroppedFlow(reason: impl Into<String>, direction: FlowDirection, packets: u64) {
        peer, protocol, port, last_seen_seconds,
    }
}

impl DroppedFlow {
    /// Formats the peer and port, such as `to 10.96.0.7 TCP 80`.
    pub fn describe_peer(&self) -> String {
        let mut words = vec![match self.direction {
            FlowDirection::Outbound => "to".to_owned(),
            FlowDirection::Inbound => "from".to_owned(),
        }];
        words.push(self.peer.map_or_else(|| "other peers".to_owned(), |peer| peer.to_string()));
        words.extend(self.describe_port());
        words.join(" ")
    }

    /// Formats the protocol and the port, such as `TCP 80`, if the flow has a port.
    pub fn describe_port(&self) -> Option<String> {
        (self.port != 0).then(|| match Protocol::name_of(self.protocol) {
            Some(protocol) => format!("{protocol} {}", self.port),
            None => self.port.to_string(),
        })
    }
}

/// What a member has made of its [`PlaintextLimit`](crate::plaintext::PlaintextLimit).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct PlaintextReport {
    /// The limit that the pod's kernel has.
    #[serde(skip_serializing_if = "is_default")]
    pub enforced: OutgoingPlaintext,
    /// The limit to which `blocked` and `is_incomplete` refer.
    #[serde(skip_serializing_if = "is_default")]
    pub rehearsed: OutgoingPlaintext,
    /// Some of the recent flows that `rehearsed` would drop.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub blocked: Vec<Flow>,
    /// Whether recent outbound flows did not fit into the kernel's sets.
    #[serde(skip_serializing_if = "is_default")]
    pub is_incomplete: bool,
}

impl PlaintextReport {
    /// The maximum length of `blocked`.
    pub const MAX_FLOWS: usize = 8;
    /// Time after its last packet for which a flow counts as recent, in seconds.
    pub const RECENT_SECONDS: u32 = 300;
}

/// The reason why a peer blocks the migration between plaintext and encryption.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum MigrationProblem {
    /// The peer has not answered encrypted probes. Holds the number of consecutive unanswered
    /// probes; 0 means that the first probe is in flight.
    Unanswered(u32),
    /// The pod and the peer recently exchanged unencrypted packets, although both should encrypt.
    Unencrypted,
    /// An open Service connection still relies on the node's DNAT. The peer might be that
    /// connection's backend.
    ///
    /// The node cannot translate encrypted packets. The pod must take over the DNAT before the
    /// connection is encrypted.
    NotAdopted {
        /// The client's port.
        port: u16,
        /// The Service address that the client connected to.
        service: SocketAddr,
    },
}

/// The reason why a flow is not encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum ExposureReason {
    /// The peer is not a member of the group.
    Outsider,
    /// The pod refused the connections because they would not have been encrypted.
    Refused,
    /// The pod or its peer is still migrating to encryption.
    Migrating,
    /// The peer is a member, but no rule in the group's policy matches the flow.
    NoRule,
    /// The configuration exempts the flow from encryption, through `failClosed.presets` (such as
    /// `ClusterDNS`), `bypass` or a `Deny` rule.
    Exception,
}

/// A member's progress with one link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct LinkReport {
    /// The step that the member's kernel has.
    pub step: MigrationStep,
    /// Whether the member holds the link's keys.
    pub has_keys: bool,
}

constructors! {
    LinkReport(step: MigrationStep, has_keys: bool) {}
}
