//! Explains whether a packet would be encrypted, based on local manifest files.
//!
//! Three things are checked, in order: the member's exemptions (`bypass`), the group's rules, and
//! whether the member encrypts outbound traffic at all (`direction`).

mod bypass;
mod links;
mod pods;
mod query;

use std::fmt;

use crds::feed::FlowDirection;
use crds::policy::{Action, Direction, GroupPolicy, Rule};
use crds::v1alpha1::{GroupMember, MemberDirection};
use operator_core::resources::rule_expansion::{reverse_rule, rule_covers};
use operator_core::traffic::explain::{PolicyMatch, rules_in_order};
use serde::Serialize;

pub(crate) use links::explain_packet_over_link;
pub(crate) use pods::{PacketEndpoint, SelectablePod, explain_packet_between};
pub(crate) use query::{PacketQuery, parse_protocol};

use bypass::{Peer, describe_bypasses, list_bypasses};
use query::RuleMatch;
use testbed::error::LabError;
use testbed::plan::LabPlan;
use testbed::resources::ValidatedManifests;

/// UDP ports used for registrations and rekeys.
const REGISTRATION_PORTS: [u16; 2] = [848, 4500];

/// An explanation of how a group member handles an outbound packet.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PacketExplanation {
    groups: Vec<String>,
    /// Name of the GroupMember that sends the packet. `None` if the explanation is not specific to
    /// one GroupMember.
    group_member: Option<String>,
    result: String,
}

impl fmt::Display for PacketExplanation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.groups.join(" and "))?;
        if let Some(member) = &self.group_member {
            write!(formatter, ", sent by `{member}`")?;
        }
        write!(formatter, ": {}", self.result)
    }
}

/// Explains how each group handles a packet. Also covers members that belong to several groups at
/// once.
///
/// Fails if the packet mixes address families or a policy cannot be built.
pub(crate) fn explain(
    resources: &ValidatedManifests,
    query: &PacketQuery,
) -> Result<Vec<PacketExplanation>, LabError> {
    query.validate()?;
    let policies = resources
        .groups
        .iter()
        .map(|group| resources.build_policy(group.metadata.name.as_deref().unwrap_or_default()))
        .collect::<Result<Vec<_>, _>>()?;
    let mut lines = Vec::new();
    for policy in &policies {
        lines.extend(explain_outbound_packet(resources, &[policy], query));
    }
    for combination in find_group_combinations(resources, &policies) {
        lines.extend(explain_outbound_packet(resources, &combination, query));
    }
    Ok(lines)
}

/// Returns the list of groups of each member that has joined two or more groups. Each list is in
/// that member's configured order. Duplicate lists are omitted.
///
/// If no member has joined several groups, returns a single list of all groups.
fn find_group_combinations<'a>(
    resources: &ValidatedManifests,
    policies: &'a [GroupPolicy],
) -> Vec<Vec<&'a GroupPolicy>> {
    if policies.len() < 2 {
        return Vec::new();
    }
    let mut found: Vec<Vec<&GroupPolicy>> = Vec::new();
    let members = LabPlan::new(resources, None).map(|plan| plan.members).unwrap_or_default();
    for member in members {
        let mut groups: Vec<&GroupPolicy> = Vec::new();
        for (index, _) in &member.memberships {
            groups.extend(policies.get(*index));
        }
        if groups.len() > 1 && !found.contains(&groups) {
            found.push(groups);
        }
    }
    if found.is_empty() {
        found.push(policies.iter().collect());
    }
    found
}

/// Explains how members of the given groups handle an outbound packet. Returns one explanation per
/// GroupMember if the results differ.
fn explain_outbound_packet(
    resources: &ValidatedManifests,
    policies: &[&GroupPolicy],
    query: &PacketQuery,
) -> Vec<PacketExplanation> {
    let explanation = |group_member, result: &str| PacketExplanation {
        groups: policies.iter().map(|policy| policy.name.clone()).collect(),
        group_member,
        result: result.to_owned(),
    };
    let joins = |it: &&GroupMember| {
        policies.iter().any(|policy_ref| policy_ref.name == it.spec.group_ref.name)
    };
    let members: Vec<&GroupMember> = resources.members.iter().filter(joins).collect();
    if policies.len() > 1 || members.is_empty() {
        let verdict = describe_packet_verdict(policies, &members, query, Peer::Unknown);
        return vec![explanation(None, &verdict)];
    }
    let verdicts: Vec<String> = members
        .iter()
        .map(|member| describe_packet_verdict(policies, &[*member], query, Peer::Unknown))
        .collect();
    match verdicts.split_first() {
        Some((first, others)) if others.iter().all(|other| other == first) => {
            vec![explanation(None, first)]
        }
        _ => members
            .iter()
            .zip(&verdicts)
            .map(|(member, verdict)| explanation(member.metadata.name.clone(), verdict))
            .collect(),
    }
}

/// Describes which bypass entry or group rule applies to a packet. Bypass entries take precedence.
///
/// If the user omitted details such as the ports, several rules may apply. The description then
/// lists each of them with its condition.
fn describe_packet_verdict(
    policies: &[&GroupPolicy],
    members: &[&GroupMember],
    query: &PacketQuery,
    peer: Peer,
) -> String {
    let bypasses = list_bypasses(members, query, FlowDirection::Outbound, peer);
    describe_bypasses(bypasses, "leaves it unencrypted", &describe_rules(policies, members, query))
}

fn describe_rules(
    policies: &[&GroupPolicy],
    members: &[&GroupMember],
    query: &PacketQuery,
) -> String {
    let mut output = String::new();
    for policy in policies {
        let member = members.iter().find(|member| member.spec.group_ref.name == policy.name);
        for (association, rule) in rules_in_order(policy) {
            let rule_match = query.match_rule(rule);
            if rule_match == RuleMatch::No {
                continue;
            }
            let caveat = describe_plaintext_exception(policy, member.copied(), rule, query);
            let keys = describe_pair_keys(policies, rule, query);
            let outcome = format!("{}{keys}{caveat}", PolicyMatch::Rule { association, rule });
            match rule_match {
                RuleMatch::Conditional(condition) => {
                    output += &format_conditional_outcome(&condition, &outcome)
                }
                _ => return output + &outcome,
            }
        }
    }
    output + &describe_no_match(policies, members, query)
}

/// A rule with pair keys wins over any other rule that encrypts.
fn describe_pair_keys(
    policies: &[&GroupPolicy],
    matched: &Rule,
    query: &PacketQuery,
) -> &'static str {
    let associations = policies.iter().flat_map(|it| it.pair_associations());
    let rules: Vec<_> =
        associations.flat_map(|it| &it.rules).filter(|it| it.action == Action::Permit).collect();
    if rules.iter().any(|it| std::ptr::eq(*it, matched)) {
        " with pair keys"
    } else if matched.action == Action::Permit
        && rules.iter().any(|it| query.match_rule(it) != RuleMatch::No)
    {
        " (a later rule's pair keys take precedence between members)"
    } else {
        ""
    }
}

fn format_conditional_outcome(condition: &str, outcome: &str) -> String {
    format!("{outcome} if {condition}; otherwise ")
}

/// Describes why a packet might be sent unencrypted despite matching a permit rule. Returns an
/// empty string if no such exception applies.
fn describe_plaintext_exception(
    policy: &GroupPolicy,
    member: Option<&GroupMember>,
    rule: &Rule,
    query: &PacketQuery,
) -> String {
    if rule.action == Action::Deny {
        return String::new();
    }
    let exception = match describe_direction(policy, member) {
        Some(direction) => direction,
        None if query.may_be_registration_or_rekey(REGISTRATION_PORTS) => {
            ", unless it is a registration or a rekey: those go unencrypted between members and key servers, regardless of the rules"
        }
        None => "",
    };
    exception.to_owned()
}

/// Returns `None` unless a `direction` keeps the member from encrypting what it sends.
fn describe_direction(policy: &GroupPolicy, member: Option<&GroupMember>) -> Option<&'static str> {
    match member.map_or(MemberDirection::Inherit, |member| member.spec.direction) {
        MemberDirection::Inherit if policy.direction == Direction::ReceiveOnly => Some(
            ", but the group has `direction: ReceiveOnly`: it is sent unencrypted, and accepted either way",
        ),
        MemberDirection::InboundOnly => {
            Some(", but the member has `direction: InboundOnly`: it is sent unencrypted")
        }
        _ => None,
    }
}

/// Explains what happens to a packet that no rule matches. Members apply the rules to the reverse
/// direction too, and drop the packet if they would encrypt its response.
fn describe_no_match(
    policies: &[&GroupPolicy],
    members: &[&GroupMember],
    query: &PacketQuery,
) -> String {
    let mut output = String::new();
    // The conditions of Deny rules matter only if a later rule drops the packet.
    let mut exceptions = String::new();
    let unencrypted = PolicyMatch::NoRule.to_string();
    let all_rules = || policies.iter().flat_map(|policy| policy.rules());
    for policy in policies {
        let member = members.iter().find(|member| member.spec.group_ref.name == policy.name);
        let encrypts = describe_direction(policy, member.copied()).is_none();
        for (association, rule) in rules_in_order(policy) {
            let reverse = reverse_rule(rule);
            if all_rules().any(|other| rule_covers(other, &reverse)) {
                continue;
            }
            let drops = encrypts && rule.action == Action::Permit;
            let dropped = PolicyMatch::MissingMirror { association, rule }.to_string();
            match query.match_rule(&reverse) {
                RuleMatch::No => {}
                RuleMatch::Yes if drops => return output + &exceptions + &dropped,
                RuleMatch::Yes => return output + &unencrypted,
                RuleMatch::Conditional(condition) if drops => {
                    output += &std::mem::take(&mut exceptions);
                    output += &format!("if {condition}, {dropped}; otherwise ");
                }
                RuleMatch::Conditional(condition) => {
                    exceptions += &format_conditional_outcome(&condition, &unencrypted);
                }
            }
        }
    }
    output + &unencrypted
}

#[cfg(test)]
mod tests;
