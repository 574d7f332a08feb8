//! Converts the policy into routing rules and routes. The conversion is pure, so it can be tested
//! without a kernel.
//!
//! Each entry of the merged access list becomes a routing rule. The rules' priorities (preferences)
//! follow the order of the list. Protected traffic uses a table that routes into the TUN device.
//! Plaintext traffic uses the host's own rules. Where routing rules cannot distinguish the two, the
//! firewall handles the traffic.
//!
//! Some rules match on the destination alone. The `destination_tables` module merges consecutive
//! rules of this kind into routing tables.

mod fail_close;
mod forwarded_registrations;
mod transit_esp;

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;

use gm_core::ip::{Family, IPV4_MULTICAST};
use gm_core::member::flow::ANY_PORT;
use gm_core::member::traffic_plan::TrafficPlan;
use gm_core::spd::Selector;
use gm_firewall::layout::Mark;
use gm_firewall::rules::firewall::{UplinkAddresses, needs_fragment_marking};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::egress_map::EgressMap;
use super::host_routes::HostRule;
pub(super) use super::host_routes::MAIN_TABLE_ID;

pub(super) const LOCAL_TABLE_ID: u32 = 255;

/// Protocols whose ports routing rules can match: TCP, UDP, DCCP and SCTP.
const PROTOCOLS_WITH_PORTS: [u8; 4] = [6, 17, 33, 132];

/// Maximum number of extra routing rules for excluding subnets from a network.
///
/// Excluding a subnet splits the network into smaller prefixes, and each needs a rule. Too many
/// would exceed `MAX_ROUTING_RULES` and fail the whole routing update.
const MAX_RULES_FROM_PREFIX_SPLITTING: usize = 256;

/// A policy routing rule. Its position in the list determines its preference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RoutingRule {
    pub(super) family: Family,
    pub(super) mark: Option<Mark>,
    pub(super) input_interface: Option<String>,
    /// The interface that the socket is bound to.
    pub(super) output_interface: Option<String>,
    pub(super) source: Option<IpNet>,
    pub(super) destination: Option<IpNet>,
    pub(super) protocol: Option<u8>,
    pub(super) source_ports: Option<(u16, u16)>,
    pub(super) destination_ports: Option<(u16, u16)>,
    /// The routing table to look up. [`MAIN_TABLE_ID`] has a special meaning: the packet skips the
    /// member's remaining rules and uses the host's own routing.
    pub(super) table: u32,
    /// If set, this is a `goto` rule that jumps ahead by this many rules, and `table` is unused.
    /// `Some(0)` makes it a `nop` rule.
    pub(super) goto_offset: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Route {
    pub(super) table: u32,
    pub(super) destination: IpNet,
    pub(super) kind: RouteKind,
    pub(super) preferred_source: Option<IpAddr>,
}

/// Type and target of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum RouteKind {
    /// Route into the TUN device.
    Tunnel,
    /// IPv6 multicast route into the TUN device. The kernel requires it to be in the local table.
    TunnelMulticast,
    /// A `local` route. A gateway uses it to intercept ESP packets that are addressed to other
    /// hosts.
    Local,
    /// A `throw` route: the lookup continues with the next rule.
    Throw,
    /// A `prohibit` route. It stays after the member exits and the TUN device disappears. Protected
    /// traffic is then rejected even without the firewall.
    Prohibit,
    /// Route through a next hop copied from the main table.
    Via(NextHop),
}

/// Egress device, gateway and MTU of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct NextHop {
    pub(super) device: u32,
    pub(super) gateway: Option<IpAddr>,
    pub(super) mtu: Option<u32>,
}

/// Snapshot of the host's addresses and routing configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct HostNetwork {
    pub(super) uplinks: UplinkAddresses,
    /// Destination of a third-party route that would cause a routing loop. Such a route has a next
    /// hop (`via`) and uses the TUN device as its output interface.
    pub(super) looping_route: Option<IpNet>,
    /// Usable addresses on protected interfaces, best first, excluding link-local addresses.
    pub(super) addresses: Vec<IpAddr>,
    /// Local addresses that are link-local or on unprotected interfaces.
    pub(super) other_addresses: Vec<IpAddr>,
    /// Networks routed through unprotected interfaces, excluding default routes.
    pub(super) unprotected_networks: Vec<IpNet>,
    /// Whether the main table has a route through a protected interface.
    pub(super) has_protected_route: bool,
    /// IP families for which the host forwards packets.
    pub(super) forwarding_families: Vec<Family>,
    /// Whether any third-party routing rule comes after the member's rules and before the rule that
    /// looks up the main table.
    pub(super) has_later_rules: bool,
    /// Map from destination prefix to the kind of egress interface, protected or unprotected.
    pub(super) egress: EgressMap,
    /// Routes of the main table, to be copied into a separate table for the member's ESP packets.
    ///
    /// The main table can be very large, so the member avoids copying it. The copy is needed if the
    /// policy has a member-to-member rule or `has_full_tunnel` is set. Otherwise this field is
    /// empty.
    pub(super) main_routes: Vec<Route>,
    /// Whether another VPN captures all traffic. The member's own packets bypass that VPN.
    pub(super) has_full_tunnel: bool,
    /// Map from destination prefix to the source address that the host would select.
    pub(super) sources: BTreeMap<IpNet, IpAddr>,
    /// Rules that precede ours and route packets through a protected interface.
    pub(super) overriding_rules: Vec<HostRule>,
    /// The interface from which protected packets are diverted to the TUN device.
    pub(super) redirect: Option<String>,
}

/// The member's socket mark, routing table ID and device names.
#[derive(Clone, Debug)]
pub(super) struct RoutingParams {
    pub(super) mark: Mark,
    pub(super) table: u32,
    pub(super) tun: String,
    pub(super) interfaces: Vec<String>,
}

impl HostNetwork {
    /// Builds the routes that send a protected network into the TUN device.
    ///
    /// Subnets behind unprotected interfaces must not be routed into the device. Routing rules
    /// exclude those subnets, but a packet may match an earlier rule and still reach the TUN
    /// device's table. Each such subnet therefore also gets a `throw` route in that table.
    fn build_tunnel_routes(&self, network: IpNet) -> impl Iterator<Item = (IpNet, RouteKind)> {
        let whole = self.unprotected_networks.iter().any(|other| other.contains(&network));
        let parts = self.egress.classify_subnets(network).skip(1);
        std::iter::once((network, whole)).chain(parts).map(|(part, unprotected)| {
            let kind = if unprotected { RouteKind::Throw } else { RouteKind::Tunnel };
            (part, kind)
        })
    }
}

impl RoutingParams {
    /// Returns the ID of the table that intercepts ESP for hosts behind this gateway.
    pub(super) fn esp_intercept_table_id(&self) -> u32 {
        self.table.saturating_add(1)
    }

    /// Returns the ID of the routing table for the member's own packets, such as ESP.
    ///
    /// The table is a copy of the main table, so that ESP has its own path MTU cache. With a shared
    /// cache, ESP would pick up the TUN device's smaller MTU from application traffic to the same
    /// peer. The inner and outer MTUs would then shrink in a feedback loop.
    fn outer_packet_table_id(&self) -> u32 {
        self.table.saturating_sub(1)
    }
}

/// Desired routing rules and routes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RoutingPlan {
    pub(super) rules: Vec<RoutingRule>,
    /// Routing rules for packets that already have a source address. If this list is empty, `rules`
    /// handles those packets too.
    pub(super) by_source: Vec<RoutingRule>,
    /// Mark of forwarded packets that are source-NATed to an address of this host.
    pub(super) translated_mark: Option<Mark>,
    pub(super) routes: Vec<Route>,
}

impl RoutingRule {
    /// Creates a rule that sends all packets of `family` to `table`.
    pub(super) fn new(family: Family, table: u32) -> Self {
        Self {
            family,
            mark: None,
            input_interface: None,
            output_interface: None,
            source: None,
            destination: None,
            protocol: None,
            source_ports: None,
            destination_ports: None,
            table,
            goto_offset: None,
        }
    }
}

impl Route {
    /// Returns `(table, destination, is_prohibit)`, which uniquely identifies the route in the
    /// kernel. A `prohibit` route is distinct because it has its own metric.
    pub(super) fn unique_key(&self) -> (u32, IpNet, bool) {
        let is_fallback = self.kind == RouteKind::Prohibit;
        (self.table, self.destination, is_fallback)
    }
}

impl RoutingPlan {
    /// Builds the rules and routes for `plan` on `host`.
    pub(super) fn build(plan: &TrafficPlan, params: &RoutingParams, host: &HostNetwork) -> Self {
        let mut desired = Self {
            translated_mark: (!host.forwarding_families.is_empty())
                .then(|| params.mark.translated()),
            ..Self::default()
        };
        for family in [Family::V4, Family::V6] {
            let list = |match_source| build_rules(plan, params, host, family, match_source);
            desired.rules.extend(list(false));
            if needs_source_based_routing(plan, host, family) {
                desired.by_source.extend(list(true));
            }
        }
        transit_esp::add_routes(&mut desired, plan, params, host);
        for (protect, selector) in plan.outbound_rules() {
            let is_diverted = host.redirect.is_some() && selector.is_multicast();
            if protect
                && !is_diverted
                && !source_prefixes_to_match(selector, host, false).is_empty()
            {
                desired.add_tunnel_routes(&to_routing_selector(selector), params, host);
            }
        }
        let table = params.outer_packet_table_id();
        let copies = host.main_routes.iter().cloned();
        desired.routes.extend(copies.map(|route| Route { table, ..route }));
        fail_close::add_routes(&mut desired, plan, params, host);
        // Keep only the first route for each destination.
        let mut known = HashSet::new();
        desired.routes.retain(|route| known.insert(route.unique_key()));
        desired
    }

    pub(super) fn add_tunnel_routes(
        &mut self,
        selector: &Selector,
        params: &RoutingParams,
        host: &HostNetwork,
    ) {
        let preferred_source =
            host.addresses.iter().copied().find(|address| selector.source.contains(*address));
        let mut add = |table, destination, kind| {
            self.routes.push(Route { table, destination, kind, preferred_source });
        };
        for destination in selector.destination.cidr_prefixes() {
            for (network, kind) in host.build_tunnel_routes(destination) {
                add(params.table, network, kind);
            }
            // Also add IPv6 multicast routes to the local table, which the kernel consults first.
            // Their longer prefixes override the kernel's per-interface ff00::/8 routes.
            if let IpNet::V6(network) = destination
                && network.addr().is_multicast()
                && network.prefix_len() > 8
            {
                add(LOCAL_TABLE_ID, destination, RouteKind::TunnelMulticast);
            }
        }
    }
}

/// Builds the routing rules for one IP version.
///
/// If `match_source` is false, the rules also match packets from unbound sockets, which have no
/// source address yet.
fn build_rules(
    plan: &TrafficPlan,
    params: &RoutingParams,
    host: &HostNetwork,
    family: Family,
    match_source: bool,
) -> Vec<RoutingRule> {
    let mut rules = Vec::new();
    if !host.main_routes.is_empty() {
        rules.push(RoutingRule {
            mark: Some(params.mark),
            ..RoutingRule::new(family, params.outer_packet_table_id())
        });
    }
    rules.extend([
        // Use the host's normal routing for our own ESP packets and for decrypted packets.
        RoutingRule { mark: Some(params.mark), ..RoutingRule::new(family, MAIN_TABLE_ID) },
        RoutingRule {
            input_interface: Some(params.tun.clone()),
            ..RoutingRule::new(family, MAIN_TABLE_ID)
        },
    ]);
    if let Some(interface) = &host.redirect {
        // A socket that is bound to the interface can use no route of another device.
        rules.extend((!plan.closed).then(|| RoutingRule {
            output_interface: Some(interface.clone()),
            ..RoutingRule::new(family, MAIN_TABLE_ID)
        }));
        // An application joins a group on the device that the group's route has.
        rules.extend((family == Family::V4).then(|| RoutingRule {
            destination: Some(IPV4_MULTICAST),
            ..RoutingRule::new(family, MAIN_TABLE_ID)
        }));
    }
    // Add the rules that forward IKE traffic to key servers behind this host. They must precede the
    // ESP interception rules, which also match UDP port 4500.
    let registrations = forwarded_registrations::build_rules(plan, params, host);
    rules.extend(registrations.into_iter().filter(|rule| rule.family == family));
    rules.extend(transit_esp::build_rules(plan, params, host, family));
    if host.forwarding_families.contains(&family) && needs_fragment_marking(plan) {
        rules.push(RoutingRule {
            mark: Some(params.mark.fragment()),
            ..RoutingRule::new(family, params.table)
        });
    }
    let unprotected = host.unprotected_networks.iter();
    let unprotected = unprotected.filter(|network| default_route_prefix(family).contains(*network));
    rules.extend(unprotected.map(|network| RoutingRule {
        destination: Some(*network),
        ..RoutingRule::new(family, MAIN_TABLE_ID)
    }));
    let entries = plan.outbound_rules().filter(|(_, selector)| selector.family() == family);
    for (protect, selector) in entries {
        let table = if protect { params.table } else { MAIN_TABLE_ID };
        let sources = source_prefixes_to_match(selector, host, match_source);
        rules.extend(build_acl_entry_rules(selector, table, &sources));
    }
    if plan.closed {
        rules.extend(fail_close::build_rules(plan, params, host, family, match_source));
    }
    rules
}

/// Adapts a traffic selector for use in routing rules. Member-to-member traffic is matched by
/// fwmark, so its addresses are replaced with wildcards.
fn to_routing_selector(selector: &Selector) -> Selector {
    let mut routed = selector.clone();
    if selector.is_between_members() {
        let all = selector.family().address_range();
        (routed.source, routed.destination) = (all, all);
    }
    routed
}

/// Builds the routing rules for one access list entry: one rule per pair of source and destination
/// prefixes.
pub(super) fn build_acl_entry_rules(
    selector: &Selector,
    table: u32,
    sources: &[Option<IpNet>],
) -> Vec<RoutingRule> {
    let has_ports =
        selector.protocol.is_some_and(|protocol| PROTOCOLS_WITH_PORTS.contains(&protocol));
    let ports = |range: &std::ops::RangeInclusive<u16>| {
        // The kernel rejects the ports 0 and 65535 in a routing rule. The firewall still covers them.
        (has_ports && *range != ANY_PORT)
            .then(|| ((*range.start()).max(1), (*range.end()).min(u16::MAX - 1)))
    };
    let ranges = [&selector.source_ports, &selector.destination_ports].map(ports);
    if ranges.iter().flatten().any(|(first, last)| first > last) {
        return Vec::new();
    }
    let mut rules = Vec::new();
    for destination in to_routing_selector(selector).destination.cidr_prefixes() {
        rules.extend(sources.iter().map(|source| RoutingRule {
            mark: selector.is_between_members().then_some(Mark::MEMBER),
            source: *source,
            destination: (destination.prefix_len() != 0).then_some(destination),
            protocol: selector.protocol,
            source_ports: ranges[0],
            destination_ports: ranges[1],
            ..RoutingRule::new(selector.family(), table)
        }));
    }
    rules
}

/// Returns the `from` prefixes for the routing rules of `selector`, where `None` means `from all`.
/// Returns no prefixes if this host never routes packets from the selector's source range.
///
/// Packets from unbound sockets have no source address yet, so they match only `from all`. If
/// `match_source` is false, the rules must match these packets too. The result is then `[None]` for
/// any selector whose source range contains a local address.
pub(super) fn source_prefixes_to_match(
    selector: &Selector,
    host: &HostNetwork,
    match_source: bool,
) -> Vec<Option<IpNet>> {
    let is_inside = |address: &IpAddr| selector.source.contains(*address);
    let ours = host.addresses.iter().any(is_inside);
    if to_routing_selector(selector).source.matches_all_addresses() || (ours && !match_source) {
        return vec![None];
    }
    if !ours
        && !host.forwarding_families.contains(&selector.family())
        && !host.other_addresses.iter().any(is_inside)
    {
        return Vec::new();
    }
    selector.source.cidr_prefixes().into_iter().map(Some).collect()
}

/// Returns whether packets that have a source address need a separate list of routing rules.
///
/// Packets from unbound sockets have no source address yet. To match them, the default rules use
/// `from all` in place of a local source prefix. Such a rule can be too broad. It also matches
/// forwarded packets, and packets from local addresses that the policy does not cover.
fn needs_source_based_routing(plan: &TrafficPlan, host: &HostNetwork, family: Family) -> bool {
    let own = || host.addresses.iter().chain(&host.other_addresses);
    plan.outbound_rules().any(|(_, selector)| {
        let outside = |address: &IpAddr| {
            address.is_ipv4() == (family == Family::V4)
                && !is_loopback_or_link_local(*address)
                && !selector.source.contains(*address)
        };
        selector.family() == family
            && !to_routing_selector(selector).source.matches_all_addresses()
            && source_prefixes_to_match(selector, host, false) == [None]
            && (host.forwarding_families.contains(&family) || own().any(outside))
    })
}

fn is_loopback_or_link_local(address: IpAddr) -> bool {
    address.is_loopback() || is_link_local(address)
}

pub(super) fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

/// Returns prefixes that cover the `unprotected` networks except for their `protected` subnets.
///
/// Each prefix needs a routing rule. A network is returned unchanged if splitting it would add too
/// many rules.
pub(super) fn subtract_protected_subnets(unprotected: &[IpNet], protected: &[IpNet]) -> Vec<IpNet> {
    let mut budget = MAX_RULES_FROM_PREFIX_SPLITTING;
    let split = |network: &IpNet| {
        let parts = subtract_subnets(*network, protected);
        match budget.checked_sub(parts.len().saturating_sub(1)) {
            Some(left) => {
                budget = left;
                parts
            }
            None => vec![*network],
        }
    };
    unprotected.iter().flat_map(split).collect()
}

/// Subtracts `others` from `network` and returns the remaining prefixes. Only proper subnets of
/// `network` are subtracted.
fn subtract_subnets(network: IpNet, others: &[IpNet]) -> Vec<IpNet> {
    let inside: Vec<IpNet> = others
        .iter()
        .copied()
        .filter(|other| *other != network && network.contains(other))
        .collect();
    match network.subnets(network.prefix_len().saturating_add(1)) {
        Ok(halves) if !inside.is_empty() => halves
            .filter(|half| !inside.contains(half))
            .flat_map(|half| subtract_subnets(half, &inside))
            .collect(),
        _ => vec![network],
    }
}

pub(super) fn default_route_prefix(family: Family) -> IpNet {
    match family {
        Family::V4 => IpNet::V4(Ipv4Net::default()),
        Family::V6 => IpNet::V6(Ipv6Net::default()),
    }
}

#[cfg(test)]
mod tests;
