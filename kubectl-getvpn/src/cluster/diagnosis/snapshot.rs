//! The input of a diagnosis.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use super::finding::Finding;
use super::resource::Resource;

/// The state collected from one namespace.
///
/// Key server rows and member reports are stored as JSON, because `sysdump` writes them unchanged.
/// They are parsed before they are checked, and a parse failure is a finding.
#[derive(Debug, Default)]
pub struct Snapshot {
    /// GetVpnGroups, SecurityAssociations and GroupMembers.
    pub resources: Vec<Resource>,
    /// Key server pods and member pods.
    pub pods: Vec<Pod>,
    /// Pods that are neither key servers nor members.
    pub other_pods: Vec<ObjectMeta>,
    /// Labels of the pods that workloads create when they are scaled up or scheduled.
    pub template_labels: Vec<BTreeMap<String, String>>,
    /// Key server StatefulSets whose pods the API server rejects, each with the error.
    pub create_failures: Vec<(String, String)>,
    /// Whether the namespace has the label `getvpn.dev/injection=protect`.
    pub has_protect_label: bool,
    /// The reason why no operator manages the namespace, if none does.
    pub operator_finding: Option<Finding>,
    /// Rows from [`crate::cluster::resources::key_server_rows`].
    pub key_servers: Vec<Value>,
    /// Pod names, each with its member's [`crds::member_report::Report`].
    pub members: Vec<(String, Value)>,
    /// Pods whose running member could not be queried, each with the error.
    pub unreachable_members: Vec<(String, String)>,
}
