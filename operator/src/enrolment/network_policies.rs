//! Resolves Kubernetes NetworkPolicies into rules that a sidecar or node agent enforces.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::member_config::network_policies::NetworkPolicies;
use crds::v1alpha1::{GroupMember, NetworkPolicyMode};
use operator_core::pods::network_policies::{
    IpBlocks, NetworkPolicyPodInfo, compute_allowed_traffic, depends_on_namespace, has_ip_block,
};
use operator_core::resources::group_member::pods::{is_finished, pod_ip_addresses, runs_member};

use super::caller::AuthenticatedPod;
use super::change_notifier::{ChangeScope, ChangeSubscription};
use super::{EnrolmentError, EnrolmentState};
use crate::cache::sharing::namespace_labels;

/// Computes the traffic that NetworkPolicies allow for the calling pod.
///
/// Returns `None` unless one of the pod's GroupMembers enables NetworkPolicy enforcement. Also
/// returns `None` if the pod's getvpn version lacks this feature.
///
/// The `namespaces` callback returns the pod's namespace and every namespace that participates in
/// the pod's groups.
pub(super) fn resolve_policies_for_pod<'a>(
    enrolment: &EnrolmentState,
    caller: &AuthenticatedPod,
    members: &[&GroupMember],
    has_hosts: bool,
    namespaces: impl FnOnce() -> &'a BTreeSet<String>,
    subscription: &mut ChangeSubscription,
) -> Result<Option<NetworkPolicies>, EnrolmentError> {
    let (cache, mut members) = (&enrolment.context.cache, members.iter());
    let enforced = members.any(|it| it.spec.network_policies == NetworkPolicyMode::Enforce);
    if !enforced || !caller.enforces_network_policies {
        return Ok(None);
    }
    let namespace = caller.key.namespace.as_str();
    let namespace_store = cache.namespaces.as_ref();
    if namespace_store
        .is_some_and(|namespace_store| namespace_store.get_cluster_scoped(namespace).is_none())
    {
        return Err(EnrolmentError::service_unavailable(
            "cannot evaluate NetworkPolicies: the operator has not loaded the labels of the pod's namespace yet; the member will retry",
        ));
    }
    let policies = cache.network_policies.in_namespace(namespace);
    if policies.is_empty() {
        return Ok(Some(NetworkPolicies::default()));
    }
    let excludes_pods = policies.iter().any(|it| has_ip_block(it))
        && cache.plugin_policies.latest().map(|it| it.has_cilium).ok_or_else(|| {
            EnrolmentError::service_unavailable(
                "cannot evaluate NetworkPolicies: the operator has not identified the network plugin yet; the member will retry",
            )
        })?;
    let needs_all_pods = excludes_pods && has_hosts;
    let namespaces: BTreeMap<&str, _> = namespaces()
        .iter()
        .map(|name| (name.as_str(), namespace_labels(cache, name)))
        .filter(|(name, labels)| {
            needs_all_pods
                || policies
                    .iter()
                    .any(|it| depends_on_namespace(&caller.pod, it, name, labels))
        })
        .collect();
    let mut all_pods = Vec::new();
    for &name in namespaces.keys() {
        subscription.subscribe(ChangeScope::Namespace(name.to_owned()));
        all_pods.extend(cache.pods.in_namespace(name));
    }
    let pods: Vec<(_, _, Vec<IpAddr>)> = all_pods
        .iter()
        .filter_map(|pod| Some((pod, namespaces.get(pod.metadata.namespace.as_deref()?)?)))
        .filter(|(pod, _)| runs_member(pod) && !is_finished(pod))
        .map(|(pod, namespace)| (pod, namespace, pod_ip_addresses(pod)))
        .collect();
    let members: Vec<NetworkPolicyPodInfo<'_>> = pods
        .iter()
        .map(|(pod, namespace, addresses)| NetworkPolicyPodInfo {
            pod,
            addresses,
            namespace,
        })
        .collect();
    let caller_pod = NetworkPolicyPodInfo {
        pod: &caller.pod,
        addresses: &pod_ip_addresses(&caller.pod),
        namespace: &namespace_labels(cache, namespace),
    };
    let policies = policies.iter().map(AsRef::as_ref);
    let addresses = members.iter().flat_map(|it| it.addresses).copied();
    let addresses = Vec::from_iter(addresses.filter(|_| needs_all_pods));
    let ip_blocks = match (excludes_pods, has_hosts) {
        (false, _) => IpBlocks::AllAddresses,
        (true, true) => IpBlocks::ExceptMembers(&addresses),
        (true, false) => IpBlocks::Nothing,
    };
    let allowed = compute_allowed_traffic(caller_pod, policies, &members, ip_blocks);
    Ok(Some(allowed.unwrap_or_else(|error| {
        let events = &enrolment.context.events;
        (enrolment.pod_events).report_large_policies(events, caller, error.to_string());
        NetworkPolicies {
            ingress: Some(Vec::new()),
            egress: Some(Vec::new()),
        }
    })))
}
