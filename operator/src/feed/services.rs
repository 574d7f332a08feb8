//! Reads the Services that members translate from the watch caches.

use crds::v1alpha1::GroupMember;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::ResourceExt;
use operator_core::pods::services::{
    ALL_NETWORKS, DnatCandidateService, MemberPod, find_services_for_dnat, rule_networks,
};
use operator_core::resources::group_member::pods::{pod_ip_addresses, runs_member};

use crate::cache::validation_cache::ValidatedNamespace;
use crate::context::Context;

/// Returns the Services in `namespace` whose IPs a member may have to translate to pod IPs (DNAT)
/// before encrypting.
pub(crate) fn list_dnat_service_candidates(
    context: &Context,
    namespace: &str,
) -> Vec<DnatCandidateService> {
    let cache = &context.cache;
    let validated = context.validations.for_namespace(cache, namespace);
    let all = validated.borrow_owner();
    let services = cache.services.in_namespace(namespace);
    let slices = cache.endpoint_slices.in_namespace(namespace);
    let services: Vec<&Service> = services.iter().map(AsRef::as_ref).collect();
    let slices: Vec<&EndpointSlice> = slices.iter().map(AsRef::as_ref).collect();
    let pods = cache.pods.in_namespace(namespace);
    let in_group: Vec<MemberPod<'_>> = pods
        .iter()
        .filter(|pod| runs_member(pod))
        .map(|pod| MemberPod {
            labels: pod.labels(),
            addresses: pod_ip_addresses(pod),
        })
        .collect();
    let members: Vec<&GroupMember> = all.members.iter().map(AsRef::as_ref).collect();
    find_services_for_dnat(
        &services,
        &slices,
        &in_group,
        &members,
        &networks_matched_by_rules(&validated),
    )
}

/// Returns every network that the namespace's encryption rules can match.
pub(crate) fn networks_matched_by_rules(validated: &ValidatedNamespace) -> Vec<IpNet> {
    let mut networks = rule_networks(validated.borrow_dependent().catalog.associations());
    let mut groups = validated.borrow_owner().groups.iter();
    if groups.any(|group| group.spec.external_key_servers.is_some()) {
        // Assume that any network may be encrypted. The group uses external key servers, whose
        // policy the operator does not know.
        networks.extend(ALL_NETWORKS);
    }
    networks
}
