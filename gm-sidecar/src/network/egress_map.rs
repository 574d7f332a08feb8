//! Summarizes which prefixes the main table routes through protected and unprotected interfaces.
//!
//! A gateway may have a full Internet table in which nearly all routes use the same interface. The
//! summary therefore keeps only prefixes that are classified differently from their enclosing
//! prefix.

use ipnet::IpNet;

/// A main-table route, classified by its egress interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Way {
    pub(super) network: IpNet,
    /// Route metric. Of several routes to one network, the lowest metric wins.
    pub(super) metric: u32,
    /// Whether the route's egress interface is unprotected.
    pub(super) elsewhere: bool,
}

/// Prefixes at which egress switches between protected and unprotected interfaces. Each prefix
/// precedes its subnets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Ways {
    turns: Vec<(IpNet, bool)>,
}

impl Ways {
    pub(super) fn new(mut routes: Vec<Way>) -> Self {
        // Sorting puts each prefix before its subnets.
        routes.sort_unstable_by_key(|way| (way.network, way.metric));
        routes.dedup_by_key(|way| way.network);
        let mut around: Vec<Way> = Vec::new();
        let mut turns = Vec::new();
        for way in routes {
            while around
                .last()
                .is_some_and(|outer| !outer.network.contains(&way.network))
            {
                around.pop();
            }
            if way.elsewhere != around.last().is_some_and(|outer| outer.elsewhere) {
                turns.push((way.network, way.elsewhere));
            }
            around.push(way);
        }
        Self { turns }
    }

    /// Returns `network`, followed by its subnets whose egress differs. Each prefix is paired with
    /// whether its egress interface is unprotected.
    pub(super) fn inside(&self, network: IpNet) -> impl Iterator<Item = (IpNet, bool)> {
        let around = |(other, _): &&(IpNet, bool)| other.contains(&network);
        let whole = self.turns.iter().rfind(around);
        let parts = self
            .turns
            .iter()
            .filter(move |(other, _)| *other != network && network.contains(other));
        std::iter::once((network, whole.is_some_and(|(_, elsewhere)| *elsewhere)))
            .chain(parts.copied())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(text: &str) -> IpNet {
        text.parse().expect("a network")
    }

    fn ways(routes: &[(&str, u32, bool)]) -> Ways {
        let routes = routes.iter().map(|(text, metric, elsewhere)| Way {
            network: network(text),
            metric: *metric,
            elsewhere: *elsewhere,
        });
        Ways::new(routes.collect())
    }

    #[test]
    fn only_networks_at_which_the_way_changes_are_kept() {
        let known = ways(&[
            ("10.9.0.0/16", 0, false),
            ("0.0.0.0/0", 100, false),
            ("0.0.0.0/0", 600, true),
            ("10.7.0.0/16", 0, true),
            ("10.7.8.0/24", 0, true),
            ("10.7.9.0/24", 0, false),
        ]);
        let inside = |text| known.inside(network(text)).collect::<Vec<_>>();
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
    fn a_default_route_says_where_everything_else_is() {
        let known = ways(&[("0.0.0.0/0", 0, true), ("10.9.0.0/16", 0, false)]);
        let all: Vec<_> = known.inside(network("10.0.0.0/8")).collect();
        assert_eq!(
            all,
            [
                (network("10.0.0.0/8"), true),
                (network("10.9.0.0/16"), false)
            ]
        );
    }
}
