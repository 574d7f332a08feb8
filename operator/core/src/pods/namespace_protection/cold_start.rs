//! Finds the namespaces that a cluster needs in order to start. A member pod starts only with keys,
//! so whatever the key servers depend on must not be a member.

use std::collections::BTreeMap;

use crds::v1alpha1::GetVpnGroup;
use k8s_openapi::api::admissionregistration::v1::{
    MutatingWebhookConfiguration, ValidatingWebhookConfiguration,
};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use crate::resources::group_member::pods::all_containers;

/// The objects of a whole cluster.
#[derive(Default)]
pub struct Infrastructure {
    pub pods: Vec<Pod>,
    pub groups: Vec<GetVpnGroup>,
    pub mutating: Vec<MutatingWebhookConfiguration>,
    pub validating: Vec<ValidatingWebhookConfiguration>,
}

impl Infrastructure {
    /// Returns each such namespace with one reason.
    pub fn list_namespaces(&self) -> BTreeMap<String, String> {
        let groups = self.groups.iter();
        let groups = groups.filter(|group| group.spec.external_key_servers.is_none());
        let key_servers = groups.filter_map(|group| {
            let reason = format!("has the key servers of group `{}`", group.name_any());
            Some((group.namespace()?, reason))
        });
        let pods = self.pods.iter().filter_map(|pod| {
            let reason = format!("has {}, in pod `{}`", classify(pod)?, pod.name_any());
            Some((pod.namespace()?, reason))
        });
        let mutating = self
            .mutating
            .iter()
            .flat_map(|list| &list.webhooks)
            .flatten()
            .map(|webhook| (&webhook.name, &webhook.client_config));
        let validating = self
            .validating
            .iter()
            .flat_map(|list| &list.webhooks)
            .flatten()
            .map(|webhook| (&webhook.name, &webhook.client_config));
        let webhooks = mutating.chain(validating).filter_map(|(name, client)| {
            let reason = format!("serves the admission webhook `{name}`");
            Some((client.service.as_ref()?.namespace.clone(), reason))
        });
        let mut namespaces = BTreeMap::new();
        for (namespace, reason) in key_servers.chain(pods).chain(webhooks) {
            namespaces.entry(namespace).or_insert(reason);
        }
        namespaces
    }
}

/// Drivers and plugins install themselves in fixed directories of the node. Their controllers
/// mount nothing, but run images with conventional names.
fn classify(pod: &Pod) -> Option<&'static str> {
    let volumes = pod.spec.iter().flat_map(|spec| &spec.volumes).flatten();
    let paths = volumes.filter_map(|volume| Some(volume.host_path.as_ref()?.path.as_str()));
    let directories: Vec<_> = paths.flat_map(|path| path.split('/')).collect();
    let images = all_containers(pod).filter_map(|container| container.image.as_deref());
    let words: Vec<_> = images.flat_map(|image| image.split(['/', '-', ':', '@'])).collect();
    let has_any = |found: &[&str], names: &[&str]| found.iter().any(|word| names.contains(word));
    if has_any(&directories, &["plugins_registry"]) || has_any(&words, &["csi", "provisioner"]) {
        Some("a storage driver")
    } else if has_any(&directories, &["cni", "net.d"]) || has_any(&words, &["cni", "tigera"]) {
        Some("a network plugin")
    } else {
        None
    }
}
