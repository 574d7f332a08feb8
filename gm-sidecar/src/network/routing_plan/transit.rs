//! Routing for ESP that passes through a gateway. The gateway decrypts packets for the hosts behind
//! it and forwards all other ESP unchanged.

use gm_core::ip::Family;
use gm_core::ip::protocol::{ESP, UDP};
use gm_core::member::traffic_plan::TrafficPlan;
use ipnet::IpNet;

use super::{Host, MAIN_TABLE, Names, Route, RouteKind, RoutingPlan, Rule};

/// Port of UDP-encapsulated ESP (RFC 3948 §2.1).
pub(super) const ESP_IN_UDP_PORT: u16 = 4500;

/// Returns the routing rules for ESP that arrives on protected interfaces.
pub(super) fn rules(plan: &TrafficPlan, names: &Names, host: &Host, family: Family) -> Vec<Rule> {
    let any = plan.closed || !destinations(plan, family).is_empty();
    if !any || !host.forwards.contains(&family) {
        return Vec::new();
    }
    let forms = [(UDP, Some(ESP_IN_UDP_PORT)), (ESP, None)];
    // ESP that is not for hosts behind this gateway uses the main table, so that it is not
    // encrypted twice.
    let tables = [names.transit_table(), MAIN_TABLE];
    let mut rules = Vec::new();
    for interface in &names.interfaces {
        for (protocol, port) in forms {
            rules.extend(tables.map(|table| Rule {
                input_interface: Some(interface.clone()),
                protocol: Some(protocol),
                destination_ports: port.map(|port| (port, port)),
                ..Rule::new(family, table)
            }));
        }
    }
    rules
}

/// Adds local routes that intercept ESP for the protected networks behind this gateway.
pub(super) fn add_routes(wanted: &mut RoutingPlan, plan: &TrafficPlan, names: &Names, host: &Host) {
    for &family in &host.forwards {
        for network in destinations(plan, family) {
            let parts = host.ways.inside(network);
            wanted
                .routes
                .extend(parts.map(|(destination, behind)| Route {
                    table: names.transit_table(),
                    destination,
                    kind: if behind {
                        RouteKind::Local
                    } else {
                        RouteKind::NextRule
                    },
                    preferred_source: None,
                }));
        }
    }
}

fn destinations(plan: &TrafficPlan, family: Family) -> Vec<IpNet> {
    let mut networks: Vec<IpNet> = plan
        .protected()
        .map(|selector| selector.destination)
        .filter(|range| Family::of(range.start()) == family)
        .flat_map(|range| range.networks())
        .collect();
    networks.sort_unstable();
    networks.dedup();
    networks
}
