//! Evaluates the host's own routing rules, to find out how packets would be routed without getvpn.

use std::collections::{BTreeMap, HashSet};

use gm_core::spd::{AddressRange, Selector};
use ipnet::IpNet;

use super::egress_map::EgressRoute;

pub(super) const MAIN_TABLE_ID: u32 = 254;

/// Maximum number of routes to examine per third-party routing rule. The member examines these
/// routes to detect rules that let traffic bypass encryption.
const MAX_CONFLICT_CHECK_ROUTES: usize = 256;

/// A routing rule of the host that matches only on addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HostRule {
    pub(crate) preference: u32,
    pub(crate) source: IpNet,
    pub(crate) destination: IpNet,
    pub(super) table: u32,
    /// Minimum prefix length of the routes that this rule can select (from
    /// `suppress_prefixlength`).
    pub(super) min_prefix_len: u32,
}

impl HostRule {
    /// Returns whether the rule matches some packets of `selector`.
    pub(super) fn overlaps(&self, selector: &Selector) -> bool {
        overlaps(self.source, &selector.source) && overlaps(self.destination, &selector.destination)
    }
}

pub(super) fn overlaps(network: IpNet, range: &AddressRange) -> bool {
    network.contains(&range.start()) || range.contains(network.network())
}

/// The host's routing rules (`ip rule`) in priority order, and the unicast routes in each routing
/// table.
#[derive(Default)]
pub(super) struct HostRoutes {
    pub(super) rules: Vec<HostRule>,
    pub(super) tables: BTreeMap<u32, Vec<EgressRoute>>,
}

impl HostRoutes {
    /// Returns the routes in the rule's table that the rule can select. Each route's prefix is
    /// intersected with the rule's destination prefix.
    fn routes_for_rule(&self, rule: &HostRule) -> impl Iterator<Item = EgressRoute> {
        let routes = self.tables.get(&rule.table).into_iter().flatten();
        let routes =
            routes.filter(|route| u32::from(route.network.prefix_len()) >= rule.min_prefix_len);
        let enclosing = routes
            .clone()
            .filter(|route| route.network.contains(&rule.destination))
            .max_by_key(|route| (route.network.prefix_len(), std::cmp::Reverse(route.metric)))
            .map(|route| EgressRoute { network: rule.destination, ..*route });
        let inside = routes.filter(|route| {
            route.network != rule.destination && rule.destination.contains(&route.network)
        });
        enclosing.into_iter().chain(inside.copied())
    }

    fn rules_for_any_source(&self) -> impl Iterator<Item = &HostRule> {
        self.rules.iter().filter(|rule| rule.source.prefix_len() == 0)
    }

    /// Flattens the host's routing tables into one list. Omits a route if an earlier routing rule
    /// already routes its destination.
    pub(super) fn effective_routes(&self) -> Vec<EgressRoute> {
        let mut effective: Vec<EgressRoute> = Vec::new();
        for rule in self.rules_for_any_source() {
            let mut routes: Vec<_> =
                self.routes_for_rule(rule).filter(|route| !is_full_tunnel(rule, route)).collect();
            if routes.is_empty() {
                continue;
            }
            let is_same_family =
                |network: &IpNet| network.addr().is_ipv4() == rule.source.addr().is_ipv4();
            let earlier: HashSet<IpNet> =
                effective.iter().map(|route| route.network).filter(is_same_family).collect();
            routes.retain(|route| {
                earlier.is_empty() || !supernets(route.network).any(|it| earlier.contains(&it))
            });
            effective.append(&mut routes);
        }
        effective
    }

    /// Returns whether another VPN, such as `wg-quick`, has a routing rule that captures all
    /// traffic.
    pub(super) fn has_full_tunnel(&self) -> bool {
        self.rules_for_any_source().any(|rule| {
            self.routes_for_rule(rule).next().is_some_and(|route| is_full_tunnel(rule, &route))
        })
    }

    /// Returns the host's routing rules that override getvpn's rules, whose priorities end at
    /// `preference`.
    ///
    /// A rule overrides them if it is evaluated earlier and routes packets through a protected
    /// interface. The result has one entry per rule and destination.
    pub(super) fn overriding_rules(&self, preference: u32) -> Vec<HostRule> {
        let earlier = self.rules.iter().filter(|rule| rule.preference < preference);
        earlier
            .flat_map(|rule| {
                let routes = self
                    .routes_for_rule(rule)
                    .filter(|route| !route.unprotected)
                    .take(MAX_CONFLICT_CHECK_ROUTES);
                routes.map(|route| HostRule { destination: route.network, ..*rule })
            })
            .collect()
    }
}

fn is_full_tunnel(rule: &HostRule, route: &EgressRoute) -> bool {
    rule.table != MAIN_TABLE_ID && route.unprotected && route.network.prefix_len() == 0
}

/// Iterates over `network` and all networks that contain it, smallest first.
pub(super) fn supernets(network: IpNet) -> impl Iterator<Item = IpNet> {
    std::iter::successors(Some(network), IpNet::supernet)
}
