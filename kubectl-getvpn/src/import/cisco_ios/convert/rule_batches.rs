//! Splits the rules of an ACL into batches that each fit in one SecurityAssociation.

use std::collections::BTreeMap;

use ipnet::IpNet;

use super::rules::GroupRule;
use crate::import::cisco_ios::rule::AclRule;

/// Maximum number of imported rules per SecurityAssociation. This leaves room for one more rule,
/// which exempts multicast rekeys from encryption.
const MAX_RULES_PER_ASSOCIATION: usize = crds::policy::MAX_RULES - 1;
/// An experimental protocol number (RFC 3692), which ACLs are not expected to use.
const UNUSED_PROTOCOL: u8 = 253;

/// A group's remaining capacity for permit rules, SAs and policy entries.
#[derive(Debug)]
pub(super) struct RuleBudget {
    permits: usize,
    associations: usize,
    entries: usize,
}

impl RuleBudget {
    /// Returns the capacity of a group that has no rules yet.
    pub(super) const fn for_empty_group() -> Self {
        Self {
            permits: operator_core::resources::group::MAX_PERMIT_RULES,
            associations: operator_core::resources::group::MAX_SECURITY_ASSOCIATIONS,
            // Reserve one policy entry for the rule that exempts multicast rekeys from encryption.
            entries: crds::policy::MAX_ENTRIES - 1,
        }
    }

    /// Subtracts the capacity that `rule` needs. Returns `None` if the rule would exceed the
    /// group's limits.
    fn reserve_capacity(&mut self, rule: &GroupRule) -> Option<()> {
        let ranges = |ports: &[(u16, u16)]| ports.len().max(1);
        let pairs = ranges(&rule.rule.source_ports) * ranges(&rule.rule.destination_ports);
        let entries = self.entries.checked_sub(pairs * rule.policy_rule_count())?;
        if rule.rule.permit {
            let permits = self.permits.checked_sub(1)?;
            let associations = self.associations.checked_sub(2 * rule.policy_rule_count())?;
            (self.permits, self.associations) = (permits, associations);
        }
        self.entries = entries;
        Some(())
    }
}

/// Splits rules into batches, one per SecurityAssociation. Omits rules that exceed the group's
/// limits, and returns their line numbers.
///
/// A SecurityAssociation without a permit rule is invalid. A batch of only deny rules therefore
/// gets a placeholder permit rule, for traffic that is encrypted anyway.
pub(super) fn split_into_batches(
    rules: Vec<GroupRule>,
    budget: &mut RuleBudget,
) -> (Vec<Vec<GroupRule>>, Vec<usize>) {
    let mut batches: Vec<Vec<GroupRule>> = Vec::new();
    let mut batch: Vec<GroupRule> = Vec::new();
    let mut size: usize = 0;
    let mut omitted_lines = Vec::new();
    let all: Vec<AclRule> = rules.iter().map(|it| it.rule.clone()).collect();
    let has_permit = |batch: &[GroupRule]| batch.iter().any(|it| it.rule.permit);
    for rule in rules {
        let reserved = usize::from(!rule.rule.permit && !has_permit(&batch));
        if size + rule.policy_rule_count() + reserved > MAX_RULES_PER_ASSOCIATION {
            size = 0;
            batches.push(std::mem::take(&mut batch));
        }
        if budget.reserve_capacity(&rule).is_none() {
            omitted_lines.push(rule.rule.line);
            omitted_lines.extend(rule.rule.merged_lines);
            continue;
        }
        size += rule.policy_rule_count();
        batch.push(rule);
    }
    batches.push(batch);
    let any_permit = batches.iter().any(|batch| has_permit(batch));
    for batch in &mut batches {
        if has_permit(batch) || batch.is_empty() {
            continue;
        }
        let filler = any_permit.then(|| build_placeholder_permit_rule(&all)).flatten();
        match filler.filter(|rule| budget.reserve_capacity(rule).is_some()) {
            Some(rule) => batch.push(rule),
            None => {
                omitted_lines.extend(batch.iter().map(|it| it.rule.line));
                batch.clear();
            }
        }
    }
    batches.retain(|batch| !batch.is_empty());
    omitted_lines.sort_unstable();
    omitted_lines.dedup();
    (batches, omitted_lines)
}

/// Builds a placeholder permit rule for a SecurityAssociation that has only deny rules.
///
/// The rule matches one pair of hosts whose traffic is already encrypted, so it has no effect.
fn build_placeholder_permit_rule(all: &[AclRule]) -> Option<GroupRule> {
    let (permits, denies): (Vec<&AclRule>, Vec<&AclRule>) =
        all.iter().partition(|rule| rule.permit);
    permits.into_iter().find_map(|permit| {
        let text = format!(
            "a subset of `{}`, because each SecurityAssociation needs a permit rule",
            permit.text
        );
        pick_host_addresses(permit.source)
            .flat_map(|source| {
                let same = permit.destination.contains(&source).then_some(source);
                same.into_iter()
                    .chain(pick_host_addresses(permit.destination))
                    .map(move |destination| (source, destination))
            })
            .map(|(source, destination)| AclRule {
                text: text.clone(),
                protocol: permit.protocol.or(Some(UNUSED_PROTOCOL)),
                source,
                destination,
                ..permit.clone()
            })
            .find(|rule| !denies.iter().any(|deny| deny.overlaps(rule)))
            .map(GroupRule::new_one_way)
    })
}

/// Returns up to 12 host addresses in `net`, starting with its last address.
fn pick_host_addresses(net: IpNet) -> impl Iterator<Item = IpNet> {
    let last = IpNet::from(net.broadcast());
    let halves = (net.prefix_len()..net.max_prefix_len())
        .filter_map(move |length| net.subnets(length.saturating_add(1)).ok()?.next())
        .map(|half| IpNet::from(half.broadcast()));
    std::iter::once(last).chain(halves).take(12)
}

/// Aggregates adjacent prefixes to reduce the number of rules. Only consecutive rules with the same
/// action are merged.
pub(super) fn aggregate_rules(rules: Vec<AclRule>) -> Vec<AclRule> {
    rules
        .chunk_by(|one, other| one.permit == other.permit)
        .flat_map(|run| {
            let by_source = merge_prefixes(run, |rule| &mut rule.source);
            merge_prefixes(&by_source, |rule| &mut rule.destination)
        })
        .collect()
}

/// Merges rules that differ only in one prefix. `side` selects either the source prefix or the
/// destination prefix.
fn merge_prefixes(rules: &[AclRule], side: fn(&mut AclRule) -> &mut IpNet) -> Vec<AclRule> {
    /// Rules that differ only in one prefix, as `(index of the first rule, [(prefix, rule)])`.
    type MergeableRules<'a> = (usize, Vec<(IpNet, &'a AclRule)>);
    let mut groups: BTreeMap<String, MergeableRules<'_>> = BTreeMap::new();
    for (index, rule) in rules.iter().enumerate() {
        let mut rest = rule.clone();
        let net = std::mem::take(side(&mut rest));
        let ports = (&rest.source_ports, &rest.destination_ports);
        let key = format!("{:?}", (rest.protocol, rest.source, rest.destination, ports));
        let (_, members) = groups.entry(key).or_insert_with(|| (index, Vec::new()));
        members.push((net, rule));
    }
    let mut groups: Vec<_> = groups.into_values().collect();
    groups.sort_by_key(|(index, _)| *index);
    let mut all = Vec::new();
    for (_, members) in groups {
        let nets: Vec<IpNet> = members.iter().map(|(net, _)| *net).collect();
        for aggregate in IpNet::aggregate(&nets) {
            let mut parts = members.iter().filter(|(net, _)| aggregate.contains(net));
            let Some((_, first)) = parts.next() else {
                continue;
            };
            let mut rule = AclRule::clone(first);
            *side(&mut rule) = aggregate;
            for (_, part) in parts {
                rule.merged_lines.push(part.line);
                rule.merged_lines.extend(&part.merged_lines);
            }
            all.push(rule);
        }
    }
    all
}
