//! Fail-close routing, which blocks protected traffic even if another tool flushes the firewall
//! rules.
//!
//! Until the first registration, outbound traffic is diverted from the protected interfaces into
//! the TUN device. The member has no keys yet and drops that traffic. If the member exits,
//! `prohibit` routes reject the traffic instead.

use gm_core::ip::{Family, IPV4_MULTICAST};
use gm_core::member::traffic_plan::TrafficPlan;
use gm_core::spd::{AddressRange, Selector};
use ipnet::IpNet;

use super::{
    HostNetwork, MAIN_TABLE_ID, Route, RouteKind, RoutingParams, RoutingPlan, RoutingRule,
    build_acl_entry_rules, default_route_prefix, source_prefixes_to_match,
};

impl RoutingPlan {
    /// Adds a fallback `prohibit` route for each route into the TUN device.
    pub(in crate::kernel::network) fn with_fallback_prohibit_routes(mut self) -> Self {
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

/// Builds the fail-close routing rules, which follow the member's other routing rules. Traffic in
/// `plan.allow_plaintext` is routed normally. Other traffic goes into the TUN device.
pub(super) fn build_rules(
    plan: &TrafficPlan,
    params: &RoutingParams,
    host: &HostNetwork,
    family: Family,
    match_source: bool,
) -> Vec<RoutingRule> {
    let closed = networks_to_block(host, family);
    if closed.is_empty() {
        return Vec::new();
    }
    let plaintext = plan.allow_plaintext.iter();
    let mut rules: Vec<RoutingRule> = plaintext
        .filter(|selector| selector.family() == family)
        .flat_map(|selector| {
            build_acl_entry_rules(
                selector,
                MAIN_TABLE_ID,
                &source_prefixes_to_match(selector, host, match_source),
            )
        })
        .collect();
    let to = |network: IpNet, table| RoutingRule {
        destination: (network.prefix_len() != 0).then_some(network),
        ..RoutingRule::new(family, table)
    };
    // When an application joins a multicast group, the kernel picks the interface by a route
    // lookup. A temporary route could leave the membership on the wrong interface. For IPv6, the
    // kernel consults its own multicast routes first.
    if family == Family::V4 {
        rules.push(to(IPV4_MULTICAST, MAIN_TABLE_ID));
    }
    rules.extend(closed.into_iter().map(|network| to(network, params.table)));
    rules
}

/// Adds the routes that the fail-close rules need.
pub(super) fn add_routes(
    desired: &mut RoutingPlan,
    plan: &TrafficPlan,
    params: &RoutingParams,
    host: &HostNetwork,
) {
    if !plan.closed {
        return;
    }
    for family in [Family::V4, Family::V6] {
        for network in networks_to_block(host, family) {
            let all = family.address_range();
            let selector = Selector::from_address_ranges(all, AddressRange::from_network(network));
            desired.add_tunnel_routes(&selector, params, host);
        }
    }
}

/// Returns the networks that fail-close routing blocks. These are the networks that the host
/// reaches through protected interfaces.
///
/// Returns an empty list if another program has routing rules after the member's rules. Such rules
/// can override the main routing table, so a network's egress interface is unknown.
fn networks_to_block(host: &HostNetwork, family: Family) -> Vec<IpNet> {
    if host.has_later_rules {
        return Vec::new();
    }
    let prefixes = host.egress.classify_subnets(default_route_prefix(family));
    prefixes.filter(|(_, unprotected)| !unprotected).map(|(network, _)| network).collect()
}
