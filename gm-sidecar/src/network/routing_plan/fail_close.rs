//! Fail-close routing, which blocks protected traffic even if the firewall rules are missing. Other
//! tools can remove those rules by flushing the host's ruleset.
//!
//! Until the first registration, all traffic for the protected interfaces is routed into the TUN
//! device. The member has no keys yet and drops that traffic. If the member exits and the device
//! disappears, `prohibit` routes reject the traffic.

use gm_core::ip::Family;
use gm_core::member::traffic_plan::TrafficPlan;
use gm_core::spd::{AddressRange, Selector};
use ipnet::IpNet;

use super::{
    HostNetwork, MAIN_TABLE, Route, RouteKind, RoutingParams, RoutingPlan, Rule, default_prefix,
    entry_rules, rule_sources,
};

/// IPv4 multicast range (RFC 5771 §3), which is exempt from fail-close routing.
///
/// A route lookup selects the interface on which an application joins a group. That interface must
/// still be correct after the policy arrives. IPv6 needs no exemption, because the kernel consults
/// IPv6 multicast routes first.
const IPV4_MULTICAST: &str = "224.0.0.0/4";

impl RoutingPlan {
    /// Adds a fallback `prohibit` route for each route into the TUN device.
    pub(in crate::network) fn with_prohibit_fallbacks(mut self) -> Self {
        let prohibit = |route: &Route| {
            (route.kind == RouteKind::Tunnel).then(|| Route {
                kind: RouteKind::Prohibit,
                preferred_source: None,
                ..route.clone()
            })
        };
        let prohibit: Vec<Route> = self.routes.iter().filter_map(prohibit).collect();
        self.routes.extend(prohibit);
        self
    }
}

/// Builds the fail-close routing rules, which go last in the rule list. They route traffic into the
/// TUN device unless `plan.allow_plaintext` exempts it.
pub(super) fn rules(
    plan: &TrafficPlan,
    names: &RoutingParams,
    host: &HostNetwork,
    family: Family,
    exactly: bool,
) -> Vec<Rule> {
    let closed = destinations(host, family);
    if closed.is_empty() {
        return Vec::new();
    }
    let clear = plan.allow_plaintext.iter();
    let mut rules: Vec<Rule> = clear
        .filter(|selector| selector.family() == family)
        .flat_map(|selector| {
            entry_rules(selector, MAIN_TABLE, &rule_sources(selector, host, exactly))
        })
        .collect();
    let to = |network: IpNet, table| Rule {
        destination: (network.prefix_len() != 0).then_some(network),
        ..Rule::new(family, table)
    };
    if let (Family::V4, Ok(multicast)) = (family, IPV4_MULTICAST.parse()) {
        rules.push(to(multicast, MAIN_TABLE));
    }
    rules.extend(closed.into_iter().map(|network| to(network, names.table)));
    rules
}

/// Adds the routes that the fail-close rules need.
pub(super) fn add_routes(
    wanted: &mut RoutingPlan,
    plan: &TrafficPlan,
    names: &RoutingParams,
    host: &HostNetwork,
) {
    if !plan.closed {
        return;
    }
    for family in [Family::V4, Family::V6] {
        for network in destinations(host, family) {
            let all = family.address_range();
            let selector = Selector::between(all, AddressRange::from_network(network));
            wanted.add_tunnel_routes(&selector, names, host);
        }
    }
}

/// Returns the networks that are routed through protected interfaces. The list is empty if
/// third-party routing rules follow ours, because those rules could select other interfaces.
fn destinations(host: &HostNetwork, family: Family) -> Vec<IpNet> {
    if host.has_later_rules {
        return Vec::new();
    }
    let prefixes = host.egress.classify(default_prefix(family));
    prefixes
        .filter(|(_, unprotected)| !unprotected)
        .map(|(network, _)| network)
        .collect()
}
