//! Splits the rules of an ACL into batches that each fit in one SecurityAssociation.

use std::collections::BTreeMap;

use ipnet::IpNet;

use super::rules::GroupRule;
use crate::import::cisco_ios::rule::Rule;

/// Maximum number of rules per SecurityAssociation, reserving one for the rule that exempts
/// multicast rekeys.
const MOST_RULES: usize = crds::policy::MOST_RULES - 1;
/// An experimental protocol number (RFC 3692), which ACLs are not expected to use.
const UNUSED_PROTOCOL: u8 = 253;

/// A group's remaining capacity for permit rules, SAs and policy entries.
#[derive(Debug)]
pub(super) struct Room {
    permits: usize,
    associations: usize,
    entries: usize,
}

impl Room {
    /// Returns the full budget of an empty group.
    pub(super) const fn of_a_group() -> Self {
        Self {
            permits: operator_core::group::MOST_PERMITS,
            associations: operator_core::group::MOST_SECURITY_ASSOCIATIONS,
            // Reserve one entry for the multicast rekey exemption.
            entries: crds::policy::MOST_ENTRIES - 1,
        }
    }

    /// Deducts `rule` from the budget. Returns `None` if the rule does not fit.
    fn take(&mut self, rule: &GroupRule) -> Option<()> {
        let ranges = |ports: &[(u16, u16)]| ports.len().max(1);
        let pairs = ranges(&rule.rule.source_ports) * ranges(&rule.rule.destination_ports);
        let entries = self.entries.checked_sub(pairs * rule.size())?;
        if rule.rule.permit {
            let permits = self.permits.checked_sub(1)?;
            let associations = self.associations.checked_sub(2 * rule.size())?;
            (self.permits, self.associations) = (permits, associations);
        }
        self.entries = entries;
        Some(())
    }
}

/// Splits rules into batches that each fit in one SecurityAssociation. Also returns the line
/// numbers of rules that exceed the group's budget.
///
/// Every batch needs a permit rule. A deny-only batch gets a narrow filler rule for packets that
/// another permit entry encrypts anyway.
pub(super) fn portions(
    rules: Vec<GroupRule>,
    room: &mut Room,
) -> (Vec<Vec<GroupRule>>, Vec<usize>) {
    let mut portions: Vec<Vec<GroupRule>> = Vec::new();
    let mut portion: Vec<GroupRule> = Vec::new();
    let mut size: usize = 0;
    let mut left_out = Vec::new();
    let all: Vec<Rule> = rules.iter().map(|it| it.rule.clone()).collect();
    let permits = |portion: &[GroupRule]| portion.iter().any(|it| it.rule.permit);
    for rule in rules {
        let reserved = usize::from(!rule.rule.permit && !permits(&portion));
        if size + rule.size() + reserved > MOST_RULES {
            size = 0;
            portions.push(std::mem::take(&mut portion));
        }
        if room.take(&rule).is_none() {
            left_out.push(rule.rule.line);
            left_out.extend(rule.rule.joined);
            continue;
        }
        size += rule.size();
        portion.push(rule);
    }
    portions.push(portion);
    let any_permit = portions.iter().any(|portion| permits(portion));
    for portion in &mut portions {
        if permits(portion) || portion.is_empty() {
            continue;
        }
        let more = any_permit.then(|| few_packets(&all)).flatten();
        match more.filter(|rule| room.take(rule).is_some()) {
            Some(rule) => portion.push(rule),
            None => {
                left_out.extend(portion.iter().map(|it| it.rule.line));
                portion.clear();
            }
        }
    }
    portions.retain(|portion| !portion.is_empty());
    left_out.sort_unstable();
    left_out.dedup();
    (portions, left_out)
}

/// Finds a host-to-host permit rule whose packets are permitted by some entry and denied by none.
fn few_packets(all: &[Rule]) -> Option<GroupRule> {
    let (permits, denies): (Vec<&Rule>, Vec<&Rule>) = all.iter().partition(|rule| rule.permit);
    permits.into_iter().find_map(|permit| {
        let text = format!(
            "a subset of `{}`, because each SecurityAssociation needs a permit rule",
            permit.text
        );
        hosts(permit.source)
            .flat_map(|source| {
                let same = permit.destination.contains(&source).then_some(source);
                same.into_iter()
                    .chain(hosts(permit.destination))
                    .map(move |destination| (source, destination))
            })
            .map(|(source, destination)| Rule {
                text: text.clone(),
                protocol: permit.protocol.or(Some(UNUSED_PROTOCOL)),
                source,
                destination,
                ..permit.clone()
            })
            .find(|rule| !denies.iter().any(|deny| deny.overlaps(rule)))
            .map(GroupRule::alone)
    })
}

/// Returns up to 12 host addresses in `net`, starting with its last address.
fn hosts(net: IpNet) -> impl Iterator<Item = IpNet> {
    let last = IpNet::from(net.broadcast());
    let halves = (net.prefix_len()..net.max_prefix_len())
        .filter_map(move |length| net.subnets(length.saturating_add(1)).ok()?.next())
        .map(|half| IpNet::from(half.broadcast()));
    std::iter::once(last).chain(halves).take(12)
}

/// Reduces the number of rules by aggregating adjacent prefixes within each run of entries with the
/// same action.
pub(super) fn summarised(rules: Vec<Rule>) -> Vec<Rule> {
    rules
        .chunk_by(|one, other| one.permit == other.permit)
        .flat_map(|run| {
            let by_source = joined(run, |rule| &mut rule.source);
            joined(&by_source, |rule| &mut rule.destination)
        })
        .collect()
}

/// Merges rules that differ only in the prefix (source or destination) selected by `side`.
fn joined(rules: &[Rule], end: fn(&mut Rule) -> &mut IpNet) -> Vec<Rule> {
    /// The index of the first rule in a mergeable set, and each rule with its differing prefix.
    type Group<'a> = (usize, Vec<(IpNet, &'a Rule)>);
    let mut groups: BTreeMap<String, Group<'_>> = BTreeMap::new();
    for (index, rule) in rules.iter().enumerate() {
        let mut rest = rule.clone();
        let net = std::mem::take(end(&mut rest));
        let ports = (&rest.source_ports, &rest.destination_ports);
        let key = format!(
            "{:?}",
            (rest.protocol, rest.source, rest.destination, ports)
        );
        let (_, same) = groups.entry(key).or_insert_with(|| (index, Vec::new()));
        same.push((net, rule));
    }
    let mut groups: Vec<_> = groups.into_values().collect();
    groups.sort_by_key(|(index, _)| *index);
    let mut all = Vec::new();
    for (_, same) in groups {
        let nets: Vec<IpNet> = same.iter().map(|(net, _)| *net).collect();
        for whole in IpNet::aggregate(&nets) {
            let mut parts = same.iter().filter(|(net, _)| whole.contains(net));
            let Some((_, first)) = parts.next() else {
                continue;
            };
            let mut rule = Rule::clone(first);
            *end(&mut rule) = whole;
            for (_, part) in parts {
                rule.joined.push(part.line);
                rule.joined.extend(&part.joined);
            }
            all.push(rule);
        }
    }
    all
}
