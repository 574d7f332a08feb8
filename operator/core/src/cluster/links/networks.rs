//! Finds the nodes and members that lie outside their site's networks. The other site's members
//! take them for outsiders, and send them plaintext.

use std::net::IpAddr;

use crds::v1alpha1::{GetVpnGroup, LinkStatus};
use ipnet::IpNet;

use super::Finding;
use crate::cluster::groups;
use crate::cluster::index::View;
use crate::link::site_state::{MAX_NETWORKS, SiteState};
use crate::link::{self, REASON_MEMBERS_UNFIT, covers, has_family};
use crate::objects::list_utils::join;
use crate::pods::node_context::pod_networks;
use crate::resources::group_sharing::GroupKey;

/// Returns the link's `missingNetworks`, with those of the linked IP versions first.
pub(super) fn list_missing(view: &View<'_>, group: &GetVpnGroup, link: &LinkStatus) -> Vec<IpNet> {
    let scope = link::scope(link);
    let mut pods = groups::list_pods(view, GroupKey::from_group(group));
    pods.retain(|pod| !pod.is_finished && !view.is_released(&pod.namespace));
    let addresses = pods.iter().flat_map(|pod| &pod.addresses);
    let mut networks: Vec<_> = addresses.copied().map(IpNet::from).collect();
    // Calico and Cilium can have pools of their own, and then ignore the nodes' ranges.
    let is_in_node_range = |name: &String, address: &IpAddr| {
        view.node(name).into_iter().flat_map(pod_networks).any(|range| range.contains(address))
    };
    let uses_node_ranges = !networks.is_empty()
        && pods.iter().all(|pod| {
            let node = pod.node.as_ref();
            node.is_none_or(|name| pod.addresses.iter().all(|own| is_in_node_range(name, own)))
        });
    if uses_node_ranges {
        networks.extend(view.nodes().flat_map(pod_networks));
    }
    networks.retain(|network| !covers(&scope.local, network));
    let mut missing = IpNet::aggregate(&networks);
    missing.sort_by_key(|network| !has_family(&scope.remote, network));
    missing.truncate(MAX_NETWORKS);
    missing
}

/// Describes what either site lacks, in the IP versions that the other site declares.
pub(super) fn describe_missing(
    link: &LinkStatus,
    own: &[IpNet],
    remote: Option<&SiteState>,
) -> Option<Finding> {
    let scope = link::scope(link);
    let theirs = remote.map_or(&[][..], |state| &state.missing_networks);
    let sites = [(&link.site.name, own, &scope.remote), (&link.link.name, theirs, &scope.local)];
    sites.into_iter().find_map(|(site, missing, linked)| {
        let missing: Vec<_> = missing.iter().filter(|network| has_family(linked, network)).collect();
        let message = format!(
            "`site.networks` of `{site}` lacks {}, where it has nodes or members. The link does not protect them; `kubectl getvpn link add` names the networks to add with --pod-networks",
            join(&missing, ", ")
        );
        (!missing.is_empty()).then_some((REASON_MEMBERS_UNFIT, message))
    })
}

/// Warns if both sites have members of an IP version that neither declares.
pub(super) fn describe_unlinked_family(
    link: &LinkStatus,
    own: &[IpNet],
    remote: Option<&SiteState>,
) -> Option<String> {
    let theirs = &remote?.missing_networks;
    let linked = link::scope(link).remote;
    let network =
        own.iter().find(|network| has_family(theirs, network) && !has_family(&linked, network))?;
    let family = if network.addr().is_ipv4() { "IPv4" } else { "IPv6" };
    Some(format!(
        "the members of both sites have {family} addresses, which the link does not protect; add their networks with `link add --pod-networks`"
    ))
}
