//! Settings and status of a gateway or VM that the operator manages.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use super::common_fields::{Cidr, default_i32};
use super::condition::date_time_schema;

/// A gateway or VM that joins with `gm-sidecar join`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct Host {
    /// The host's own addresses, each as a `/32` or `/128`, and the networks behind it. They must
    /// not overlap with pods, nodes, Services or other hosts. Two gateways may list the same
    /// network.
    #[schemars(length(min = 1, max = 32))]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub addresses: Vec<Cidr>,
    /// The networks from which the cluster's pods get their addresses. While the host cannot reach
    /// the operator, it opens no unencrypted connection into them.
    #[schemars(length(min = 1, max = 16))]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub pod_networks: Vec<Cidr>,
    /// The token with which one host can join. Changing its hash evicts the host that has joined.
    pub token: HostToken,
    /// Maximum lifetime of the host's certificates, in seconds. The host renews a certificate after
    /// a third of its lifetime.
    #[serde(default = "default_i32::<604800>")]
    #[schemars(range(min = 30, max = 604800))]
    pub certificate_seconds: i32,
}

/// The public part of a join token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct HostToken {
    /// SHA-256 of the token's secret, in hexadecimal.
    #[schemars(length(min = 64, max = 64))]
    #[x_kube(validation = ("self.matches('^[0-9a-f]*$')", "must consist of lower-case hexadecimal digits"))]
    pub sha256: String,
    /// Time after which no host can join with the token. A host that has joined is not affected.
    #[schemars(schema_with = "date_time_schema")]
    pub expiry_time: Time,
}

constructors! {
    Host(addresses: Vec<Cidr>, pod_networks: Vec<Cidr>, token: HostToken) {
        certificate_seconds: default_i32::<604800>(),
    }
    HostToken(sha256: impl Into<String>, expiry_time: Time) {}
}

/// State of a gateway or VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct HostStatus {
    /// The last value of `spec.host.addresses` that the operator accepted.
    #[serde(default)]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub addresses: Vec<Cidr>,
    /// Time at which the host first had keys. Since then, members treat `addresses` as a member's,
    /// also while the host is off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "date_time_schema")]
    pub join_time: Option<Time>,
    /// Version of `gm-sidecar` on the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub version: Option<String>,
}
