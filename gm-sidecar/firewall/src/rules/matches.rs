//! The conditions that several tables share: selectors, networks and link control.

use std::net::{IpAddr, Ipv6Addr};

use crds::feed::FlowDirection;
use gm_core::ip::Family;
use gm_core::member::flow::ANY_PORT;
use gm_core::spd::Selector;
use ipnet::IpNet;

use crate::layout::Mark;
use crate::nft::fields::{
    ICMPV6_TYPE, IP_FRAG_OFF, L4PROTO, TH_DPORT, TH_SPORT, address, daddr, is_family, saddr,
};
use crate::nft::{End, Expr, Rule, Statement, Symbol, Value};
use crate::rule;

/// The UDP port of ESP and of IKE behind NAT.
pub const ESP_PORT: u16 = 4500;
pub(super) const IPV6_MULTICAST: IpNet =
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0)), 8);
pub(super) const IPV6_LINK_LOCAL: IpNet =
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10);

/// Matches the ICMPv6 types that a link needs to work: neighbour discovery, router discovery and MLD.
pub(super) fn is_nd_or_mld() -> Statement {
    ICMPV6_TYPE.is(Value::list([
        Symbol("nd-router-solicit", 133),
        Symbol("nd-router-advert", 134),
        Symbol("nd-neighbor-solicit", 135),
        Symbol("nd-neighbor-advert", 136),
        Symbol("mld-listener-query", 130),
        Symbol("mld-listener-report", 131),
        Symbol("mld-listener-reduction", 132),
        Symbol("mld2-listener-report", 143),
    ]))
}

pub(super) fn is_ipv4_fragment() -> Statement {
    IP_FRAG_OFF.and(Value::hex(0x3fff)).is_not(0_u8)
}

pub(super) fn is_non_initial_fragment(family: Family) -> Statement {
    match family {
        Family::V4 => IP_FRAG_OFF.and(Value::hex(0x1fff)).is_not(0_u8),
        Family::V6 => Expr::FragmentOffset.is_not(0_u8),
    }
}

/// Returns a copy of `selector` that matches any port.
pub(super) fn without_ports(selector: &Selector) -> Selector {
    Selector { source_ports: ANY_PORT, destination_ports: ANY_PORT, ..selector.clone() }
}

pub(super) fn has_ports(selector: &Selector) -> bool {
    selector.source_ports != ANY_PORT || selector.destination_ports != ANY_PORT
}

/// Returns those `networks` that belong to `family` as an anonymous set, if there are any.
pub(super) fn network_list<'a>(
    family: Family,
    networks: impl IntoIterator<Item = &'a IpNet>,
) -> Option<Value> {
    let matching = networks.into_iter().filter(|net| Family::from_address(net.addr()) == family);
    let merged = IpNet::aggregate(&matching.copied().collect());
    (!merged.is_empty()).then(|| Value::list(merged))
}

pub(super) fn match_selector(selector: &Selector) -> Rule {
    let family = selector.family();
    let mut conditions = rule![is_family(family)];
    if selector.is_between_members() {
        conditions.0.push(Mark::MEMBER.matches());
    } else {
        for (end, range) in
            [(End::Source, selector.source), (End::Destination, selector.destination)]
        {
            if !range.matches_all_addresses() {
                conditions.0.push(address(family, end).is(range));
            }
        }
    }
    rule![conditions, match_transport(selector)]
}

/// Returns the conditions for the protocol and the ports of a selector.
pub(super) fn match_transport(selector: &Selector) -> Rule {
    let mut conditions = rule![selector.protocol.map(|number| L4PROTO.is(number))];
    for (field, ports) in
        [(TH_SPORT, &selector.source_ports), (TH_DPORT, &selector.destination_ports)]
    {
        if *ports != ANY_PORT {
            conditions.0.push(field.is(ports));
        }
    }
    conditions
}

pub(super) fn match_address(end: End, value: IpAddr) -> Statement {
    address(Family::from_address(value), end).is(value)
}

/// Returns the address of the other end of a packet that travels in `direction`.
pub(super) fn peer_address(family: Family, direction: FlowDirection) -> Expr {
    match direction {
        FlowDirection::Inbound => saddr(family),
        FlowDirection::Outbound => daddr(family),
    }
}
