//! What rules have to do with Services, whoever is behind these.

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

/// The networks that rules name, whatever is done there: once a packet has the address of an endpoint, the whole list
/// decides about it.
pub fn ruled_networks(associations: &[impl Borrow<SecurityAssociation>]) -> Vec<IpNet> {
    let networks = associations
        .iter()
        .flat_map(|association| &association.borrow().spec.rules)
        .flat_map(|rule| [&rule.source, &rule.destination]);
    distinct(networks.filter_map(|network| prefix(network).ok()))
}

/// Whether rules about `networks` concern a Service with these addresses and endpoints. One without endpoints may get
/// some there, and the node would learn of them before the members do.
pub(super) fn concern(networks: &[IpNet], addresses: &[IpAddr], endpoints: &[IpAddr]) -> bool {
    let ruled = |address: &IpAddr| networks.iter().any(|network| network.contains(address));
    !networks.is_empty() && (endpoints.is_empty() || addresses.iter().chain(endpoints).any(ruled))
}

/// Addresses of Services that a pod leaves to its node unless members are behind them: those of its name servers and of
/// the API server, and each that a Deny rule of its groups or a list of its own GroupMembers names alone.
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
