//! Replaces long lists of routing rules with routing tables, for speed.
//!
//! Unless a packet has a cached route, the kernel scans the rules linearly. Source validation adds
//! a second scan for inbound packets. In contrast, a table lookup stays fast as the number of
//! networks grows.
//!
//! Consecutive rules that differ only in the destination they match become one rule and one table.
//! The table's longest-prefix match gives the same result as the original rules.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use gm_core::ip::Family;
use ipnet::IpNet;

use super::host_routes::supernets;
use super::known_sources;
use super::routing_plan::{
    MAIN_TABLE_ID, Route, RouteKind, RoutingPlan, RoutingRule, default_route_prefix,
};

/// Whether our routing tables have even or odd IDs.
///
/// Each routing update builds new tables with the opposite parity, so it never modifies a table
/// that is in use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum TableParity {
    #[default]
    Even,
    Odd,
}

impl TableParity {
    pub(super) fn opposite(self) -> Self {
        match self {
            Self::Even => Self::Odd,
            Self::Odd => Self::Even,
        }
    }
}

impl RoutingPlan {
    /// Replaces each run of rules that differ only in destination with one rule and one routing
    /// table.
    ///
    /// `tunnel_table` is the ID of the table that routes into the TUN device. The next ID is
    /// reserved, so new tables start at `tunnel_table + 2` or above.
    ///
    /// Set `has_later_rules` if third-party rules follow ours. The `lookup main` rules for
    /// plaintext destinations are then kept.
    pub(super) fn merge_rules_into_tables(
        mut self,
        tunnel_table: u32,
        parity: TableParity,
        has_later_rules: bool,
    ) -> Self {
        let first = tunnel_table.saturating_add(2 + parity as u32);
        let mut tables = (first..).step_by(2);
        let list = std::mem::take(&mut self.rules);
        let by_source = std::mem::take(&mut self.by_source);
        let mut compacted = Vec::new();
        for family in [Family::V4, Family::V6] {
            let mut compact_family = |list: &[RoutingRule]| {
                let of_family = list.iter().filter(|rule| rule.family == family);
                let list = of_family.cloned().collect();
                self.merge_rules_of_family(list, tunnel_table, &mut tables, has_later_rules)
            };
            let known = compact_family(&by_source);
            // `known` holds the rules for packets that already have a source address. If there are
            // any, only packets from unbound sockets reach `list`. Those packets have no source
            // address yet, so drop the rules in `list` that require one.
            let is_reachable = |rule: &&RoutingRule| known.is_empty() || rule.source.is_none();
            let list: Vec<RoutingRule> = list.iter().filter(is_reachable).cloned().collect();
            let unknown = compact_family(&list);
            compacted.extend(known_sources::combine_rule_lists(
                family,
                unknown,
                known,
                self.translated_mark,
            ));
        }
        self.rules = compacted;
        if self.rules.iter().all(|rule| rule.table != tunnel_table) {
            self.routes.retain(|route| route.table != tunnel_table);
        }
        self
    }

    /// Merges the rules of one IP version into routing tables. Consecutive rules share a table if
    /// they have the same source and match only on addresses.
    fn merge_rules_of_family(
        &mut self,
        mut list: Vec<RoutingRule>,
        tunnel_table: u32,
        tables: &mut impl Iterator<Item = u32>,
        has_later_rules: bool,
    ) -> Vec<RoutingRule> {
        // Rules can merge only if they are adjacent and have the same source prefix. Consecutive
        // rules that select the same table form a run, and their order does not matter. Sort each
        // run by source prefix.
        //
        // Rules that can merge with the previous run go first. Other mergeable rules go last, where
        // they may merge with the next run.
        let mut previous_source = None;
        let mut remaining = list.len();
        for same in list.chunk_by_mut(|one, next| one.table == next.table) {
            let mut same_source: HashMap<Option<IpNet>, usize> = HashMap::new();
            for source in
                same.iter().filter_map(|rule| rule.source_prefix_if_mergeable(tunnel_table))
            {
                *same_source.entry(source).or_default() += 1;
            }
            remaining -= same.len();
            let all = same.len();
            same.sort_by_cached_key(|rule| {
                let source = rule.source_prefix_if_mergeable(tunnel_table);
                let count = source.and_then(|source| same_source.get(&source).copied());
                let rank = match count {
                    Some(_) if source == previous_source => 0,
                    // In the last run of rules, sort the most common source prefix first.
                    _ if remaining == 0 => 1 + all - count.unwrap_or(0),
                    _ => 1 + count.unwrap_or(0),
                };
                (rank, source)
            });
            previous_source =
                same.last().and_then(|rule| rule.source_prefix_if_mergeable(tunnel_table));
        }
        let mut compacted = Vec::new();
        let mut rest = list.as_slice();
        while let Some(first) = rest.first() {
            let source = first.source_prefix_if_mergeable(tunnel_table);
            let same_source = rest.iter().take_while(|rule| {
                source.is_some() && rule.source_prefix_if_mergeable(tunnel_table) == source
            });
            let (run, after) = rest.split_at(same_source.count().max(1));
            let matched_later = |network: IpNet| {
                has_later_rules
                    || after.iter().any(|rule| rule.table == tunnel_table && rule.overlaps(network))
            };
            if run.len() > 1
                && let Some(table) = tables.next()
            {
                compacted.extend(self.convert_rules_to_routes(
                    run,
                    tunnel_table,
                    table,
                    matched_later,
                ));
            } else {
                compacted.extend_from_slice(run);
            }
            rest = after;
        }
        compacted
    }

    /// Converts consecutive routing rules into routes in `table`. Returns the rules that are still
    /// needed.
    ///
    /// A rule for a plaintext destination becomes a `throw` route, which makes the kernel continue
    /// with the next rule. `matched_later` returns whether a later rule could then match that
    /// destination. If so, the original rule is kept as well.
    fn convert_rules_to_routes(
        &mut self,
        run: &[RoutingRule],
        tunnel_table: u32,
        table: u32,
        matched_later: impl Fn(IpNet) -> bool,
    ) -> Vec<RoutingRule> {
        let into_table = |rule: &RoutingRule| RoutingRule {
            source: rule.source,
            ..RoutingRule::new(rule.family, table)
        };
        let mut remaining: Vec<RoutingRule> = run.first().map(into_table).into_iter().collect();
        let sources: HashMap<IpNet, Option<IpAddr>> = self
            .routes
            .iter()
            .filter(|route| route.table == tunnel_table)
            .map(|route| (route.destination, route.preferred_source))
            .collect();
        let mut decided = HashSet::new();
        for rule in run {
            let destination = rule.destination_prefix();
            if supernets(destination).any(|network| decided.contains(&network)) {
                continue;
            }
            decided.insert(destination);
            if rule.table == tunnel_table {
                self.routes.push(Route {
                    table,
                    destination,
                    kind: RouteKind::Tunnel,
                    preferred_source: sources.get(&destination).copied().flatten(),
                });
                continue;
            }
            self.routes.push(Route {
                table,
                destination,
                kind: RouteKind::Throw,
                preferred_source: None,
            });
            if matched_later(destination) {
                remaining.push(rule.clone());
            }
        }
        remaining
    }
}

impl RoutingRule {
    /// Returns `Some(self.source)` if the rule can become a route, and `None` otherwise.
    ///
    /// A rule can become a route if it matches only on addresses and selects `tunnel_table` or the
    /// main table.
    fn source_prefix_if_mergeable(&self, tunnel_table: u32) -> Option<Option<IpNet>> {
        let by_addresses = Self {
            source: self.source,
            destination: self.destination,
            ..Self::new(self.family, self.table)
        };
        (*self == by_addresses && [tunnel_table, MAIN_TABLE_ID].contains(&self.table))
            .then_some(self.source)
    }

    fn destination_prefix(&self) -> IpNet {
        self.destination.unwrap_or_else(|| default_route_prefix(self.family))
    }

    /// Returns whether the rule's destination overlaps `network`.
    fn overlaps(&self, network: IpNet) -> bool {
        self.destination_prefix().contains(&network) || network.contains(&self.destination_prefix())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TUNNEL: u32 = 7848;
    const NETWORKS: [Option<&str>; 4] =
        [None, Some("10.0.0.0/8"), Some("10.1.0.0/16"), Some("10.2.0.0/16")];
    const DESTINATIONS: [&str; 4] = ["192.0.2.1", "10.0.0.1", "10.1.0.1", "10.2.0.1"];
    const TCP: u8 = 6;

    fn rule(network: Option<&str>, protocol: Option<u8>, table: u32) -> RoutingRule {
        RoutingRule {
            destination: network.map(|network| network.parse().expect("network")),
            protocol,
            ..RoutingRule::new(Family::V4, table)
        }
    }

    fn plan(rules: Vec<RoutingRule>) -> RoutingPlan {
        let routes = rules
            .iter()
            .filter(|rule| rule.table == TUNNEL)
            .map(|rule| Route {
                table: TUNNEL,
                destination: rule.destination.unwrap_or_else(|| default_route_prefix(Family::V4)),
                kind: RouteKind::Tunnel,
                preferred_source: None,
            })
            .collect();
        RoutingPlan { rules, routes, ..RoutingPlan::default() }
    }

    /// Simulates the kernel's route lookup and returns whether the packet enters the TUN device.
    fn routes_to_tun(plan: &RoutingPlan, destination: IpAddr, protocol: u8) -> bool {
        let matching = plan.rules.iter().filter(|rule| {
            rule.destination.is_none_or(|network| network.contains(&destination))
                && rule.protocol.is_none_or(|expected| expected == protocol)
        });
        for rule in matching {
            let route = plan
                .routes
                .iter()
                .filter(|route| {
                    route.table == rule.table && route.destination.contains(&destination)
                })
                .max_by_key(|route| route.destination.prefix_len());
            match route.map(|route| route.kind) {
                Some(RouteKind::Tunnel) => return true,
                None if rule.table == MAIN_TABLE_ID => return false,
                _ => {}
            }
        }
        false
    }

    /// Checks every list of four rules over four destinations, with and without a protocol match.
    #[test]
    fn compaction_preserves_routing_decisions() {
        let rules: Vec<RoutingRule> = NETWORKS
            .into_iter()
            .flat_map(|network| {
                [MAIN_TABLE_ID, TUNNEL].into_iter().flat_map(move |table| {
                    [None, Some(TCP)]
                        .into_iter()
                        .map(move |protocol| rule(network, protocol, table))
                })
            })
            .collect();
        let mut lists = vec![Vec::new()];
        for _ in 0..4 {
            lists = lists
                .iter()
                .flat_map(|list: &Vec<RoutingRule>| {
                    rules
                        .iter()
                        .map(move |rule| [list.as_slice(), std::slice::from_ref(rule)].concat())
                })
                .collect();
        }
        for list in lists {
            let before = plan(list);
            let after = before.clone().merge_rules_into_tables(TUNNEL, TableParity::Even, false);
            for destination in DESTINATIONS.map(|text| text.parse().expect("address")) {
                for protocol in [TCP, 17] {
                    assert_eq!(
                        routes_to_tun(&after, destination, protocol),
                        routes_to_tun(&before, destination, protocol),
                        "{destination}, protocol {protocol}: {before:?} became {after:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_thousand_networks_are_one_rule_and_two_plans_share_no_table() {
        let networks: Vec<String> =
            (0..1000).map(|number| format!("10.{}.{}.0/24", number / 250, number % 250)).collect();
        let list: Vec<RoutingRule> = networks
            .iter()
            .zip([MAIN_TABLE_ID, TUNNEL].into_iter().cycle())
            .map(|(network, table)| rule(Some(network), None, table))
            .collect();
        let [even, odd] = [TableParity::Even, TableParity::Even.opposite()]
            .map(|parity| plan(list.clone()).merge_rules_into_tables(TUNNEL, parity, false));
        assert_eq!((even.rules.len(), even.routes.len()), (1, 1000));
        assert_ne!(even.rules[0].table, odd.rules[0].table);
        assert!(even.rules[0].table > TUNNEL + 1 && odd.rules[0].table > TUNNEL + 1);
    }

    #[test]
    fn interleaved_reverse_rules_do_not_prevent_merging() {
        let list: Vec<RoutingRule> = ["10.1.0.0/16", "10.2.0.0/16", "10.3.0.0/16"]
            .into_iter()
            .flat_map(|network| {
                let back = RoutingRule {
                    source: Some(network.parse().expect("network")),
                    ..rule(Some("10.9.0.0/16"), None, TUNNEL)
                };
                [rule(Some(network), None, TUNNEL), back]
            })
            .collect();
        let rules = plan(list).merge_rules_into_tables(TUNNEL, TableParity::Even, false).rules;
        assert_eq!(rules.iter().filter(|rule| rule.source.is_none()).count(), 1);
        assert_eq!(rules.len(), 4);
    }

    #[test]
    fn plaintext_and_protected_rules_merge_across_protocol_rules() {
        let ssh = rule(None, Some(TCP), MAIN_TABLE_ID);
        let list = vec![
            ssh.clone(),
            rule(Some("10.1.0.0/16"), None, MAIN_TABLE_ID),
            ssh,
            rule(None, None, TUNNEL),
        ];
        let planned = plan(list).merge_rules_into_tables(TUNNEL, TableParity::Even, false);
        let tables: Vec<u32> = planned.rules.iter().map(|rule| rule.table).collect();
        assert_eq!(tables, [MAIN_TABLE_ID, MAIN_TABLE_ID, TUNNEL + 2]);
    }

    #[test]
    fn plaintext_does_not_fall_through_to_third_party_rules() {
        let list = [Some("10.1.0.0/16"), Some("10.2.0.0/16")];
        let plaintext = list.map(|network| rule(network, None, MAIN_TABLE_ID));
        let rules = |has_later_rules| {
            plan(plaintext.to_vec())
                .merge_rules_into_tables(TUNNEL, TableParity::Even, has_later_rules)
                .rules
        };
        assert_eq!(rules(false).len(), 1);
        assert_eq!(rules(true)[1..], plaintext);
    }

    #[test]
    fn single_rule_is_unchanged() {
        let before = plan(vec![rule(None, None, TUNNEL)]);
        assert_eq!(
            before.clone().merge_rules_into_tables(TUNNEL, TableParity::Even, false),
            before
        );
    }
}
