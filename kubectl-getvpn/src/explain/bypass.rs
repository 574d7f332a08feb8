//! Finds the entries of `bypass` and `bypassPods` that cover a packet.

use crds::feed::FlowDirection;
use crds::v1alpha1::{Flow, GroupMember};
use kube::ResourceExt;
use operator_core::member_status::policy_coverage::bypass_flow_to_deny_rules;
use operator_core::pods::bypass_pods::to_wildcard_flow;
use operator_core::resources::rule_expansion::reverse_rule;

use super::{PacketQuery, RuleMatch, format_conditional_outcome};

/// What is known about the other end of a packet.
#[derive(Clone, Copy)]
pub(super) enum Peer {
    Unknown,
    /// The GroupMembers have only those entries of `bypassPods` that select it.
    Selected,
}

/// Names the entries that may cover a packet which the `members` send or receive, in order.
pub(super) fn list_bypasses(
    members: &[&GroupMember],
    query: &PacketQuery,
    direction: FlowDirection,
    peer: Peer,
) -> Vec<(String, RuleMatch)> {
    let match_flow = |flow: &Flow| {
        // An entry is written for the packets that the member sends. Its mirror has another name.
        let rules = bypass_flow_to_deny_rules(flow);
        let written = rules.iter().filter(|rule| rule.name == flow.name);
        let matches = written.map(|rule| match direction {
            FlowDirection::Outbound => query.match_rule(rule),
            FlowDirection::Inbound => query.match_rule(&reverse_rule(rule)),
        });
        matches.max().unwrap_or(RuleMatch::No)
    };
    let selection = match direction {
        FlowDirection::Outbound => "it goes to one of the pods that the flow names",
        FlowDirection::Inbound => "it comes from one of the pods that the flow names",
    };
    let mut entries = Vec::new();
    for member in members {
        let describe = |flow: &str, list: &str| {
            format!("flow `{flow}` in `{list}` of `{}`", member.name_any())
        };
        for flow in &member.spec.bypass {
            entries.push((describe(&flow.name, "bypass"), match_flow(flow)));
        }
        for flow in &member.spec.bypass_pods {
            let rule_match = match (peer, match_flow(&to_wildcard_flow(flow))) {
                (Peer::Unknown, RuleMatch::Yes) => RuleMatch::Conditional(selection.to_owned()),
                (Peer::Unknown, RuleMatch::Conditional(condition)) => {
                    RuleMatch::Conditional(format!("{condition}, and {selection}"))
                }
                (_, rule_match) => rule_match,
            };
            entries.push((describe(&flow.name, "bypassPods"), rule_match));
        }
    }
    entries.retain(|(_, rule_match)| *rule_match != RuleMatch::No);
    entries
}

/// Says that the `entries` have the `effect`, and what happens `otherwise` unless one is certain.
pub(super) fn describe_bypasses(
    entries: Vec<(String, RuleMatch)>,
    effect: &str,
    otherwise: &str,
) -> String {
    let mut output = String::new();
    for (entry, rule_match) in entries {
        let outcome = format!("{entry} {effect}");
        match rule_match {
            RuleMatch::Conditional(condition) => {
                output += &format_conditional_outcome(&condition, &outcome);
            }
            _ => return output + &outcome,
        }
    }
    output + otherwise
}
