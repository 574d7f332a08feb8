//! What keeps protected traffic off the wire while the firewall rules are away: some programs flush all rules of the host
//! before they load their own.
//!
//! Before the first registration everything that protected interfaces would carry is led into the TUN device, which has no
//! key and drops it. When the device goes with its process, other routes refuse what was led there.

use gm_core::ip::Family;
use gm_core::member::traffic_plan::TrafficPlan;
use gm_core::spd::{AddressRange, Selector};
use ipnet::IpNet;

use super::{
    Host, MAIN_TABLE, Names, Route, RouteKind, RoutingPlan, Rule, entry_rules, everything, sources,
};

/// Multicast (RFC 5771 §3). An application that joins a group now does so where the route leads, and must be there still when
/// the group's policy is known. IPv6 has its routes for multicast before all rules.
const MULTICAST: &str = "224.0.0.0/4";

impl RoutingPlan {
    /// The same plan, with a last resort for each route that leads into the device.
    pub(in crate::network) fn refusing_without_device(mut self) -> Self {
        let refused = |route: &Route| {
            (route.kind == RouteKind::Tunnel).then(|| Route {
                kind: RouteKind::Refused,
                preferred_source: None,
                ..route.clone()
            })
        };
        let refused: Vec<Route> = self.routes.iter().filter_map(refused).collect();
        self.routes.extend(refused);
        self
    }
}

/// The end of the list while everything but `allow_clear` is closed.
pub(super) fn rules(
    plan: &TrafficPlan,
    names: &Names,
    host: &Host,
    family: Family,
    exactly: bool,
) -> Vec<Rule> {
    let closed = destinations(host, family);
    if closed.is_empty() {
        return Vec::new();
    }
    let clear = plan.allow_clear.iter();
    let mut rules: Vec<Rule> = clear
        .filter(|selector| selector.family() == family)
        .flat_map(|selector| entry_rules(selector, MAIN_TABLE, &sources(selector, host, exactly)))
        .collect();
    let to = |network: IpNet, table| Rule {
        destination: (network.prefix_len() != 0).then_some(network),
        ..Rule::new(family, table)
    };
    if let (Family::V4, Ok(multicast)) = (family, MULTICAST.parse()) {
        rules.push(to(multicast, MAIN_TABLE));
    }
    rules.extend(closed.into_iter().map(|network| to(network, names.table)));
    rules
}

/// The routes that these rules need.
pub(super) fn add_routes(wanted: &mut RoutingPlan, plan: &TrafficPlan, names: &Names, host: &Host) {
    if !plan.closed {
        return;
    }
    for family in [Family::V4, Family::V6] {
        for network in destinations(host, family) {
            let all = family.addresses();
            let selector = Selector::between(all, AddressRange::network(network));
            wanted.add_tunnel_routes(&selector, names, host);
        }
    }
}

/// What protected interfaces carry. Where rules of others come later, they may send packets elsewhere still, and nothing is
/// known.
fn destinations(host: &Host, family: Family) -> Vec<IpNet> {
    if host.has_later_rules {
        return Vec::new();
    }
    let ways = host.ways.inside(everything(family));
    ways.filter(|(_, elsewhere)| !elsewhere)
        .map(|(network, _)| network)
        .collect()
}
