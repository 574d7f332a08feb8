//! Finds the namespaces that a cluster needs in order to start. A member pod starts only with keys,
//! so whatever the key servers depend on must not be a member.

use crds::v1alpha1::GetVpnGroup;
use kube::ResourceExt;

use super::webhooks::Webhooks;
use crate::workload::Identity;

/// Returns whether a namespace belongs to Kubernetes or to its distribution.
pub fn is_platform_namespace(name: &str) -> bool {
    name.starts_with("kube-") || name.starts_with("openshift")
}

/// A namespace that `protect --all` or the chart's `protect` values would protect.
pub struct Candidate<'a> {
    pub name: &'a str,
    pub operator_namespace: &'a str,
    /// The objects in the namespace.
    pub pods: Vec<&'a Identity>,
    pub groups: Vec<&'a GetVpnGroup>,
    /// Whether another GroupMember selects pods there.
    pub has_own_member: bool,
}

impl Candidate<'_> {
    /// Returns why the namespace must be left alone, as the end of "the namespace, which ...".
    pub fn find_reason_to_skip(&self, webhooks: &Webhooks) -> Option<String> {
        let mut groups = self.groups.iter();
        let mut pods = self.pods.iter();
        if self.name == self.operator_namespace || is_platform_namespace(self.name) {
            Some("is a system namespace".to_owned())
        } else if let Some(group) = groups.find(|group| group.spec.external_key_servers.is_none()) {
            Some(format!("has the key servers of group `{}`", group.name_any()))
        } else if let Some((driver, pod)) = pods.find_map(|pod| Some((pod.driver?, pod))) {
            Some(format!("has {driver}, in pod `{}`", pod.name))
        } else if let Some(webhook) = webhooks.find_served(self.name) {
            Some(format!("serves the admission webhook `{webhook}`"))
        } else {
            self.has_own_member.then(|| "has its own GroupMember".to_owned())
        }
    }
}
