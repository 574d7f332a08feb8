//! GroupMember status types that report unencrypted traffic.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::condition::date_time_schema;
pub use crate::feed::{ExposureReason, FlowDirection};
pub use crate::plaintext::OutgoingPlaintext;

/// The maximum length of [`ExposureStatus::flows`].
pub const MAX_EXPOSED_FLOWS: usize = 128;

/// Whether member pods accept connections from non-members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Outsiders {
    /// Pods accept unencrypted connections from non-members.
    #[default]
    Allow,
    /// Pods reject connections from non-members.
    Deny,
}

/// Settings that apply to every GroupMember of a group, unless its own are stricter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Minimum {
    /// As in a GroupMember: `Allow` or `Deny`.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub outsiders: Outsiders,
    /// As in a GroupMember: `Allow`, `AllowPublic` or `Deny`. It applies only to pods.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub outgoing_plaintext: OutgoingPlaintext,
}

/// A version of IP.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[non_exhaustive]
pub enum IpFamily {
    /// IP version 4.
    #[serde(rename = "IPv4")]
    V4,
    /// IP version 6.
    #[serde(rename = "IPv6")]
    V6,
}

/// A report of the last hour's unencrypted traffic. Covers only member pods that are running.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct ExposureStatus {
    /// Start of the period that this report covers for every workload.
    #[schemars(schema_with = "date_time_schema")]
    pub since_time: Time,
    /// Time at which the list of flows was last updated.
    #[schemars(schema_with = "date_time_schema")]
    pub update_time: Time,
    /// Time at which a pod last failed to record a flow because its flow table was full. If this is
    /// set, the list of flows may be incomplete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "date_time_schema")]
    pub overflow_time: Option<Time>,
    /// The number of observed flows that are omitted from the list.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub omitted_flows: i32,
    /// The number of member pods that do not report their flows.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub unobserved_pods: i32,
    /// The unencrypted flows. If the list must be truncated, connections from non-members are kept
    /// first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_EXPOSED_FLOWS))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub flows: Vec<ExposedFlow>,
}

/// Unencrypted connections of a workload, aggregated by peer address and server port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct ExposedFlow {
    /// The name of the workload, or of the pod if no workload owns it.
    #[schemars(length(max = 253))]
    pub workload: String,
    /// The peer's IP address.
    #[schemars(length(max = 45))]
    pub peer: String,
    /// `Inbound`: the peer opened the connections. `Outbound`: the workload opened them.
    pub direction: FlowDirection,
    /// The IP protocol number.
    #[schemars(range(min = 0, max = 255))]
    pub protocol_number: i32,
    /// The server's port, or 0 for a protocol without ports.
    #[schemars(range(min = 0, max = 65535))]
    pub port: i32,
    /// The reason why the flow is not encrypted. `Outsider`: the peer is not a member. `Refused`:
    /// `outsiders: Deny` or `outgoingPlaintext` blocks the flow. `Migrating`: the pod or its peer
    /// is still migrating to encryption. `NoRule`: the peer is a member, but no rule matches.
    /// `Exception`: the flow is exempted by a preset (such as `ClusterDNS`), a bypass entry or a
    /// `Deny` rule.
    pub reason: ExposureReason,
    /// Time of the client's most recent packet. The client is the side that opened the connections.
    #[schemars(schema_with = "date_time_schema")]
    pub last_seen_time: Time,
}

constructors! {
    ExposureStatus(since_time: Time, update_time: Time) {
        overflow_time, omitted_flows, unobserved_pods, flows,
    }
    ExposedFlow(
        workload: impl Into<String>, peer: impl Into<String>, direction: FlowDirection,
        protocol_number: i32, port: i32, reason: ExposureReason, last_seen_time: Time,
    ) {}
}
