//! The cluster objects that `preflight` examines.

use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{ConfigMap, LimitRange, Namespace, Node, ResourceQuota};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::ResourceExt;

/// Names of the ConfigMaps in which network plugins and kube-proxy keep their settings.
pub const NETWORK_CONFIG_MAPS: [&str; 4] =
    ["calico-config", "cilium-config", "kube-proxy", "kube-proxy-config"];

const NODE_AGENT: &str = "getvpn-node-agent";

#[derive(Debug, Default)]
pub struct ClusterState {
    /// Version of the API server, such as `v1.34.1+k3s1`.
    pub version: String,
    pub nodes: Vec<Node>,
    pub daemon_sets: Vec<DaemonSet>,
    pub config_maps: Vec<ConfigMap>,
    pub webhooks: Vec<MutatingWebhookConfiguration>,
    pub storage_classes: Vec<StorageClass>,
    /// The namespaces that the user wants to encrypt.
    pub namespaces: Vec<Namespace>,
    pub quotas: Vec<ResourceQuota>,
    pub limit_ranges: Vec<LimitRange>,
    /// The network plugin's policies that may select pods, by namespace.
    pub plugin_policies: Vec<(String, String)>,
    /// The default Pod Security level, which applies to namespaces without a Pod Security label.
    pub default_pod_security: Option<&'static str>,
    /// Plural names of the resource types that the user lacks permission to list.
    pub forbidden: Vec<String>,
}

impl ClusterState {
    /// Removes the DaemonSets and ConfigMaps that a tenant may have named like a network plugin's.
    /// Only a privileged namespace can run pods on the host network.
    pub fn remove_untrusted_objects(&mut self, operator_namespace: &str) {
        let is_privileged = |set: &&DaemonSet| {
            let pod = set.spec.as_ref().and_then(|it| it.template.spec.as_ref());
            pod.is_some_and(|it| it.host_network == Some(true))
                && set.status.as_ref().is_some_and(|it| it.current_number_scheduled > 0)
        };
        let privileged = self.daemon_sets.iter().filter(is_privileged);
        let mut trusted: Vec<_> = privileged.map(ResourceExt::namespace).collect();
        trusted.extend(["kube-system", operator_namespace].map(|it| Some(it.to_owned())));
        self.daemon_sets.retain(|it| {
            if it.name_any().contains(NODE_AGENT) {
                it.metadata.namespace.as_deref() == Some(operator_namespace)
            } else {
                trusted.contains(&it.metadata.namespace)
            }
        });
        self.config_maps.retain(|it| trusted.contains(&it.metadata.namespace));
    }

    pub(super) fn has_list_permission(&self, resource: &str) -> bool {
        self.forbidden.iter().all(|name| name != resource)
    }

    /// Finds a DaemonSet whose name contains `part`. Kubernetes distributions add prefixes and
    /// suffixes, so an exact match would fail.
    pub(super) fn find_daemon_set(&self, part: &str) -> Option<&DaemonSet> {
        let matching = self.daemon_sets.iter().filter(|it| it.name_any().contains(part));
        matching.min_by_key(|it| it.name_any().len())
    }

    pub(super) fn node_agent(&self) -> Option<&DaemonSet> {
        self.find_daemon_set(NODE_AGENT)
    }

    pub(super) fn config_map_value(&self, config_map: &str, key: &str) -> Option<&str> {
        let found = self.config_maps.iter().find(|it| it.name_any() == config_map)?;
        Some(found.data.as_ref()?.get(key)?)
    }

    /// Returns whether any node has a label or an annotation with this key.
    pub(super) fn has_node_label_or_annotation(&self, key: &str) -> bool {
        self.nodes
            .iter()
            .any(|node| node.labels().contains_key(key) || node.annotations().contains_key(key))
    }

    /// Returns the Helm chart's `platform` value for this cluster.
    pub(super) fn platform(&self) -> Option<&'static str> {
        let by_version = ["gke", "k3s"].into_iter().find(|name| self.version.contains(name));
        by_version
            .or(self.has_node_label_or_annotation("node.openshift.io/os_id").then_some("openshift"))
    }
}
