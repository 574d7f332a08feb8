//! Keeps separate routing rule lists for packets with a known source and for unbound sockets.
//!
//! An unbound socket is routed by destination alone and gets the route's preferred source address.
//! Forwarded packets and packets from bound sockets must also match the entry's source. `goto`
//! rules select between the two lists.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use gm_core::ip::Family;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::routing_plan::{MAIN_TABLE, Rule};

/// Joins the rule lists for unknown and known sources of one IP version. Packets with
/// `translated_mark` use the list for unknown sources, because NAT will give them an address of
/// this host.
pub(super) fn join(
    family: Family,
    unknown: Vec<Rule>,
    known: Vec<Rule>,
    translated_mark: Option<u32>,
) -> Vec<Rule> {
    if known.is_empty() {
        return unknown;
    }
    let onward = |source: Option<IpNet>, places: usize| Rule {
        source,
        onward: Some(u32::try_from(places).unwrap_or(u32::MAX)),
        ..Rule::new(family, MAIN_TABLE)
    };
    let mut joined = match family {
        // In IPv4, a lookup without a source uses the address 0.0.0.0.
        Family::V4 => vec![
            onward(Some(Ipv4Net::from(Ipv4Addr::UNSPECIFIED).into()), 2),
            onward(None, unknown.len() + 2),
        ],
        // In IPv6, a lookup without a source matches no rule that has a source. Every other lookup
        // matches one of these two `/1` prefixes.
        Family::V6 => [(0, 3), (0x8000, 2)]
            .map(|(first, places)| {
                let half = Ipv6Net::new(Ipv6Addr::new(first, 0, 0, 0, 0, 0, 0, 0), 1);
                onward(half.ok().map(IpNet::V6), unknown.len() + places)
            })
            .to_vec(),
    };
    if translated_mark.is_some() {
        let translated = Rule {
            mark: translated_mark,
            ..onward(None, joined.len() + 1)
        };
        joined.insert(0, translated);
    }
    joined.extend(unknown);
    joined.push(onward(None, known.len() + 1));
    joined.extend(known);
    joined.push(onward(None, 0));
    joined
}

/// Returns the indices of `rules` in installation order, with `goto` targets first. Rules are
/// deleted in the reverse order.
pub(super) fn order(rules: &[Rule]) -> Vec<usize> {
    let ends = rules
        .iter()
        .enumerate()
        .filter(|(_, rule)| rule.onward == Some(0));
    let known: Vec<RangeInclusive<usize>> = ends
        .filter_map(|(end, _)| {
            let leads_here = |at: &usize| {
                let places = rules.get(*at).and_then(|rule| rule.onward);
                places.is_some_and(|places| usize::try_from(places) == Ok(end - at))
            };
            let before = (0..end).rfind(leads_here)?;
            Some(before + 1..=end)
        })
        .collect();
    let mut order: Vec<usize> = (0..rules.len()).collect();
    order.sort_by_key(|at| !known.iter().any(|places| places.contains(at)));
    order
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_jump_leads_to_the_begin_of_a_list_or_behind_both_and_targets_are_made_first() {
        for family in [Family::V4, Family::V6] {
            let list = |tables: std::ops::Range<u32>| -> Vec<Rule> {
                tables.map(|table| Rule::new(family, table)).collect()
            };
            let rules = join(family, list(10..13), list(20..22), None);
            let to = |at: usize| {
                let places = rules[at].onward.expect("a jump");
                at + usize::try_from(places).expect("offset fits usize")
            };
            assert_eq!((rules[2].table, rules[6].table), (10, 20));
            let first = if family == Family::V4 { 2 } else { 6 };
            assert_eq!([to(0), to(1), to(5), to(8)], [first, 6, 8, 8]);
            assert_eq!(order(&rules), [6, 7, 8, 0, 1, 2, 3, 4, 5]);
            assert_eq!(join(family, list(10..13), Vec::new(), None), list(10..13));
            let marked = join(family, list(10..13), list(20..22), Some(9));
            assert_eq!((marked[0].onward, marked[3].table), (Some(3), 10));
            assert_eq!(marked[1..], rules);
        }
    }
}
