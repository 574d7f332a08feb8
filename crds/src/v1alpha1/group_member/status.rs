//! Status of a GroupMember, written only by the operator.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use super::super::common_fields::default_is_empty_object;
use super::super::condition::{
    conditions_schema, date_time_schema, default_observed_generation, observed_generation_schema,
};
use super::super::edges::TrafficStatus;
use super::super::exposure::{ExposureStatus, OutgoingPlaintext, Outsiders};
use super::super::host::HostStatus;
use super::super::leaving::LeavingPhase;
use super::super::migration::MigrationStatus;
use super::NetworkPolicyMode;

default_is_empty_object!(GroupMemberStatus, PodsStatus);

/// State of a GroupMember.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct GroupMemberStatus {
    /// The `metadata.generation` this status was computed for; -1 before the first reconciliation.
    #[serde(default = "default_observed_generation")]
    #[schemars(schema_with = "observed_generation_schema")]
    pub observed_generation: i64,
    /// Conditions of the GroupMember: Ready, InjectionAllowed, Registered, PolicyInSync and
    /// VersionCurrent. Present only while true: SidecarTooOld, MulticastUnavailable,
    /// TrafficInClear, NoMatchingPods, Gateway, PluginPolicies, PlaintextSent, PlaintextDropped,
    /// PlaintextAfterReboot, KernelFeatureMissing, Leaving, Degraded.
    /// Present only if the group sets `spec.migration`: Migrated, Paused. Present only if outgoing
    /// plaintext is to be limited: PlaintextForbidden.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "conditions_schema")]
    pub conditions: Vec<Condition>,
    /// What is wrong, with remedies. Absent with an earlier operator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<crate::v1alpha1::Health>,
    /// Selector, addresses and counts of the member pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pods: Option<PodsStatus>,
    /// State of the gateway or VM. Present only with `spec.host`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<HostStatus>,
    /// A sample of the unhealthy pods.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 10))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["podName".into()]))]
    pub unhealthy: Vec<UnhealthyPod>,
    /// Progress of the pods' migration to encryption. Covers pod-to-pod traffic (rules with
    /// `between: Members`). Present only if the group sets `spec.migration`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<MigrationStatus>,
    /// Progress of taking the pods out of the group, after a deletion with `onDeletion: Unprotect`
    /// or with the annotation `getvpn.dev/unprotect`. The condition Leaving says what it waits for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leaving: Option<LeavingPhase>,
    /// `Enforce` while the members enforce NetworkPolicies. After `spec.networkPolicies` has changed
    /// to `Ignore`, they continue until the group's new `flowAnnouncements` are in effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_policies: Option<NetworkPolicyMode>,
    /// `Deny` while the members are told to refuse outsiders, by `spec.outsiders` or by the group's
    /// `minimum`. Absent for `Allow`.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub outsiders: Outsiders,
    /// The limit that the pods are told to enforce, once it has passed its rehearsal. Absent for
    /// `Allow`.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub outgoing_plaintext: OutgoingPlaintext,
    /// Report of the pods' unencrypted traffic. Present only if the group has a `between: Members`
    /// rule. Run `kubectl getvpn exposure` to see names instead of addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exposure: Option<ExposureStatus>,
    /// Who talks to whom, and whether it is encrypted. Present only if the group has a
    /// `between: Members` rule. `kubectl getvpn edges` shows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traffic: Option<TrafficStatus>,
}

/// The pods of a GroupMember.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct PodsStatus {
    /// The pod selector in kubectl syntax, such as `app=phone`. Empty if `spec.podSelector` matches
    /// all pods. Absent if pods opt in by annotation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 8192))]
    pub selector: Option<String>,
    /// Addresses of the current member pods, sorted by pod name and limited to the first 64.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(max = 45)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub addresses: Vec<String>,
    /// Number of pods with a sidecar.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub injected: i32,
    /// Number of pods that hold the current keys.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub registered: i32,
    /// Number of pods that run an outdated sidecar version.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub outdated: i32,
    /// Number of pods that block traffic because they have no keys.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub fail_closed_active: i32,
    /// Number of registered pods out of all pods with a sidecar, such as `11/12`.
    #[serde(default)]
    #[schemars(length(max = 32))]
    pub summary: String,
}

/// An unhealthy member pod.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct UnhealthyPod {
    /// Name of the pod.
    #[schemars(length(max = 253))]
    pub pod_name: String,
    /// CamelCase reason why the pod is unhealthy.
    #[schemars(length(max = 1024))]
    pub reason: String,
    /// Time at which the pod became unhealthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "date_time_schema")]
    pub since_time: Option<Time>,
}

constructors! {
    UnhealthyPod(pod_name: impl Into<String>, reason: impl Into<String>) { since_time }
}
