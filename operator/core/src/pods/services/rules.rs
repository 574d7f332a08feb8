//! Matches Services against the CIDRs in a group's traffic rules. A Service can match even if no
//! endpoint is a member.

use std::borrow::Borrow;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crds::v1alpha1::{Action, GroupMember, SecurityAssociation};
use ipnet::IpNet;

use crate::objects::list_utils::sorted_unique;
use crate::pods::presets::MemberEnvironment;
use crate::resources::flow::parse_prefix;
use crate::resources::group_sharing::GroupKey;
use crate::resources::rule_expansion::multicast_destination;

/// The prefixes `0.0.0.0/0` and `::/0`.
pub const ALL_NETWORKS: [IpNet; 2] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0),
];

/// Returns the source and destination CIDRs of all unicast rules.
///
/// Members perform DNAT for the Services in these CIDRs. A member must translate a packet before it
/// can determine which rule matches. The result therefore includes the CIDRs of Deny rules.
pub fn rule_networks(associations: &[impl Borrow<SecurityAssociation>]) -> Vec<IpNet> {
    let networks = associations
        .iter()
        .flat_map(|association| &association.borrow().spec.rules)
        .filter(|rule| multicast_destination(rule).is_none())
        .flat_map(|rule| [&rule.source, &rule.destination]);
    sorted_unique(networks.filter_map(|network| parse_prefix(network).ok()))
}

/// Returns whether any IP address or endpoint of a Service is in `networks`.
///
/// A Service without endpoints also matches, unless `networks` is empty. Such a Service may later
/// get an endpoint that needs encryption. kube-proxy could then forward traffic to that endpoint
/// before members learn of it.
pub(super) fn service_matches_networks(
    networks: &[IpNet],
    addresses: &[IpAddr],
    endpoints: &[IpAddr],
) -> bool {
    let is_covered = |address: &IpAddr| networks.iter().any(|network| network.contains(address));
    !networks.is_empty()
        && (endpoints.is_empty() || addresses.iter().chain(endpoints).any(is_covered))
}

/// Returns the Service addresses for which the member leaves DNAT to the node:
///
/// * the DNS servers and the API server
/// * /32 and /128 prefixes in the groups' Deny rules
/// * /32 and /128 destinations in the GroupMembers' `bypass` and `allowClear` lists
///
/// If a Service is backed by member pods, the member performs DNAT even for these addresses.
pub fn dnat_exempt_addresses(
    members: &[&GroupMember],
    associations: &[impl Borrow<SecurityAssociation>],
    environment: &MemberEnvironment,
) -> Vec<IpAddr> {
    let denied_networks = associations
        .iter()
        .map(Borrow::borrow)
        .filter(|association| {
            let group = GroupKey::from_association(association);
            members.iter().any(|it| GroupKey::from_member(it) == group)
        })
        .flat_map(|association| &association.spec.rules)
        .filter(|rule| rule.action == Action::Deny)
        .flat_map(|rule| [&rule.source, &rule.destination]);
    let bypassed_networks = members
        .iter()
        .flat_map(|member| {
            let fail_closed = member.spec.fail_closed.iter();
            let exemptions = fail_closed.flat_map(|fail_closed| &fail_closed.allow_clear);
            member.spec.bypass.iter().chain(exemptions)
        })
        .filter_map(|flow| flow.destination.as_ref());
    let single_hosts = denied_networks.chain(bypassed_networks).filter_map(|network| {
        let network = parse_prefix(network).ok()?;
        (network.prefix_len() == network.max_prefix_len()).then(|| network.addr())
    });
    let api_servers = environment.api_servers.iter();
    single_hosts
        .chain(environment.dns_servers.iter().copied())
        .chain(api_servers.map(|(address, _)| *address))
        .collect()
}
