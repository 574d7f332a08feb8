//! Routing for ESP that passes through a gateway. The gateway decrypts packets for the hosts behind
//! it and forwards all other ESP unchanged.

use gikev2::exchange::datagram::NAT_TRAVERSAL_PORT;
use gm_core::ip::Family;
use gm_core::ip::protocol::{ESP, UDP};
use gm_core::member::traffic_plan::{RuleOrigin, TrafficPlan};
use gm_core::spd::Selector;
use gm_firewall::layout::Mark;
use ipnet::IpNet;

use super::{
    HostNetwork, MAIN_TABLE_ID, Route, RouteKind, RoutingParams, RoutingPlan, RoutingRule,
    build_acl_entry_rules, to_routing_selector,
};

/// Maximum number of source prefixes from which a gateway intercepts ESP. Each prefix adds two
/// routing rules that the kernel checks for every packet.
const MAX_SOURCE_PREFIXES: usize = 8;

/// Returns the routing rules for ESP that arrives on protected interfaces.
pub(super) fn build_rules(
    plan: &TrafficPlan,
    params: &RoutingParams,
    host: &HostNetwork,
    family: Family,
) -> Vec<RoutingRule> {
    let is_needed = plan.closed || !protected_destinations(plan, family).is_empty();
    if !is_needed || !host.forwarding_families.contains(&family) {
        return Vec::new();
    }
    let sources = protected_sources(plan, family);
    let mut rules = Vec::new();
    for interface in &params.interfaces {
        let arriving = RoutingRule {
            input_interface: Some(interface.clone()),
            ..RoutingRule::new(family, MAIN_TABLE_ID)
        };
        let intercepted =
            RoutingRule { table: params.esp_intercept_table_id(), ..arriving.clone() };
        for selector in inbound_bypass_selectors(plan).filter(|it| it.family() == family) {
            let sources: Vec<_> = selector
                .source
                .cidr_prefixes()
                .into_iter()
                .map(|it| (it.prefix_len() != 0).then_some(it))
                .collect();
            let bypass = build_acl_entry_rules(&selector, MAIN_TABLE_ID, &sources).into_iter();
            rules.extend(
                bypass.map(|rule| RoutingRule { input_interface: Some(interface.clone()), ..rule }),
            );
        }
        // Deliver IPv4 fragments locally, so that the kernel reassembles them. Fragments have no
        // ports, so match them by the fwmark that the firewall sets.
        if family == Family::V4 {
            rules.push(RoutingRule { mark: Some(params.mark.fragment()), ..intercepted.clone() });
        }
        for (protocol, destination_ports) in
            [(UDP, Some((NAT_TRAVERSAL_PORT, NAT_TRAVERSAL_PORT))), (ESP, None)]
        {
            let protocol = Some(protocol);
            // Intercept only ESP from protected sources. Hosts behind this gateway may have IPsec
            // connections of their own.
            rules.extend(sources.iter().map(|source| RoutingRule {
                source: (source.prefix_len() != 0).then_some(*source),
                protocol,
                destination_ports,
                ..intercepted.clone()
            }));
            if plan.protected_selectors().any(Selector::is_between_members) {
                rules.push(RoutingRule {
                    mark: Some(Mark::MEMBER),
                    protocol,
                    destination_ports,
                    ..intercepted.clone()
                });
            }
            // Forward all other ESP, so that it is not encrypted twice.
            rules.push(RoutingRule { protocol, destination_ports, ..arriving.clone() });
        }
    }
    rules
}

/// Returns the inbound selectors of the bypass entries that match all protocols.
///
/// A bypass entry exempts traffic from the group's encryption. If an ESP packet matches one of
/// these selectors, the group did not encrypt it.
fn inbound_bypass_selectors(plan: &TrafficPlan) -> impl Iterator<Item = Selector> {
    plan.entries
        .iter()
        .filter(|entry| entry.origin == RuleOrigin::Local && entry.selector.protocol.is_none())
        .map(|entry| entry.selector.reversed())
}

/// Returns at most [`MAX_SOURCE_PREFIXES`] prefixes that cover the sources of protected traffic.
fn protected_sources(plan: &TrafficPlan, family: Family) -> Vec<IpNet> {
    let selectors = plan
        .protected_selectors()
        .filter(|selector| selector.family() == family && !selector.is_between_members());
    let mut networks =
        IpNet::aggregate(&selectors.flat_map(|selector| selector.source.cidr_prefixes()).collect());
    while networks.len() > MAX_SOURCE_PREFIXES {
        let longest = networks.iter().map(IpNet::prefix_len).max();
        let widen = |network: &IpNet| {
            network.supernet().filter(|_| Some(network.prefix_len()) == longest).unwrap_or(*network)
        };
        networks = IpNet::aggregate(&networks.iter().map(widen).collect());
    }
    networks
}

/// Adds local routes that intercept ESP for the protected networks behind this gateway.
pub(super) fn add_routes(
    desired: &mut RoutingPlan,
    plan: &TrafficPlan,
    params: &RoutingParams,
    host: &HostNetwork,
) {
    for &family in &host.forwarding_families {
        for network in protected_destinations(plan, family) {
            let parts = host.egress.classify_subnets(network);
            desired.routes.extend(parts.map(|(destination, behind)| Route {
                table: params.esp_intercept_table_id(),
                destination,
                kind: if behind { RouteKind::Local } else { RouteKind::Throw },
                preferred_source: None,
            }));
        }
    }
}

fn protected_destinations(plan: &TrafficPlan, family: Family) -> Vec<IpNet> {
    let mut networks: Vec<IpNet> = plan
        .protected_selectors()
        .map(|selector| to_routing_selector(selector).destination)
        .filter(|range| Family::from_address(range.start()) == family)
        .flat_map(|range| range.cidr_prefixes())
        .collect();
    networks.sort_unstable();
    networks.dedup();
    networks
}
