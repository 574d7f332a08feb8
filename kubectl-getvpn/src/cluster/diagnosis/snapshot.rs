//! The cluster state that the `diagnose` command examines.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use super::finding::Finding;
use super::resource::Resource;

/// The state collected from one namespace.
///
/// Key server statuses and member reports are kept as raw JSON, because the support bundle includes
/// them unchanged. The checks parse this JSON and report any parse error.
#[derive(Debug, Default)]
pub struct NamespaceSnapshot {
    /// GetVpnGroups, SecurityAssociations and GroupMembers.
    pub resources: Vec<Resource>,
    /// Key server pods and member pods.
    pub pods: Vec<Pod>,
    /// Pods that are neither key servers nor members.
    pub other_pods: Vec<ObjectMeta>,
    /// Pod template labels of the namespace's Deployments, StatefulSets and CronJobs.
    pub template_labels: Vec<BTreeMap<String, String>>,
    /// Failures to create key server pods, as pairs of StatefulSet name and API server error.
    pub create_failures: Vec<(String, String)>,
    /// The volumes that pending key server pods wait for.
    pub pending_volumes: Vec<PendingVolume>,
    /// Names of the nodes of `pods` that are not ready.
    pub unready_nodes: BTreeSet<String>,
    /// Whether the namespace has the label `getvpn.dev/injection=protect`.
    pub has_protect_label: bool,
    /// The problem to report if no operator manages the namespace.
    pub operator_finding: Option<Finding>,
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
