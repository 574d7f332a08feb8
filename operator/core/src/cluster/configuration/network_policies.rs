//! Resolves Kubernetes NetworkPolicies into rules that a member enforces.

use std::collections::BTreeMap;
use std::sync::Arc;

use crds::member_config::network_policies::NetworkPolicies;
use crds::v1alpha1::IpBlockMatching;

use super::NotReady;
use crate::cluster::groups::default_ip_blocks;
use crate::cluster::index::{Selection, View};
use crate::pods::network_policies::{
    IpBlocks, NetworkPolicyPodInfo, PoliciesTooLarge, compute_allowed_traffic,
    depends_on_namespace, has_ip_block,
};
use crate::resources::group_sharing::GroupKey;
use crate::workload::Identity;

/// Computes the traffic that NetworkPolicies allow for `pod`, which is in `groups`.
pub(in crate::cluster) fn resolve_policies(
    view: &View<'_>,
    pod: &Identity,
    groups: &[GroupKey<'_>],
    has_hosts: impl FnOnce() -> bool,
) -> Result<Result<NetworkPolicies, PoliciesTooLarge>, NotReady> {
    if view.options().watch_namespaces.is_empty() && view.namespace_labels(&pod.namespace).is_none()
    {
        return Err(NotReady::new(
            "cannot evaluate NetworkPolicies: the operator has not loaded the labels of the pod's namespace yet; the member will retry",
        ));
    }
    let policies = view.network_policies(&pod.namespace);
    if policies.is_empty() {
        return Ok(Ok(NetworkPolicies::default()));
    }
    let mut excludes_pods = false;
    if policies.iter().any(|policy| has_ip_block(policy)) {
        for group in groups.iter().filter_map(|key| view.group(*key)) {
            let matching = (group.spec.ip_blocks).or_else(|| default_ip_blocks(view, group));
            excludes_pods |= IpBlockMatching::ExceptPods == matching.ok_or_else(|| {
                NotReady::new("cannot evaluate NetworkPolicies: the operator has not identified the network plugin yet; the member will retry")
            })?;
        }
    }
    let needs_all_pods = excludes_pods && has_hosts();

    let own_labels = view.known_labels(&pod.namespace);
    let mut namespaces = BTreeMap::from([(pod.namespace.as_str(), Arc::clone(&own_labels))]);
    for key in groups {
        namespaces.insert(key.namespace, view.known_labels(key.namespace));
        for (name, labels) in view.referring_namespaces(*key) {
            namespaces.extend(labels.map(|labels| (name, Arc::clone(labels))));
        }
    }
    namespaces.retain(|name, labels| {
        needs_all_pods
            || policies.iter().any(|policy| depends_on_namespace(pod, policy, name, labels))
    });
    let mut members = Vec::new();
    for (name, namespace) in &namespaces {
        let pods = view.identities(Selection::Namespace(name)).into_iter();
        let running = pods.filter(|pod| pod.is_member_pod() && !pod.is_finished);
        members.extend(running.map(|pod| NetworkPolicyPodInfo { pod, namespace }));
    }
    let addresses = members.iter().flat_map(|member| &member.pod.addresses);
    let addresses = Vec::from_iter(addresses.copied().filter(|_| needs_all_pods));
    let ip_blocks = match (excludes_pods, needs_all_pods) {
        (false, _) => IpBlocks::AllAddresses,
        (true, true) => IpBlocks::ExceptMembers(&addresses),
        (true, false) => IpBlocks::Nothing,
    };
    let local = NetworkPolicyPodInfo { pod, namespace: &own_labels };
    Ok(compute_allowed_traffic(local, policies, &members, ip_blocks))
}
