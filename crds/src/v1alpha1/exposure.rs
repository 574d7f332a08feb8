//! The unencrypted flows of a GroupMember's pods.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::condition::date_time;

/// The maximum length of [`ExposureStatus::flows`].
pub const MAX_EXPOSED_FLOWS: usize = 128;

/// Whether pods accept connections from addresses that are not members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Outsiders {
    /// Pods accept unencrypted connections from non-members.
    #[default]
    Allow,
    /// Pods reject connections from non-members.
    Deny,
}

/// The unencrypted flows that running pods have seen in the last hour.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct ExposureStatus {
    /// Start of the period during which all workloads have been observed.
    #[schemars(schema_with = "date_time")]
    pub since_time: Time,
    /// Time at which the list of flows was last updated.
    #[schemars(schema_with = "date_time")]
    pub update_time: Time,
    /// Time at which a pod's flow table last overflowed. If set, the list of flows may be
    /// incomplete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "date_time")]
    pub overflow_time: Option<Time>,
    /// The number of observed flows that are omitted from the list.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub omitted_flows: i32,
    /// The number of member pods that do not report their flows.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub unobserved_pods: i32,
    /// The unencrypted flows. If the list is truncated, connections from outsiders are omitted
    /// last.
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
    /// the peer is not a member and `outsiders: Deny` blocks it. `Migrating`: one end has not
    /// completed its migration. `NoRule`: the peer is a member, but no rule matches. `Exception`: a
    /// preset, a bypass or a `Deny` rule matches.
    pub reason: ExposureReason,
    /// Time of the client's most recent packet.
    #[schemars(schema_with = "date_time")]
    pub last_seen_time: Time,
}

/// The direction in which a connection was opened.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum FlowDirection {
    /// The peer opened the connection.
    Inbound,
    /// The member opened the connection.
    Outbound,
}

/// The reason why a flow is not encrypted.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum ExposureReason {
    /// The peer is not a member.
    Outsider,
    /// The peer is not a member, and its connections are rejected.
    Refused,
    /// One end has not completed its migration.
    Migrating,
    /// The peer is a member, but no rule matches.
    NoRule,
    /// A preset, a bypass or a `Deny` rule matches.
    Exception,
}
