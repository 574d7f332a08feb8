//! Expands a SecurityAssociation rule into policy rules for the forward and reverse directions.

use crds::policy::{MEMBERS, Rule};
use crds::v1alpha1::{Between, Mirror, Protocol, TrafficRule};
use ipnet::IpNet;

use crate::resources::flow::{self, FlowParseError};

/// Name suffix of a generated reverse-direction rule. User-defined rule names cannot contain a dot,
/// so the names never collide.
const REVERSE_RULE_NAME_SUFFIX: &str = ".mirror";

/// Converts a SecurityAssociation rule to policy rules. Adds a rule for the reverse direction if
/// needed. A `between: Members` rule yields separate IPv4 and IPv6 rules.
///
/// # Errors
/// Returns the name of the invalid field and the cause. This cannot happen for objects that passed
/// admission validation.
pub fn expand_rule(rule: &TrafficRule) -> Result<Vec<Rule>, (&'static str, FlowParseError)> {
    let Some(Between::Members) = rule.between else {
        let source = flow::parse_prefix(&rule.source).map_err(|error| ("source", error))?;
        let destination =
            flow::parse_prefix(&rule.destination).map_err(|error| ("destination", error))?;
        return build_forward_and_reverse_rules(rule, rule.name.clone(), source, destination);
    };
    let [v4, v6] = MEMBERS;
    let mut rules = Vec::new();
    if rule.protocol != Protocol::IcmpV6 {
        rules.extend(build_forward_and_reverse_rules(rule, rule.name.clone(), v4, v4)?);
    }
    if rule.protocol != Protocol::Icmp {
        rules.extend(build_forward_and_reverse_rules(rule, format!("{}.ipv6", rule.name), v6, v6)?);
    }
    Ok(rules)
}

fn build_forward_and_reverse_rules(
    rule: &TrafficRule,
    name: String,
    source: IpNet,
    destination: IpNet,
) -> Result<Vec<Rule>, (&'static str, FlowParseError)> {
    let forward = Rule {
        name,
        action: rule.action,
        protocol: flow::protocol_number(rule.protocol, rule.protocol_number),
        source,
        destination,
        source_ports: flow::parse_port_ranges(&rule.source_ports)
            .map_err(|error| ("sourcePorts", error))?,
        destination_ports: flow::parse_port_ranges(&rule.destination_ports)
            .map_err(|error| ("destinationPorts", error))?,
    };
    let is_asymmetric =
        forward.source != forward.destination || forward.source_ports != forward.destination_ports;
    // Do not add a reverse rule for a multicast destination, because a multicast address is never a
    // source.
    let multicast = is_multicast(&forward);
    if rule.mirror == Mirror::Disabled || !is_asymmetric || multicast {
        return Ok(vec![forward]);
    }
    let name = format!("{}{REVERSE_RULE_NAME_SUFFIX}", forward.name);
    let reverse = Rule { name, ..reverse_rule(&forward) };
    Ok(vec![forward, reverse])
}

/// Returns the rule's destination if it is a multicast network.
pub fn multicast_destination(rule: &TrafficRule) -> Option<IpNet> {
    let destination = flow::parse_prefix(&rule.destination).ok();
    destination.filter(|network| network.network().is_multicast())
}

/// Returns whether the rule's destination is a multicast network. Such a rule says nothing about
/// the unicast traffic of its source.
pub fn is_multicast(rule: &Rule) -> bool {
    rule.destination.network().is_multicast()
}

/// Returns the rule that matches the return traffic of `rule`.
pub fn reverse_rule(rule: &Rule) -> Rule {
    Rule {
        source: rule.destination,
        destination: rule.source,
        source_ports: rule.destination_ports.clone(),
        destination_ports: rule.source_ports.clone(),
        ..rule.clone()
    }
}

/// Returns whether every packet that matches `inner` also matches `outer`.
pub fn rule_covers(outer: &Rule, inner: &Rule) -> bool {
    outer.protocol.is_none_or(|number| inner.protocol == Some(number))
        && outer.source.contains(&inner.source)
        && outer.destination.contains(&inner.destination)
        && covers_ports(&outer.source_ports, &inner.source_ports)
        && covers_ports(&outer.destination_ports, &inner.destination_ports)
}

/// Returns whether each range in `inner` is contained in a range in `outer`. An empty list means
/// all ports.
pub fn covers_ports(outer: &[(u16, u16)], inner: &[(u16, u16)]) -> bool {
    let within = |&(low, high): &(u16, u16)| {
        outer.iter().any(|&(lowest, highest)| lowest <= low && high <= highest)
    };
    outer.is_empty() || (!inner.is_empty() && inner.iter().all(within))
}

/// Returns whether any packet matches both rules.
pub fn rules_overlap(left: &Rule, right: &Rule) -> bool {
    let protocols = match (left.protocol, right.protocol) {
        (Some(left), Some(right)) => left == right,
        _ => true,
    };
    protocols
        && networks_overlap(&left.source, &right.source)
        && networks_overlap(&left.destination, &right.destination)
        && ports_overlap(&left.source_ports, &right.source_ports)
        && ports_overlap(&left.destination_ports, &right.destination_ports)
}

pub fn networks_overlap(left: &IpNet, right: &IpNet) -> bool {
    left.contains(right) || right.contains(left)
}

pub fn ports_overlap(left: &[(u16, u16)], right: &[(u16, u16)]) -> bool {
    let intersects = |&(low, high): &(u16, u16)| {
        right.iter().any(|&(lowest, highest)| low <= highest && lowest <= high)
    };
    left.is_empty() || right.is_empty() || left.iter().any(intersects)
}
