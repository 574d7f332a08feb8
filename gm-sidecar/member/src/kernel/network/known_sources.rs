//! Selects between two lists of routing rules, depending on whether a packet already has a source
//! address. The selection uses `goto` rules.
//!
//! An unbound socket has no source address yet. Its packets are routed by destination and get the
//! route's preferred source address. All other packets are matched against the access list by both
//! source and destination.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use gm_core::ip::Family;
use gm_firewall::layout::Mark;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::routing_plan::{MAIN_TABLE_ID, RoutingRule};

/// Joins two lists of routing rules, adding `goto` rules that send each packet to one of them.
///
/// Two kinds of packet use the `unknown` list, because their final source address is not known.
/// Packets from unbound sockets have no source address yet. Packets with the fwmark
/// `translated_mark` will get a local source address from SNAT. All other packets use `known`.
pub(super) fn combine_rule_lists(
    family: Family,
    unknown: Vec<RoutingRule>,
    known: Vec<RoutingRule>,
    translated_mark: Option<Mark>,
) -> Vec<RoutingRule> {
    if known.is_empty() {
        return unknown;
    }
    let goto = |source: Option<IpNet>, offset: usize| RoutingRule {
        source,
        goto_offset: Some(u32::try_from(offset).unwrap_or(u32::MAX)),
        ..RoutingRule::new(family, MAIN_TABLE_ID)
    };
    let mut joined = match family {
        // Match on source 0.0.0.0, which means that the packet has no source address yet.
        Family::V4 => vec![
            goto(Some(Ipv4Net::from(Ipv4Addr::UNSPECIFIED).into()), 2),
            goto(None, unknown.len() + 2),
        ],
        // Match on sources `::/1` and `8000::/1`, which together cover all IPv6 addresses. A packet
        // that has no source address yet matches neither.
        Family::V6 => [(0, 3), (0x8000, 2)]
            .map(|(first, offset)| {
                let half = Ipv6Net::new(Ipv6Addr::new(first, 0, 0, 0, 0, 0, 0, 0), 1);
                goto(half.ok().map(IpNet::V6), unknown.len() + offset)
            })
            .to_vec(),
    };
    if translated_mark.is_some() {
        let translated = RoutingRule { mark: translated_mark, ..goto(None, joined.len() + 1) };
        joined.insert(0, translated);
    }
    joined.extend(unknown);
    joined.push(goto(None, known.len() + 1));
    joined.extend(known);
    joined.push(goto(None, 0));
    joined
}

/// Returns the indices of `rules` in installation order, with `goto` targets first. Rules are
/// deleted in the reverse order.
pub(super) fn order_rules_for_installation(rules: &[RoutingRule]) -> Vec<usize> {
    let ends = rules.iter().enumerate().filter(|(_, rule)| rule.goto_offset == Some(0));
    let known: Vec<RangeInclusive<usize>> = ends
        .filter_map(|(end, _)| {
            let jumps_to_end = |index: &usize| {
                let span = rules.get(*index).and_then(|rule| rule.goto_offset);
                span.is_some_and(|span| usize::try_from(span) == Ok(end - index))
            };
            let before = (0..end).rfind(jumps_to_end)?;
            Some(before + 1..=end)
        })
        .collect();
    let mut order: Vec<usize> = (0..rules.len()).collect();
    order.sort_by_key(|index| !known.iter().any(|span| span.contains(index)));
    order
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gotos_target_list_boundaries_and_targets_install_first() {
        for family in [Family::V4, Family::V6] {
            let list = |tables: std::ops::Range<u32>| -> Vec<RoutingRule> {
                tables.map(|table| RoutingRule::new(family, table)).collect()
            };
            let rules = combine_rule_lists(family, list(10..13), list(20..22), None);
            let target = |index: usize| {
                let offset = rules[index].goto_offset.expect("a jump");
                index + usize::try_from(offset).expect("offset fits usize")
            };
            assert_eq!((rules[2].table, rules[6].table), (10, 20));
            let first = if family == Family::V4 { 2 } else { 6 };
            assert_eq!([target(0), target(1), target(5), target(8)], [first, 6, 8, 8]);
            assert_eq!(order_rules_for_installation(&rules), [6, 7, 8, 0, 1, 2, 3, 4, 5]);
            assert_eq!(combine_rule_lists(family, list(10..13), Vec::new(), None), list(10..13));
            let marked =
                combine_rule_lists(family, list(10..13), list(20..22), Some(Mark::own(None)));
            assert_eq!((marked[0].goto_offset, marked[3].table), (Some(3), 10));
            assert_eq!(marked[1..], rules);
        }
    }
}
