//! Explains how a group policy treats a packet and which rule decides.

use std::fmt;
use std::net::IpAddr;

use crds::policy::{Action, GroupPolicy, Rule};

/// The packet header fields that policy rules match on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flow {
    pub source: IpAddr,
    pub destination: IpAddr,
    pub protocol: u8,
    /// Source and destination port, where the protocol has them.
    pub ports: Option<(u16, u16)>,
}

impl Flow {
    /// Returns the flow in the reverse direction, with source and destination swapped.
    pub fn reversed(&self) -> Self {
        Self {
            source: self.destination,
            destination: self.source,
            ports: self.ports.map(|(from, to)| (to, from)),
            ..*self
        }
    }
}

/// The result of looking up a packet in a group policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PolicyMatch<'a> {
    /// The first rule that matches the packet, and the SecurityAssociation that contains the rule.
    Rule {
        /// Name of the SecurityAssociation that contains the rule.
        association: &'a str,
        rule: &'a Rule,
    },
    /// No rule matches the packet, but a permit rule matches the reverse direction. Members then
    /// drop it, so that no half of a protected connection is readable.
    MissingMirror {
        /// Name of the SecurityAssociation that contains the rule.
        association: &'a str,
        /// The rule that matches the reverse direction.
        rule: &'a Rule,
    },
    /// No rule matches the packet.
    NoRule,
}

impl fmt::Display for PolicyMatch<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rule { association, rule } => {
                let effect = match rule.action {
                    Action::Permit => "encrypts it",
                    Action::Deny => "leaves it unencrypted",
                };
                write!(formatter, "rule `{}` of `{association}` {effect}", rule.name)
            }
            Self::MissingMirror { association, rule } => write!(
                formatter,
                "no rule matches, and the member drops the packet; rule `{}` of `{association}` \
                 encrypts only the reverse direction: a rule from {} to {} is missing",
                rule.name, rule.destination, rule.source
            ),
            Self::NoRule => write!(formatter, "no rule matches, so the packet is sent unencrypted"),
        }
    }
}

/// Returns the rules in evaluation order, each with the name of its SecurityAssociation.
pub fn rules_in_order(policy: &GroupPolicy) -> Vec<(&str, &Rule)> {
    let mut associations: Vec<_> = policy.security_associations.iter().collect();
    associations.sort_by_key(|association| association.order);
    let named = associations.into_iter().flat_map(|association| {
        let rules = association.rules.iter();
        rules.map(|rule| (association.name.as_str(), rule))
    });
    named.collect()
}

/// Looks up `flow` in `policy`. Ignores a member's local bypass list, which takes precedence over
/// the group policy.
pub fn find_matching_rule<'a>(policy: &'a GroupPolicy, flow: &Flow) -> PolicyMatch<'a> {
    let rules = rules_in_order(policy);
    let first_match =
        |flow: &Flow| rules.iter().copied().find(|(_, rule)| rule_matches(rule, flow));
    if let Some((association, rule)) = first_match(flow) {
        return PolicyMatch::Rule { association, rule };
    }
    match first_match(&flow.reversed()) {
        Some((association, rule)) if rule.action == Action::Permit => {
            PolicyMatch::MissingMirror { association, rule }
        }
        _ => PolicyMatch::NoRule,
    }
}

/// Returns whether `rule` covers `flow`, assuming that both addresses belong to members.
pub fn rule_matches(rule: &Rule, flow: &Flow) -> bool {
    let port_matches = |ranges: &[(u16, u16)], port: Option<u16>| {
        ranges.is_empty()
            || port
                .is_some_and(|port| ranges.iter().any(|(low, high)| (*low..=*high).contains(&port)))
    };
    rule.protocol.is_none_or(|protocol| protocol == flow.protocol)
        && rule.matches_pods(flow.source, flow.destination)
        && port_matches(&rule.source_ports, flow.ports.map(|(from, _)| from))
        && port_matches(&rule.destination_ports, flow.ports.map(|(_, to)| to))
}
