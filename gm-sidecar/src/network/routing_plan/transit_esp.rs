//! Routing for ESP that passes through a gateway. The gateway decrypts packets for the hosts behind
//! it and forwards all other ESP unchanged.

use gm_core::ip::Family;
use gm_core::ip::protocol::{ESP, UDP};
use gm_core::member::traffic_plan::TrafficPlan;
use ipnet::IpNet;

use super::{
    HostNetwork, MAIN_TABLE_ID, Route, RouteKind, RoutingParams, RoutingPlan, RoutingRule,
};

/// Port of UDP-encapsulated ESP (RFC 3948 §2.1).
pub(super) const ESP_IN_UDP_PORT: u16 = 4500;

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
    let encapsulations = [(UDP, Some(ESP_IN_UDP_PORT)), (ESP, None)];
    // First look up the table that intercepts ESP for hosts behind this gateway. Route all other
    // ESP through the main table, so that it is not encrypted twice.
    let tables = [params.transit_table_id(), MAIN_TABLE_ID];
    let mut rules = Vec::new();
    for interface in &params.interfaces {
        for (protocol, port) in encapsulations {
            rules.extend(tables.map(|table| RoutingRule {
                input_interface: Some(interface.clone()),
                protocol: Some(protocol),
                destination_ports: port.map(|port| (port, port)),
                ..RoutingRule::new(family, table)
            }));
        }
    }
    rules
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
            desired
                .routes
                .extend(parts.map(|(destination, behind)| Route {
                    table: params.transit_table_id(),
                    destination,
                    kind: if behind {
                        RouteKind::Local
                    } else {
                        RouteKind::Throw
                    },
                    preferred_source: None,
                }));
        }
    }
}

fn protected_destinations(plan: &TrafficPlan, family: Family) -> Vec<IpNet> {
    let mut networks: Vec<IpNet> = plan
        .protected_selectors()
        .map(|selector| selector.destination)
        .filter(|range| Family::from_address(range.start()) == family)
        .flat_map(|range| range.cidr_prefixes())
        .collect();
    networks.sort_unstable();
    networks.dedup();
    networks
}
