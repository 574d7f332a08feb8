//! The part of a GroupMember's status that says who talks to whom.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::condition::date_time_schema;
use crate::feed::{FlowDirection, Treatment};

/// The traffic that the members counted, summed by workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct TrafficStatus {
    /// Start of the period: at most an hour ago, and not before the operator's last change of
    /// leader or the last step of a migration.
    #[schemars(schema_with = "date_time_schema")]
    pub since_time: Time,
    /// End of the period.
    #[schemars(schema_with = "date_time_schema")]
    pub update_time: Time,
    /// The number of running members that report their traffic.
    #[schemars(range(min = 0, max = 2147483647))]
    pub reporting: i32,
    /// The number of members whose traffic is missing.
    #[schemars(range(min = 0, max = 2147483647))]
    pub silent: i32,
    /// The names of the first of those members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(max = 253)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub silent_names: Vec<String>,
    /// The traffic of each workload with each peer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 1024))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub edges: Vec<Edge>,
    /// What the verdict of `kubectl getvpn report` rests on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evidence: Option<Evidence>,
}

/// Whether every selected pod was a member, and all traffic with other such pods was encrypted.
/// Each list has only its latest entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Evidence {
    /// Earlier findings are not listed. A change of the operator's leader does not move this time.
    #[schemars(schema_with = "date_time_schema")]
    pub since_time: Time,
    /// The time up to which all members have sent their counts, except those in `missing`.
    #[schemars(schema_with = "date_time_schema")]
    pub until_time: Time,
    /// The selected pods that ran without a member.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub left_out: Vec<Finding>,
    /// The workloads that exchanged plaintext with a selected pod or a joined host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub plaintext: Vec<Finding>,
    /// The members whose counts are late, lost or incomplete.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub missing: Vec<Finding>,
    /// The running pods that match the selector, but use the node's network.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(length(max = 253)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub host_network: Vec<String>,
    /// The running pods that match the selector, but have opted out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(length(max = 253)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub opted_out: Vec<String>,
    /// The versions that the running members report.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub versions: Vec<VersionCount>,
}

impl Evidence {
    /// The maximum length of each list.
    pub const MAX_LIST_LEN: usize = 16;
}

/// Something that keeps the verdict from being "yes".
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Finding {
    /// The name of the pod, workload or host.
    #[schemars(length(max = 253))]
    pub name: String,
    /// When it last applied.
    #[schemars(schema_with = "date_time_schema")]
    pub last_time: Time,
    /// The `NAMESPACE/NAME` or address of the other end of the plaintext, if it is known.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 317))]
    pub peer: String,
    /// Why the traffic was plaintext, as in `edges`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub treatment: Option<Treatment>,
    /// The preset, bypass or Deny rule that exempts the traffic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 400))]
    pub exception: Option<String>,
}

/// The number of members that run one version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[non_exhaustive]
pub struct VersionCount {
    /// The version.
    #[schemars(length(max = 64))]
    pub version: String,
    /// The number of members.
    #[schemars(range(min = 0, max = 2147483647))]
    pub members: i32,
}

/// The connections of a workload with one peer and server port that are treated alike.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct Edge {
    /// The name of the workload or host. Empty for the sum of the edges that did not fit.
    #[schemars(length(max = 253))]
    pub workload: String,
    /// `Inbound`: the peer opened the connections. `Outbound`: the workload opened them.
    pub direction: FlowDirection,
    /// The kind of peer: `Workload`, `Host`, `Service`, `Node`, `Address`, or `Overflow` for the
    /// peers that did not fit into a table.
    pub peer_kind: PeerKind,
    /// The peer's `NAMESPACE/NAME` or address. Empty for `Node` and `Overflow`.
    #[schemars(length(max = 317))]
    pub peer: String,
    /// The IP protocol number, or 0 if it is unknown.
    #[schemars(range(min = 0, max = 255))]
    pub protocol_number: i32,
    /// The server's port. 0 if there is none, and for the sum of a peer's further ports.
    #[schemars(range(min = 0, max = 65535))]
    pub port: i32,
    /// `Encrypted`; plaintext because of `Exception`, `Outsider`, `Migrating`, `NoRule` or
    /// `Unclassified`; or dropped because of `OutsiderRefused`, `PlaintextRefused` or `NetworkPolicy`.
    pub treatment: Treatment,
    /// The preset, bypass or Deny rule that exempts the traffic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 400))]
    pub exception: Option<String>,
    /// Why the member dropped the packets, if `PlaintextRefused` stands for another reason than
    /// that they arrived unencrypted. It is a label of the member's drop metrics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 63))]
    pub drop_reason: Option<String>,
    /// `Pairs` if the member encrypted the traffic with pair keys.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub keying: super::Keying,
    /// For plaintext: `InScope` if a GroupMember selects both ends, `Multicast` for broadcast and
    /// multicast that no rule protects, and otherwise `Border`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relation: Option<Relation>,
    /// The size of the IP packets in both directions, before encryption.
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub bytes: i64,
}

constructors! {
    TrafficStatus(since_time: Time, update_time: Time, reporting: i32, silent: i32) {
        silent_names, edges, evidence,
    }
    Evidence(since_time: Time, until_time: Time) {
        left_out, plaintext, missing, host_network, opted_out, versions,
    }
    Finding(name: impl Into<String>, last_time: Time) { peer, treatment, exception }
    VersionCount(version: impl Into<String>, members: i32) {}
    Edge(
        workload: impl Into<String>, direction: FlowDirection, peer_kind: PeerKind,
        peer: impl Into<String>, protocol_number: i32, port: i32, treatment: Treatment, bytes: i64,
    ) { exception, drop_reason, keying, relation }
}

/// How plaintext relates to the pods that GroupMembers select.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[non_exhaustive]
pub enum Relation {
    /// Both ends are such pods, or joined hosts.
    InScope,
    /// Broadcast, or multicast that no rule protects.
    Multicast,
    /// One end is something else.
    Border,
}

/// The kind of a workload's peer.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum PeerKind {
    /// Pods.
    Workload,
    /// A gateway or VM that has joined, or a machine behind it.
    Host,
    /// A Service whose address the node translates.
    Service,
    /// Any node.
    Node,
    /// An address that belongs to nothing that the operator knows.
    Address,
    /// The peers that did not fit into a table.
    Overflow,
}
