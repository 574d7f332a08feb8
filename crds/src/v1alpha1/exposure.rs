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
    /// They accept them, unencrypted.
    #[default]
    Allow,
    /// They refuse them.
    Deny,
}

/// The unencrypted flows that running pods have seen in the last hour.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct ExposureStatus {
    /// Since when every workload has been observed.
    #[schemars(schema_with = "date_time")]
    pub since_time: Time,
    /// When this list was made.
    #[schemars(schema_with = "date_time")]
    pub update_time: Time,
    /// When a pod last had no room for a flow in its table. The list may then be incomplete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "date_time")]
    pub overflow_time: Option<Time>,
    /// The number of flows that were seen and are not listed.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub omitted_flows: i32,
    /// The number of member pods that do not report their flows.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub unobserved_pods: i32,
    /// The flows. Connections from outsiders are the last to be omitted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_EXPOSED_FLOWS))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub flows: Vec<ExposedFlow>,
}

/// The unencrypted connections between a workload and one address, to one port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct ExposedFlow {
    /// The name of the workload, or of a pod that has none.
    #[schemars(length(max = 253))]
    pub workload: String,
    /// The address of the other end.
    #[schemars(length(max = 45))]
    pub peer: String,
    /// `Inbound`: the peer opened the connections. `Outbound`: the workload did.
    pub direction: FlowDirection,
    /// The number of the IP protocol.
    #[schemars(range(min = 0, max = 255))]
    pub protocol_number: i32,
    /// The server's port, or 0 for a protocol without ports.
    #[schemars(range(min = 0, max = 65535))]
    pub port: i32,
    /// `Outsider`: the peer is no member. `Refused`: the same, and `outsiders: Deny` refuses it. `Migrating`: one end has not
    /// completed its migration. `NoRule`: the peer is a member, but no rule matches. `Exception`: a preset, a bypass or a
    /// `Deny` rule matches.
    pub reason: ExposureReason,
    /// When the client last sent a packet.
    #[schemars(schema_with = "date_time")]
    pub last_seen_time: Time,
}

/// Which end opened a connection.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum FlowDirection {
    /// The peer.
    Inbound,
    /// The member.
    Outbound,
}

/// Why a flow is not encrypted.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum ExposureReason {
    /// The peer is no member.
    Outsider,
    /// The peer is no member, and is refused.
    Refused,
    /// One end has not completed its migration.
    Migrating,
    /// The peer is a member, but no rule matches.
    NoRule,
    /// A preset, a bypass or a `Deny` rule matches.
    Exception,
}
