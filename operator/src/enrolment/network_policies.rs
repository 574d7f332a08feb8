//! NetworkPolicies for members that enforce them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::member_config::network_policies::NetworkPolicies;
use crds::v1alpha1::{GroupMember, NetworkPolicyMode};
use operator_core::group_member::pods::{addresses, has_ended};
use operator_core::labels;
use operator_core::network_policies::{PolicyPod, allowed, depends_on};

use super::Refused;
use super::caller::Caller;
use super::changes::{Listeners, Scope};
use crate::cluster_cache::Stores;
use crate::sharing::namespace_labels;

/// Computes the traffic that NetworkPolicies allow for the calling pod.
///
/// Returns `None` if none of its GroupMembers enables enforcement, or if its member is too old to
/// support it. `namespaces` returns all namespaces that participate in the pod's groups, including
/// its own.
pub(super) fn of<'a>(
    stores: &Stores,
    caller: &Caller,
    members: &[&GroupMember],
    namespaces: impl FnOnce() -> &'a BTreeSet<String>,
    listeners: &mut Listeners,
) -> Result<Option<NetworkPolicies>, Refused> {
    let mut members = members.iter();
    let enforced = members.any(|it| it.spec.network_policies == NetworkPolicyMode::Enforce);
    if !enforced || !caller.enforces_network_policies {
        return Ok(None);
    }
    let namespace = caller.key.namespace.as_str();
    let all = stores.namespaces.as_ref();
    if all.is_some_and(|all| all.get_global(namespace).is_none()) {
        return Err(Refused::not_ready(
            "the labels of the namespace have not been synced yet; the member will retry",
        ));
    }
    let policies = stores.network_policies.within(namespace);
    if policies.is_empty() {
        return Ok(Some(NetworkPolicies::default()));
    }
    let namespaces: BTreeMap<&str, _> = namespaces()
        .iter()
        .map(|name| (name.as_str(), namespace_labels(stores, name)))
        .filter(|(name, labels)| {
            policies
                .iter()
                .any(|it| depends_on(&caller.pod, it, name, labels))
        })
        .collect();
    let mut all_pods = Vec::new();
    for &name in namespaces.keys() {
        listeners.add(Scope::Namespace(name.to_owned()));
        all_pods.extend(stores.pods.within(name));
    }
    let pods: Vec<(_, _, Vec<IpAddr>)> = all_pods
        .iter()
        .filter_map(|pod| Some((pod, namespaces.get(pod.metadata.namespace.as_deref()?)?)))
        .filter(|(pod, _)| labels::role(&pod.metadata) == Some(labels::MEMBER) && !has_ended(pod))
        .map(|(pod, namespace)| (pod, namespace, addresses(pod)))
        .collect();
    let members: Vec<PolicyPod<'_>> = pods
        .iter()
        .map(|(pod, namespace, addresses)| PolicyPod {
            pod,
            addresses,
            namespace,
        })
        .collect();
    let own = PolicyPod {
        pod: &caller.pod,
        addresses: &addresses(&caller.pod),
        namespace: &namespace_labels(stores, namespace),
    };
    let policies = policies.iter().map(AsRef::as_ref);
    Ok(Some(allowed(own, policies, &members)))
}
