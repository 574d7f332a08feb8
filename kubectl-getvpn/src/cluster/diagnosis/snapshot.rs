//! The cluster state that the `diagnose` command examines.

use std::collections::{BTreeMap, BTreeSet};

use crds::v1alpha1::Problem;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use super::resource::Resource;

/// The state collected from one namespace.
///
/// Key server statuses and member reports are kept as raw JSON, because the support bundle includes
/// them unchanged. The checks parse this JSON and report any parse error.
#[derive(Debug, Default)]
pub struct NamespaceSnapshot {
    pub name: String,
    /// Whether the user has asked about this namespace, and not about all or a related one.
    pub is_requested: bool,
    /// When the state was read, in Unix seconds.
    pub now: i64,
    /// GetVpnGroups, SecurityAssociations and GroupMembers.
    pub resources: Vec<Resource>,
    /// Key server pods and member pods.
    pub pods: Vec<Pod>,
    /// Pods that are neither key servers nor members.
    pub other_pods: Vec<ObjectMeta>,
    /// Pod template labels of the namespace's Deployments, StatefulSets and CronJobs.
    pub template_labels: Vec<BTreeMap<String, String>>,
    /// The node agents, in the operator's namespace.
    pub agents: Vec<Pod>,
    pub create_failures: Vec<CreateFailure>,
    /// The volumes that pending key server pods wait for.
    pub pending_volumes: Vec<PendingVolume>,
    /// Names of the nodes of `pods` that are not ready.
    pub unready_nodes: BTreeSet<String>,
    /// The value of the namespace's label `getvpn.dev/injection`.
    pub injection_label: Option<String>,
    /// The problem to report if no operator manages the namespace.
    pub operator_finding: Option<Problem>,
    /// The status of each key server, as JSON. See
    /// [`crate::cluster::resources::fetch_key_server_rows`].
    pub key_servers: Vec<Value>,
    /// Pairs of pod name and member status. The status is a [`crds::member_report::Report`] as
    /// JSON.
    pub members: Vec<(String, Value)>,
    /// A second status of the members that have dropped packets, by pod name. It is a few seconds
    /// more recent than the one in `members`.
    pub later_reports: BTreeMap<String, Value>,
    /// Running members that could not be queried, as pairs of pod name and error.
    pub unreachable_members: Vec<(String, String)>,
}

/// A key server's PersistentVolumeClaim that is not bound.
#[derive(Debug)]
pub struct PendingVolume {
    pub claim: String,
    /// Name of the key server's pod.
    pub pod: String,
    /// The message of the claim's latest Event.
    pub cause: Option<String>,
}

/// A workload whose pods the API server refuses, with its error.
#[derive(Debug)]
pub enum CreateFailure {
    KeyServers { set: String, error: String },
    Agents { error: String },
}
