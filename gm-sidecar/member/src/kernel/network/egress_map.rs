//! Records which destination prefixes are routed through unprotected interfaces.
//!
//! A gateway may hold a full Internet table, where nearly all routes use one interface. To save
//! space, a prefix is stored only if it is classified differently from its parent prefix.

use std::net::IpAddr;

use ipnet::IpNet;

/// A route of the host, classified by its egress interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EgressRoute {
    pub(super) network: IpNet,
    /// Route metric. Of several routes to one network, the lowest metric wins.
    pub(super) metric: u32,
    /// Whether the route's egress interface is unprotected.
    pub(super) unprotected: bool,
    /// Source address that the kernel chooses for this route, if the interface is protected.
    pub(super) source: Option<IpAddr>,
    /// Source address of masqueraded packets. Masquerading ignores the route's `src` attribute.
    pub(super) masquerade_source: Option<IpAddr>,
}

/// Map from destination prefix to a flag that is true if the egress interface is unprotected.
///
/// A prefix is omitted if its parent prefix has the same flag. Parents are stored before their
/// subnets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct EgressMap {
    boundaries: Vec<(IpNet, bool)>,
}

impl EgressMap {
    pub(super) fn new(mut routes: Vec<EgressRoute>) -> Self {
        // Sort the routes so that each prefix precedes its subnets.
        routes.sort_unstable_by_key(|route| (route.network, route.metric));
        routes.dedup_by_key(|route| route.network);
        let mut enclosing: Vec<EgressRoute> = Vec::new();
        let mut boundaries = Vec::new();
        for route in routes {
            while enclosing.last().is_some_and(|outer| !outer.network.contains(&route.network)) {
                enclosing.pop();
            }
            if route.unprotected != enclosing.last().is_some_and(|outer| outer.unprotected) {
                boundaries.push((route.network, route.unprotected));
            }
            enclosing.push(route);
        }
        Self { boundaries }
    }

    /// Determines which parts of `network` are routed through unprotected interfaces.
    ///
    /// Yields `(prefix, is_unprotected)` pairs, starting with `network` itself. A subnet is
    /// included only if its flag differs from the flag of the enclosing prefix.
    pub(super) fn classify_subnets(&self, network: IpNet) -> impl Iterator<Item = (IpNet, bool)> {
        let enclosing = |(other, _): &&(IpNet, bool)| other.contains(&network);
        let whole = self.boundaries.iter().rfind(enclosing);
        let parts = self
            .boundaries
            .iter()
            .filter(move |(other, _)| *other != network && network.contains(other));
        std::iter::once((network, whole.is_some_and(|(_, unprotected)| *unprotected)))
            .chain(parts.copied())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(text: &str) -> IpNet {
        text.parse().expect("a network")
    }

    fn egress_map(routes: &[(&str, u32, bool)]) -> EgressMap {
        let routes = routes.iter().map(|(text, metric, unprotected)| EgressRoute {
            source: None,
            masquerade_source: None,
            network: network(text),
            metric: *metric,
            unprotected: *unprotected,
        });
        EgressMap::new(routes.collect())
    }

    #[test]
    fn keeps_only_prefixes_where_egress_changes() {
        let map = egress_map(&[
            ("10.9.0.0/16", 0, false),
            ("0.0.0.0/0", 100, false),
            ("0.0.0.0/0", 600, true),
            ("10.7.0.0/16", 0, true),
            ("10.7.8.0/24", 0, true),
            ("10.7.9.0/24", 0, false),
        ]);
        let inside = |text| map.classify_subnets(network(text)).collect::<Vec<_>>();
        assert_eq!(
            inside("10.0.0.0/8"),
            [
                (network("10.0.0.0/8"), false),
                (network("10.7.0.0/16"), true),
                (network("10.7.9.0/24"), false),
            ]
        );
        assert_eq!(inside("10.7.8.0/25"), [(network("10.7.8.0/25"), true)]);
        assert_eq!(inside("10.7.9.0/25"), [(network("10.7.9.0/25"), false)]);
        assert_eq!(inside("fd00::/16"), [(network("fd00::/16"), false)]);
    }

    #[test]
    fn default_route_classifies_remaining_prefixes() {
        let map = egress_map(&[("0.0.0.0/0", 0, true), ("10.9.0.0/16", 0, false)]);
        let all: Vec<_> = map.classify_subnets(network("10.0.0.0/8")).collect();
        assert_eq!(all, [(network("10.0.0.0/8"), true), (network("10.9.0.0/16"), false)]);
    }
}
