//! Resolves Kubernetes NetworkPolicies into rules that a member enforces.

use std::collections::BTreeMap;
use std::sync::Arc;

use crds::member_config::network_policies::NetworkPolicies;
use crds::v1alpha1::IpBlockMatching;

use super::NotReady;
use crate::cluster::groups::default_ip_blocks;
use crate::cluster::index::{Selection, View};
use crate::objects::labels::Labels;
use crate::pods::network_policies::{
    IpBlocks, PeerSelector, PodPolicies, PoliciesTooLarge, has_ip_block, to_address_rules,
};
use crate::resources::group_sharing::GroupKey;
use crate::workload::Identity;

/// Builds the rules for `pod`, which is in `groups`. They do not depend on other pods.
pub(in crate::cluster) fn build_policies(
    view: &View<'_>,
    pod: &Identity,
    groups: &[GroupKey<'_>],
    has_hosts: impl FnOnce() -> bool,
) -> Result<Result<PodPolicies, PoliciesTooLarge>, NotReady> {
    if view.options().watch_namespaces.is_empty() && view.namespace_labels(&pod.namespace).is_none()
    {
        return Err(NotReady::new(
            "cannot evaluate NetworkPolicies: the operator has not loaded the labels of the pod's namespace yet; the member will retry",
        ));
    }
    let policies = view.network_policies(&pod.namespace);
    let mut excludes_pods = false;
    if policies.iter().any(|policy| has_ip_block(policy)) {
        for group in groups.iter().filter_map(|key| view.group(*key)) {
            let matching = group.spec.ip_blocks.or_else(|| default_ip_blocks(view, group));
            excludes_pods |= IpBlockMatching::ExceptPods == matching.ok_or_else(|| {
                NotReady::new("cannot evaluate NetworkPolicies: the operator has not identified the network plugin yet; the member will retry")
            })?;
        }
    }
    let ip_blocks = match excludes_pods.then(has_hosts) {
        None => IpBlocks::AllAddresses,
        Some(true) => IpBlocks::ExceptMembers,
        Some(false) => IpBlocks::Nothing,
    };
    Ok(PodPolicies::new(pod, policies, ip_blocks))
}

/// Puts the present addresses of the peers in `groups` into the rules.
pub(in crate::cluster) fn resolve_addresses(
    view: &View<'_>,
    policies: PodPolicies,
    groups: &[GroupKey<'_>],
) -> Result<NetworkPolicies, PoliciesTooLarge> {
    let resolve = |selector: &PeerSelector| {
        let key = (selector.id, groups.iter().map(GroupKey::to_string).collect());
        view.cached_address_rules(key, |view| {
            let mut peers = Vec::new();
            for (name, labels) in list_namespaces(view, groups) {
                if selector.selects_namespace(name, &labels) {
                    let members = list_members(view, name);
                    peers.extend(
                        members.flat_map(|pod| selector.list(pod, &pod.addresses, &labels)),
                    );
                }
            }
            to_address_rules(peers)
        })
    };
    policies.with_addresses(resolve, || {
        let members =
            list_namespaces(view, groups).into_keys().flat_map(|name| list_members(view, name));
        members.flat_map(|pod| &pod.addresses).copied().collect()
    })
}

fn list_namespaces<'a>(view: &View<'a>, groups: &[GroupKey<'a>]) -> BTreeMap<&'a str, Arc<Labels>> {
    let mut namespaces = BTreeMap::new();
    for key in groups {
        namespaces.insert(key.namespace, view.known_labels(key.namespace));
        for (name, labels) in view.referring_namespaces(*key) {
            namespaces.extend(labels.map(|labels| (name, Arc::clone(labels))));
        }
    }
    namespaces
}

fn list_members<'a>(
    view: &View<'a>,
    namespace: &str,
) -> impl Iterator<Item = &'a Identity> + use<'a> {
    let pods = view.identities(Selection::Namespace(namespace)).into_iter();
    pods.filter(|pod| pod.is_member_pod() && !pod.is_finished)
}
