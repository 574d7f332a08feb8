//! The part of a group's status that says since when its namespaces enforce encryption.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use super::condition::date_time_schema;

/// A namespace whose selected pods are all members, and refuse plaintext from other members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Enforcement {
    /// The namespace.
    #[schemars(length(max = 63))]
    pub namespace: String,
    /// The time since which the operator has seen no interruption.
    #[schemars(schema_with = "date_time_schema")]
    pub since_time: Time,
}

/// A time in which a namespace did not enforce encryption, after it had done so.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Interruption {
    /// The namespace.
    #[schemars(length(max = 63))]
    pub namespace: String,
    /// What began it: `NoGroupMember`, `PlaintextAccepted` or `PodsLeftOut`.
    #[schemars(length(max = 63))]
    pub reason: String,
    /// When the operator noticed it.
    #[schemars(schema_with = "date_time_schema")]
    pub start_time: Time,
    /// Absent while it lasts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "date_time_schema")]
    pub end_time: Option<Time>,
}

constructors! {
    Enforcement(namespace: impl Into<String>, since_time: Time) {}
    Interruption(namespace: impl Into<String>, reason: impl Into<String>, start_time: Time) {
        end_time,
    }
}
