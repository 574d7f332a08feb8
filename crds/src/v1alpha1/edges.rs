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
    /// The server's port, or 0 if there is none.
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
    /// The size of the IP packets in both directions, before encryption.
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub bytes: i64,
}

constructors! {
    TrafficStatus(since_time: Time, update_time: Time, reporting: i32, silent: i32) {
        silent_names, edges,
    }
    Edge(
        workload: impl Into<String>, direction: FlowDirection, peer_kind: PeerKind,
        peer: impl Into<String>, protocol_number: i32, port: i32, treatment: Treatment, bytes: i64,
    ) { exception, drop_reason, keying }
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
