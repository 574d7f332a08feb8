//! Determines which Services the group's rules cover, whether or not their endpoints are members.

use std::borrow::Borrow;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crds::v1alpha1::{Action, GroupMember, SecurityAssociation};
use ipnet::IpNet;

use crate::flow::prefix;
use crate::lists::distinct;
use crate::member::Surroundings;
use crate::sharing::GroupKey;

/// Every address of both IP versions.
pub const ALL_NETWORKS: [IpNet; 2] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0),
];

/// Returns the networks of all rules, both Permit and Deny. Once a packet is translated to an
/// endpoint's address, the full rule list decides its treatment.
pub fn ruled_networks(associations: &[impl Borrow<SecurityAssociation>]) -> Vec<IpNet> {
    let networks = associations
        .iter()
        .flat_map(|association| &association.borrow().spec.rules)
        .flat_map(|rule| [&rule.source, &rule.destination]);
    distinct(networks.filter_map(|network| prefix(network).ok()))
}

/// Returns whether `networks` cover an address or endpoint of a Service. A Service without
/// endpoints counts as covered, because it may gain covered endpoints that the node learns of
/// before the members do.
pub(super) fn concern(networks: &[IpNet], addresses: &[IpAddr], endpoints: &[IpAddr]) -> bool {
    let ruled = |address: &IpAddr| networks.iter().any(|network| network.contains(address));
    !networks.is_empty() && (endpoints.is_empty() || addresses.iter().chain(endpoints).any(ruled))
}

/// Returns the Service addresses that a pod lets its node translate, unless they target members.
///
/// These are the DNS servers, the API server, and each single-host prefix in a Deny rule of the
/// pod's groups or in its GroupMembers' `bypass` and `allowClear` lists.
pub fn left_to_node(
    members: &[&GroupMember],
    associations: &[impl Borrow<SecurityAssociation>],
    surroundings: &Surroundings,
) -> Vec<IpAddr> {
    let of_rules = associations
        .iter()
        .map(Borrow::borrow)
        .filter(|association| {
            let group = GroupKey::of_association(association);
            members.iter().any(|it| GroupKey::of_member(it) == group)
        })
        .flat_map(|association| &association.spec.rules)
        .filter(|rule| rule.action == Action::Deny)
        .flat_map(|rule| [&rule.source, &rule.destination]);
    let of_members = members
        .iter()
        .flat_map(|member| {
            let closed = member.spec.fail_closed.iter();
            let before_keys = closed.flat_map(|closed| &closed.allow_clear);
            member.spec.bypass.iter().chain(before_keys)
        })
        .filter_map(|flow| flow.destination.as_ref());
    let named_alone = of_rules.chain(of_members).filter_map(|network| {
        let network = prefix(network).ok()?;
        (network.prefix_len() == network.max_prefix_len()).then(|| network.addr())
    });
    let api_servers = surroundings.api_servers.iter();
    named_alone
        .chain(surroundings.dns_servers.iter().copied())
        .chain(api_servers.map(|(address, _)| *address))
        .collect()
}
