//! Finds the Services that members translate.

use std::sync::Arc;

use ipnet::IpNet;

use super::index::{Selection, ValidatedNamespace, View};
use crate::pods::services::{
    ALL_NETWORKS, DnatCandidateService, find_services_for_dnat, rule_networks,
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
