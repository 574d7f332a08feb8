//! From policy to routing rules and routes: a pure function, so that it can be read and tested
//! without a kernel.
//!
//! Each entry of the merged list becomes a rule: what is to be encrypted is looked up in a table that leads into the TUN
//! device, what stays clear in the main table. Rules go by preference, so the list's order is the kernel's order. Firewall
//! rules catch whatever routing cannot tell apart. Rules in a row that look at nothing but the destination end up in a table
//! (`destination_tables`).

mod closed;
mod forwarded_registrations;
mod transit;

use std::collections::HashSet;
use std::net::IpAddr;

use gm_core::ip::Family;
use gm_core::member::flow::ANY_PORT;
use gm_core::member::traffic_plan::TrafficPlan;
use gm_core::spd::Selector;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::ways::Ways;
use crate::guard::{ROSTER_MARK, fragment_mark, fragments_are_marked, translated_mark};

pub(super) const MAIN_TABLE: u32 = 254;
pub(super) const LOCAL_TABLE: u32 = 255;

/// Protocols whose first four octets are ports, as the kernel's routing rules understand them.
const PROTOCOLS_WITH_PORTS: [u8; 4] = [6, 17, 33, 132];

/// Rules that cutting networks may cost at most, all together: with too many there would be no routes at all.
const MOST_PARTS: usize = 256;

/// One routing rule; its place in the list is its preference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rule {
    pub(super) family: Family,
    pub(super) mark: Option<u32>,
    pub(super) input_interface: Option<String>,
    pub(super) source: Option<IpNet>,
    pub(super) destination: Option<IpNet>,
    pub(super) protocol: Option<u8>,
    pub(super) source_ports: Option<(u16, u16)>,
    pub(super) destination_ports: Option<(u16, u16)>,
    pub(super) table: u32,
    /// Instead of looking into a table: go on with the rule that is so many places further; 0 is this one, which does
    /// nothing.
    pub(super) onward: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Route {
    pub(super) table: u32,
    pub(super) destination: IpNet,
    pub(super) kind: RouteKind,
    pub(super) preferred_source: Option<IpAddr>,
}

/// Where a route leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum RouteKind {
    /// Into the TUN device.
    Tunnel,
    /// Into the TUN device, as the kernel wants IPv6 multicast: in the local table.
    TunnelMulticast,
    /// To this host, although the address is another's: encrypted packets in transit.
    Local,
    /// Nowhere: the rules that follow decide.
    NextRule,
    /// Refused, while no route leads into the TUN device. It stays when the device goes with its process, so that what is
    /// protected does not depend on firewall rules alone.
    Refused,
    /// Where a route of the main table leads.
    Via(NextHop),
}

/// The parts of a route that say how a packet leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct NextHop {
    pub(super) device: u32,
    pub(super) gateway: Option<IpAddr>,
    pub(super) mtu: Option<u32>,
}

/// What the kernel told about the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Host {
    /// Our own addresses on protected interfaces, without link-local ones.
    pub(super) addresses: Vec<IpAddr>,
    /// All our other addresses.
    pub(super) other_addresses: Vec<IpAddr>,
    /// Networks routed out of interfaces that are not protected, without default routes.
    pub(super) elsewhere: Vec<IpNet>,
    /// Whether the main table has a route through a protected interface.
    pub(super) has_protected_route: bool,
    /// Families for which the host forwards packets of others.
    pub(super) forwards: Vec<Family>,
    /// Whether other programs have rules that come after ours and before the main table.
    pub(super) has_later_rules: bool,
    /// What lies behind protected interfaces, and what elsewhere.
    pub(super) ways: Ways,
    /// The routes of the main table. Read only for a plan with a rule between members: a gateway may have very many.
    pub(super) main_routes: Vec<Route>,
}

/// Names and numbers of our objects.
#[derive(Clone, Debug)]
pub(super) struct Names {
    pub(super) mark: u32,
    pub(super) table: u32,
    pub(super) tun: String,
    pub(super) interfaces: Vec<String>,
}

impl Host {
    /// A protected network, and what of it lies elsewhere: the table that leads into the device is looked into for packets
    /// that no rule has sent there before.
    fn parts(&self, network: IpNet) -> impl Iterator<Item = (IpNet, RouteKind)> {
        let whole = self.elsewhere.iter().any(|other| other.contains(&network));
        let parts = self.ways.inside(network).skip(1);
        std::iter::once((network, whole))
            .chain(parts)
            .map(|(part, elsewhere)| {
                let kind = if elsewhere {
                    RouteKind::NextRule
                } else {
                    RouteKind::Tunnel
                };
                (part, kind)
            })
    }
}

impl Names {
    /// The table for encrypted packets that come by.
    pub(super) fn transit_table(&self) -> u32 {
        self.table.saturating_add(1)
    }

    /// The table with a copy of the main table, for our own packets.
    ///
    /// A socket that sends to a member on the roster uses a route of the main table, and stores the TUN device's smaller MTU on it.
    /// Encrypted packets must not share that route, or the two MTUs would shrink each other.
    fn own_table(&self) -> u32 {
        self.table.saturating_sub(1)
    }
}

/// Rules and routes wanted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RoutingPlan {
    pub(super) rules: Vec<Rule>,
    /// The same list for packets whose source is known, where that makes a difference.
    pub(super) by_source: Vec<Rule>,
    /// The mark of forwarded packets that NAT gives an address of this host.
    pub(super) translated_mark: Option<u32>,
    pub(super) routes: Vec<Route>,
}

impl Rule {
    /// One for every packet of this IP version.
    pub(super) fn new(family: Family, table: u32) -> Self {
        Self {
            family,
            mark: None,
            input_interface: None,
            source: None,
            destination: None,
            protocol: None,
            source_ports: None,
            destination_ports: None,
            table,
            onward: None,
        }
    }
}

impl Route {
    /// What the kernel tells routes apart by.
    pub(super) fn place(&self) -> (u32, IpNet, bool) {
        let last_resort = self.kind == RouteKind::Refused;
        (self.table, self.destination, last_resort)
    }
}

impl RoutingPlan {
    /// Rules and routes for `plan` on `host`.
    pub(super) fn build(plan: &TrafficPlan, names: &Names, host: &Host) -> Self {
        let mut wanted = Self {
            translated_mark: (!host.forwards.is_empty()).then(|| translated_mark(names.mark)),
            ..Self::default()
        };
        for family in [Family::V4, Family::V6] {
            let list = |exactly| list(plan, names, host, family, exactly);
            wanted.rules.extend(list(false));
            if sources_differ(plan, host, family) {
                wanted.by_source.extend(list(true));
            }
        }
        transit::add_routes(&mut wanted, plan, names, host);
        for (protect, selector) in plan.outbound() {
            if protect && !sources(selector, host, false).is_empty() {
                wanted.add_tunnel_routes(&routed(selector), names, host);
            }
        }
        let table = names.own_table();
        let copies = host.main_routes.iter().cloned();
        wanted
            .routes
            .extend(copies.map(|route| Route { table, ..route }));
        closed::add_routes(&mut wanted, plan, names, host);
        // Of several entries for a destination the first one counts.
        let mut known = HashSet::new();
        wanted.routes.retain(|route| known.insert(route.place()));
        wanted
    }

    pub(super) fn add_tunnel_routes(&mut self, selector: &Selector, names: &Names, host: &Host) {
        let preferred_source = host
            .addresses
            .iter()
            .copied()
            .find(|address| selector.source.contains(*address));
        let mut add = |table, destination, kind| {
            self.routes.push(Route {
                table,
                destination,
                kind,
                preferred_source,
            });
        };
        for destination in selector.destination.networks() {
            for (network, kind) in host.parts(destination) {
                add(names.table, network, kind);
            }
            // The kernel keeps an ff00::/8 route per interface in the local table, which comes before
            // every rule; a longer prefix next to it wins.
            if let IpNet::V6(network) = destination
                && network.addr().is_multicast()
                && network.prefix_len() > 8
            {
                add(LOCAL_TABLE, destination, RouteKind::TunnelMulticast);
            }
        }
    }
}

/// The whole list of one IP version; `exactly` for packets whose source is known.
fn list(
    plan: &TrafficPlan,
    names: &Names,
    host: &Host,
    family: Family,
    exactly: bool,
) -> Vec<Rule> {
    let mut rules = Vec::new();
    if !host.main_routes.is_empty() {
        rules.push(Rule {
            mark: Some(names.mark),
            ..Rule::new(family, names.own_table())
        });
    }
    rules.extend([
        // Our own encrypted packets, and packets that left the device, go the ordinary way.
        Rule {
            mark: Some(names.mark),
            ..Rule::new(family, MAIN_TABLE)
        },
        Rule {
            input_interface: Some(names.tun.clone()),
            ..Rule::new(family, MAIN_TABLE)
        },
    ]);
    // Packets in transit are taken in, and these are for a key server behind this host.
    let registrations = forwarded_registrations::rules(plan, names, host);
    rules.extend(
        registrations
            .into_iter()
            .filter(|rule| rule.family == family),
    );
    rules.extend(transit::rules(plan, names, host, family));
    if host.forwards.contains(&family) && fragments_are_marked(plan) {
        rules.push(Rule {
            mark: Some(fragment_mark(names.mark)),
            ..Rule::new(family, names.table)
        });
    }
    let elsewhere = host.elsewhere.iter();
    let elsewhere = elsewhere.filter(|network| everything(family).contains(*network));
    rules.extend(elsewhere.map(|network| Rule {
        destination: Some(*network),
        ..Rule::new(family, MAIN_TABLE)
    }));
    let entries = plan
        .outbound()
        .filter(|(_, selector)| selector.family() == family);
    for (protect, selector) in entries {
        let table = if protect { names.table } else { MAIN_TABLE };
        let sources = sources(selector, host, exactly);
        rules.extend(entry_rules(selector, table, &sources));
    }
    if plan.closed {
        rules.extend(closed::rules(plan, names, host, family, exactly));
    }
    rules
}

/// Returns the selector whose addresses the routing rules compare. For a rule between members they compare a mark instead.
fn routed(selector: &Selector) -> Selector {
    let mut routed = selector.clone();
    if selector.is_between_members() {
        let all = selector.family().addresses();
        (routed.source, routed.destination) = (all, all);
    }
    routed
}

/// The rules of one entry, for packets from these networks.
pub(super) fn entry_rules(selector: &Selector, table: u32, sources: &[Option<IpNet>]) -> Vec<Rule> {
    let has_ports = selector
        .protocol
        .is_some_and(|protocol| PROTOCOLS_WITH_PORTS.contains(&protocol));
    let ports = |range: &std::ops::RangeInclusive<u16>| {
        // The kernel takes no port 0 in a rule; no packet uses it.
        (has_ports && *range != ANY_PORT).then(|| ((*range.start()).max(1), (*range.end()).max(1)))
    };
    let mut rules = Vec::new();
    for destination in routed(selector).destination.networks() {
        rules.extend(sources.iter().map(|source| Rule {
            mark: selector.is_between_members().then_some(ROSTER_MARK),
            source: *source,
            destination: (destination.prefix_len() != 0).then_some(destination),
            protocol: selector.protocol,
            source_ports: ports(&selector.source_ports),
            destination_ports: ports(&selector.destination_ports),
            ..Rule::new(selector.family(), table)
        }));
    }
    rules
}

/// Source networks of an entry for routing rules; one `None` when the source must be left out, and nothing when no packet
/// that this host routes can come from there.
///
/// A socket that has not chosen its source address yet is looked up without one, and would miss
/// a rule with a source. So the source is left out when it would be ours anyway, unless the rule is to fit `exactly`.
pub(super) fn sources(selector: &Selector, host: &Host, exactly: bool) -> Vec<Option<IpNet>> {
    let is_inside = |address: &IpAddr| selector.source.contains(*address);
    let ours = host.addresses.iter().any(is_inside);
    if routed(selector).source.is_any() || (ours && !exactly) {
        return vec![None];
    }
    if !ours
        && !host.forwards.contains(&selector.family())
        && !host.other_addresses.iter().any(is_inside)
    {
        return Vec::new();
    }
    selector.source.networks().into_iter().map(Some).collect()
}

/// Whether packets come by, or are sent from another address of ours, that a rule without a source fits and its entry does
/// not.
fn sources_differ(plan: &TrafficPlan, host: &Host, family: Family) -> bool {
    let own = || host.addresses.iter().chain(&host.other_addresses);
    plan.outbound().any(|(_, selector)| {
        let outside = |address: &IpAddr| {
            address.is_ipv4() == (family == Family::V4)
                && !stays_here(*address)
                && !selector.source.contains(*address)
        };
        selector.family() == family
            && !routed(selector).source.is_any()
            && sources(selector, host, false) == [None]
            && (host.forwards.contains(&family) || own().any(outside))
    })
}

/// Whether no packet from this address leaves the link.
fn stays_here(address: IpAddr) -> bool {
    address.is_loopback() || is_link_local(address)
}

pub(super) fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

/// The networks `elsewhere` without those inside them that lie behind protected interfaces: the longer prefix decides
/// where the main table sends a packet. One that would need too many rules for that stays whole.
pub(super) fn without_protected(elsewhere: &[IpNet], protected: &[IpNet]) -> Vec<IpNet> {
    let mut room = MOST_PARTS;
    let cut = |network: &IpNet| {
        let parts = parts(*network, protected);
        match room.checked_sub(parts.len().saturating_sub(1)) {
            Some(left) => {
                room = left;
                parts
            }
            None => vec![*network],
        }
    };
    elsewhere.iter().flat_map(cut).collect()
}

/// What is left of `network` without the smaller networks among `others`.
fn parts(network: IpNet, others: &[IpNet]) -> Vec<IpNet> {
    let inside: Vec<IpNet> = others
        .iter()
        .copied()
        .filter(|other| *other != network && network.contains(other))
        .collect();
    match network.subnets(network.prefix_len().saturating_add(1)) {
        Ok(halves) if !inside.is_empty() => halves
            .filter(|half| !inside.contains(half))
            .flat_map(|half| parts(half, &inside))
            .collect(),
        _ => vec![network],
    }
}

pub(super) fn everything(family: Family) -> IpNet {
    match family {
        Family::V4 => IpNet::V4(Ipv4Net::default()),
        Family::V6 => IpNet::V6(Ipv6Net::default()),
    }
}

#[cfg(test)]
mod tests;
