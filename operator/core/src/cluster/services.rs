//! Finds the Services that members translate.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;

use super::index::{Selection, ValidatedNamespace, View};
use crate::pods::node_context::pod_location_for_node;
use crate::pods::services::{
    ALL_NETWORKS, DnatCandidateService, find_services_for_dnat, find_stale_endpoints, rule_networks,
};

/// Returns the Services in `namespace` whose IPs a member may have to translate to pod IPs (DNAT)
/// before encrypting.
pub(super) fn list_dnat_candidates(
    view: &View<'_>,
    namespace: &str,
) -> Arc<[DnatCandidateService]> {
    view.cached_dnat_candidates(namespace, |view| {
        let settings = view.settings(namespace);
        let mut pods = view.identities(Selection::Namespace(namespace));
        pods.retain(|pod| pod.is_member_pod());
        find_services_for_dnat(
            &view.services(namespace),
            &view.endpoint_slices(namespace),
            &pods,
            &settings.resources().members.iter().map(AsRef::as_ref).collect::<Vec<_>>(),
            &networks_matched_by_rules(settings),
        )
    })
}

/// Returns every network that the namespace's encryption rules can match.
pub(super) fn networks_matched_by_rules(validated: &ValidatedNamespace) -> Vec<IpNet> {
    let mut networks = rule_networks(validated.catalog().associations());
    let mut groups = validated.resources().groups.iter();
    if groups.any(|group| group.spec.external_key_servers.is_some()) {
        // Assume that any network may be encrypted. The group uses external key servers, whose
        // policy the operator does not know.
        networks.extend(ALL_NETWORKS);
    }
    networks
}

/// Returns the addresses that the Services in `namespace` list, although no pod or node has them.
pub(super) fn list_stale_endpoints(view: &View<'_>, namespace: &str) -> BTreeSet<IpAddr> {
    let pods = view.pods(Selection::Namespace(namespace)).into_iter();
    let holders = pods.filter(|pod| pod.pod.is_some() || pod.holds_addresses());
    let in_use = holders.flat_map(|pod| pod.addresses.iter().copied());
    let mut stale = find_stale_endpoints(view.endpoint_slices(namespace), &in_use.collect());
    // Reading the nodes makes the caller's result depend on all of them.
    if !stale.is_empty() {
        for address in view.nodes().flat_map(|node| pod_location_for_node(node).node_addresses) {
            stale.remove(&address);
        }
    }
    stale
}
