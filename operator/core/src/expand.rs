//! Expands a SecurityAssociation rule into policy rules: the rule itself and its mirror for the
//! reverse direction.

use crds::policy::{MEMBERS, Rule};
use crds::v1alpha1::{Between, Mirror, Protocol, TrafficRule};
use ipnet::IpNet;

use crate::flow::{self, ValueError};

/// Name suffix of mirror rules. User-defined names cannot contain a dot, so mirror names cannot
/// collide.
const MIRROR_SUFFIX: &str = ".mirror";

/// Returns the policy rule for `rule`, plus its reverse-direction mirror if needed. A
/// `between: Members` rule is expanded once per IP version.
///
/// # Errors
/// Returns the name of the invalid field and the cause. Objects that passed admission never fail.
pub fn both_ways(rule: &TrafficRule) -> Result<Vec<Rule>, (&'static str, ValueError)> {
    let Some(Between::Members) = rule.between else {
        let source = flow::prefix(&rule.source).map_err(|error| ("source", error))?;
        let destination =
            flow::prefix(&rule.destination).map_err(|error| ("destination", error))?;
        return mirrored(rule, rule.name.clone(), source, destination);
    };
    let [v4, v6] = MEMBERS;
    let mut rules = Vec::new();
    if rule.protocol != Protocol::IcmpV6 {
        rules.extend(mirrored(rule, rule.name.clone(), v4, v4)?);
    }
    if rule.protocol != Protocol::Icmp {
        rules.extend(mirrored(rule, format!("{}.ipv6", rule.name), v6, v6)?);
    }
    Ok(rules)
}

fn mirrored(
    rule: &TrafficRule,
    name: String,
    source: IpNet,
    destination: IpNet,
) -> Result<Vec<Rule>, (&'static str, ValueError)> {
    let there = Rule {
        name,
        action: rule.action,
        protocol: flow::protocol_number(rule.protocol, rule.protocol_number),
        source,
        destination,
        source_ports: flow::ports(&rule.source_ports).map_err(|error| ("sourcePorts", error))?,
        destination_ports: flow::ports(&rule.destination_ports)
            .map_err(|error| ("destinationPorts", error))?,
    };
    let differs =
        there.source != there.destination || there.source_ports != there.destination_ports;
    // A multicast address is never a source, so multicast rules need no mirror.
    let multicast = there.destination.network().is_multicast();
    if rule.mirror == Mirror::Disabled || !differs || multicast {
        return Ok(vec![there]);
    }
    let back = Rule {
        name: format!("{}{MIRROR_SUFFIX}", there.name),
        source: there.destination,
        destination: there.source,
        source_ports: there.destination_ports.clone(),
        destination_ports: there.source_ports.clone(),
        ..there.clone()
    };
    Ok(vec![there, back])
}

/// Returns whether every packet that matches `inner` also matches `outer`.
pub fn covers(outer: &Rule, inner: &Rule) -> bool {
    outer
        .protocol
        .is_none_or(|number| inner.protocol == Some(number))
        && outer.source.contains(&inner.source)
        && outer.destination.contains(&inner.destination)
        && covers_ports(&outer.source_ports, &inner.source_ports)
        && covers_ports(&outer.destination_ports, &inner.destination_ports)
}

/// Returns whether each range in `inner` is contained in a range in `outer`. An empty list means
/// all ports.
pub fn covers_ports(outer: &[(u16, u16)], inner: &[(u16, u16)]) -> bool {
    let within = |&(low, high): &(u16, u16)| {
        outer
            .iter()
            .any(|&(lowest, highest)| lowest <= low && high <= highest)
    };
    outer.is_empty() || (!inner.is_empty() && inner.iter().all(within))
}

/// Returns whether any packet matches both rules.
pub fn overlap(one: &Rule, other: &Rule) -> bool {
    let protocols = match (one.protocol, other.protocol) {
        (Some(one), Some(other)) => one == other,
        _ => true,
    };
    protocols
        && networks_overlap(&one.source, &other.source)
        && networks_overlap(&one.destination, &other.destination)
        && ports_overlap(&one.source_ports, &other.source_ports)
        && ports_overlap(&one.destination_ports, &other.destination_ports)
}

pub fn networks_overlap(one: &IpNet, other: &IpNet) -> bool {
    one.contains(other) || other.contains(one)
}

pub fn ports_overlap(one: &[(u16, u16)], other: &[(u16, u16)]) -> bool {
    let meets = |&(low, high): &(u16, u16)| {
        other
            .iter()
            .any(|&(lowest, highest)| low <= highest && lowest <= high)
    };
    one.is_empty() || other.is_empty() || one.iter().any(meets)
}
