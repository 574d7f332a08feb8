//! Formats selectors, addresses and interface names as `nft` match expressions.

use std::fmt::Display;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use gm_core::ip::Family;
use gm_core::member::flow::ANY_PORT;
use gm_core::spd::{AddressRange, Selector};
use ipnet::IpNet;

use crate::kernel::netfilter::layout::Mark;

/// The [`family_keywords`] of both IP versions.
pub(super) const FAMILIES: [(&str, &str); 2] =
    [family_keywords(Family::V4), family_keywords(Family::V6)];

/// ICMPv6 types that a link needs to work: neighbour discovery, router discovery and MLD.
pub(crate) const ND_AND_MLD_TYPES: &str = "nd-router-solicit, nd-router-advert, nd-neighbor-solicit, \
     nd-neighbor-advert, mld-listener-query, mld-listener-report, mld-listener-reduction, \
     mld2-listener-report";

/// Returns a match expression for non-initial fragments.
pub(super) fn non_initial_fragment_expression(family: Family) -> &'static str {
    match family {
        Family::V4 => "ip frag-off & 0x1fff != 0",
        Family::V6 => "frag frag-off != 0",
    }
}

/// Returns a copy of `selector` that matches any port.
pub(super) fn without_ports(selector: &Selector) -> Selector {
    Selector { source_ports: ANY_PORT, destination_ports: ANY_PORT, ..selector.clone() }
}

/// Formats interface names as an anonymous `nft` set.
pub(super) fn format_interface_set(
    all: impl IntoIterator<Item = impl std::fmt::Display>,
) -> String {
    let all: Vec<String> = all.into_iter().map(|name| format!("\"{name}\"")).collect();
    format!("{{ {} }}", all.join(", "))
}

/// Formats those `networks` that belong to the header keyword `ip` as an anonymous set.
pub(super) fn format_set<'a>(
    ip: &str,
    networks: impl IntoIterator<Item = &'a IpNet>,
) -> Option<String> {
    let matching =
        networks.into_iter().filter(|it| family_keywords(Family::from_address(it.addr())).0 == ip);
    let merged = Vec::from_iter(
        IpNet::aggregate(&matching.copied().collect()).iter().map(ToString::to_string),
    );
    (!merged.is_empty()).then(|| format!("{{ {} }}", merged.join(", ")))
}

pub(super) fn has_ports(selector: &Selector) -> bool {
    selector.source_ports != ANY_PORT || selector.destination_ports != ANY_PORT
}

/// Returns the `nft` header and `nfproto` keywords for `family`, such as `("ip6", "ipv6")`.
pub(crate) const fn family_keywords(family: Family) -> (&'static str, &'static str) {
    match family {
        Family::V4 => ("ip", "ipv4"),
        Family::V6 => ("ip6", "ipv6"),
    }
}

pub(crate) fn format_selector_match(selector: &Selector) -> String {
    let (protocol, family) = family_keywords(selector.family());
    let mut parts = vec![format!("meta nfproto {family}")];
    let between_members = selector.is_between_members();
    parts.extend(between_members.then(|| Mark::MEMBER.to_string()));
    for (field, range) in [("saddr", &selector.source), ("daddr", &selector.destination)] {
        if !range.matches_all_addresses() && !between_members {
            parts.push(format!("{protocol} {field} {}", format_range(range)));
        }
    }
    parts.extend(Some(format_transport_match(selector)).filter(|it| !it.is_empty()));
    parts.join(" ")
}

/// Returns the conditions for the protocol and the ports of a selector.
pub(crate) fn format_transport_match(selector: &Selector) -> String {
    let mut parts = Vec::new();
    if let Some(number) = selector.protocol {
        parts.push(format!("meta l4proto {number}"));
    }
    for (field, ports) in
        [("sport", &selector.source_ports), ("dport", &selector.destination_ports)]
    {
        if *ports != ANY_PORT {
            parts.push(format!("th {field} {}", format_ports(ports)));
        }
    }
    parts.join(" ")
}

/// Formats an interval. `nft` before 1.0.3 refuses one such as `22-22`.
pub(super) fn format_interval<T: Display + PartialEq>(first: T, last: T) -> String {
    match first == last {
        true => first.to_string(),
        false => format!("{first}-{last}"),
    }
}

pub(super) fn format_ports(ports: &RangeInclusive<u16>) -> String {
    format_interval(ports.start(), ports.end())
}

pub(super) fn format_range(range: &AddressRange) -> String {
    match range.cidr_prefixes().as_slice() {
        [network] => network.to_string(),
        _ => format!("{}-{}", range.start(), range.end()),
    }
}

pub(super) fn format_address_match(field: &str, address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => format!("ip {field} {address}"),
        IpAddr::V6(address) => format!("ip6 {field} {address}"),
    }
}
