//! What a GroupMember must refuse, by its own fields or by its group's `minimum`, and which addresses
//! count as public.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crds::plaintext::PlaintextLimit;
use crds::v1alpha1::{GetVpnGroup, GroupMember, IpFamily, OutgoingPlaintext, Outsiders};
use ipnet::IpNet;

use super::host::parse_networks;

const fn ipv4(bytes: [u8; 4], prefix_len: u8) -> IpNet {
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::from_octets(bytes)), prefix_len)
}

const ALL_IPV4: IpNet = ipv4([0, 0, 0, 0], 0);
const GLOBAL_UNICAST_IPV6: IpNet =
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0x2000, 0, 0, 0, 0, 0, 0, 0)), 3);
/// The IPv4 networks that the Internet does not route (RFC 6890), except those for documentation.
const NOT_ROUTED: [IpNet; 11] = [
    ipv4([0, 0, 0, 0], 8),
    ipv4([10, 0, 0, 0], 8),
    ipv4([100, 64, 0, 0], 10),
    ipv4([127, 0, 0, 0], 8),
    ipv4([169, 254, 0, 0], 16),
    ipv4([172, 16, 0, 0], 12),
    ipv4([192, 0, 0, 0], 24),
    ipv4([192, 168, 0, 0], 16),
    ipv4([198, 18, 0, 0], 15),
    ipv4([224, 0, 0, 0], 4),
    ipv4([240, 0, 0, 0], 4),
];

pub fn desired_outsiders(group: &GetVpnGroup, member: &GroupMember) -> Outsiders {
    match &group.spec.minimum {
        Some(minimum) if minimum.outsiders == Outsiders::Deny => Outsiders::Deny,
        _ => member.spec.outsiders,
    }
}

pub fn desired_outgoing_plaintext(group: &GetVpnGroup, member: &GroupMember) -> OutgoingPlaintext {
    match &group.spec.minimum {
        _ if member.spec.host.is_some() => OutgoingPlaintext::Allow,
        Some(minimum) => minimum.outgoing_plaintext.max(member.spec.outgoing_plaintext),
        None => member.spec.outgoing_plaintext,
    }
}

/// Returns whether the members refuse outsiders, or are about to. It needs no access to the group.
pub fn refuses_outsiders(member: &GroupMember) -> bool {
    let status = member.status.as_ref();
    member.spec.outsiders == Outsiders::Deny
        || status.is_some_and(|status| status.outsiders == Outsiders::Deny)
}

/// Returns `status.outgoingPlaintext`.
pub fn current_outgoing_plaintext(member: &GroupMember) -> OutgoingPlaintext {
    member.status.as_ref().map(|status| status.outgoing_plaintext).unwrap_or_default()
}

pub fn family_of(address: IpAddr) -> IpFamily {
    if address.is_ipv4() { IpFamily::V4 } else { IpFamily::V6 }
}

/// Returns whether the Internet routes `address`.
pub fn is_routed(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(_) => !NOT_ROUTED.iter().any(|network| network.contains(&address)),
        IpAddr::V6(_) => GLOBAL_UNICAST_IPV6.contains(&address),
    }
}

/// Returns the networks that the group's owner has declared to be the cluster's.
pub fn declared_networks(group: &GetVpnGroup) -> Vec<IpNet> {
    let mut networks = parse_networks(&group.spec.cluster_networks);
    networks.extend(group.spec.site.iter().flat_map(|site| parse_networks(&site.networks)));
    networks
}

/// Returns a limit that has only its networks. An address is public if it is so in all `groups`.
pub fn build_public_networks(groups: &[&GetVpnGroup]) -> PlaintextLimit {
    let mut limit = PlaintextLimit::default();
    for (family, network) in [(IpFamily::V4, ALL_IPV4), (IpFamily::V6, GLOBAL_UNICAST_IPV6)] {
        if groups.iter().all(|group| knows_pod_networks(group, family)) {
            limit.public_networks.push(network);
        }
    }
    limit.internal_networks.extend(NOT_ROUTED);
    for group in groups {
        limit.internal_networks.extend(declared_networks(group));
        let linked = group.spec.links.iter().flat_map(|link| parse_networks(&link.networks));
        limit.internal_networks.extend(linked);
    }
    limit
}

pub fn knows_pod_networks(group: &GetVpnGroup, family: IpFamily) -> bool {
    group.status.as_ref().is_some_and(|status| status.known_pod_families.contains(&family))
}
