//! Warnings about policy rules that are valid but may be mistakes.

use std::net::{Ipv4Addr, Ipv6Addr};

use crds::policy::{Action, Rule};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use crate::expand::covers;
use crate::flow::port_words;
use crate::lists::join;

/// Non-public IPv4 networks: special-purpose ranges (RFC 6890) and multicast.
const NOT_PUBLIC_V4: [([u8; 4], u8); 12] = [
    ([10, 0, 0, 0], 8),
    ([100, 64, 0, 0], 10),
    ([127, 0, 0, 0], 8),
    ([169, 254, 0, 0], 16),
    ([172, 16, 0, 0], 12),
    ([192, 0, 2, 0], 24),
    ([192, 168, 0, 0], 16),
    ([198, 18, 0, 0], 15),
    ([198, 51, 100, 0], 24),
    ([203, 0, 113, 0], 24),
    ([224, 0, 0, 0], 4),
    ([240, 0, 0, 0], 4),
];

/// Non-public IPv6 networks, each given as its first two 16-bit groups and prefix length.
const NOT_PUBLIC_V6: [([u16; 2], u8); 4] = [
    ([0xfc00, 0], 7),
    ([0xfe80, 0], 10),
    ([0xff00, 0], 8),
    ([0x2001, 0x0db8], 32),
];

/// Minimum number of permit rules in one SecurityAssociation for which prefix aggregation is
/// suggested.
const MANY_NETWORKS: usize = 4;

/// The rules of one accepted SecurityAssociation, including mirror rules.
pub(crate) struct Object {
    pub(crate) name: String,
    /// The rules in evaluation order.
    pub(crate) rules: Vec<Rule>,
}

/// Returns the warnings for a group's accepted SecurityAssociations, as `(object name, message)`.
pub(crate) fn policy_warnings(objects: &[Object]) -> Vec<(String, String)> {
    let permits = |object: &Object| -> Vec<Rule> {
        let permit = |rule: &&Rule| rule.action == Action::Permit;
        object.rules.iter().filter(permit).cloned().collect()
    };
    let all: Vec<Rule> = objects.iter().flat_map(permits).collect();
    let mut found = Vec::new();
    for object in objects {
        let own = permits(object);
        let messages = own
            .iter()
            .filter_map(exposure)
            .chain(own.iter().filter_map(|rule| missing_mirror(rule, &all)))
            .chain(summary(&own));
        found.extend(messages.map(|message| (object.name.clone(), message)));
    }
    found
}

/// Warns about a rule that covers public addresses. The outer IP header preserves the hosts'
/// addresses, which is suitable only for private networks.
fn exposure(rule: &Rule) -> Option<String> {
    let public = [rule.source, rule.destination]
        .into_iter()
        .find(|network| !is_private(network))?;
    // Skip generated mirror rules, which cover the same networks as their originals.
    (!rule.name.contains('.') && !rule.is_between_members()).then(|| {
        format!(
            "rule `{}` covers public addresses (`{public}`): encrypted packets show the addresses of hosts, so send them \
             over a private network only",
            rule.name
        )
    })
}

fn is_private(network: &IpNet) -> bool {
    match network {
        IpNet::V4(network) => NOT_PUBLIC_V4.iter().any(|(address, length)| {
            Ipv4Net::new(Ipv4Addr::from(*address), *length)
                .is_ok_and(|private| private.contains(network))
        }),
        IpNet::V6(network) => NOT_PUBLIC_V6.iter().any(|([first, second], length)| {
            let address = Ipv6Addr::new(*first, *second, 0, 0, 0, 0, 0, 0);
            Ipv6Net::new(address, *length).is_ok_and(|private| private.contains(network))
        }),
    }
}

/// Warns if no permit rule covers the reverse direction of `rule`. Multicast rules are exempt,
/// because a multicast address is never a source.
fn missing_mirror(rule: &Rule, permits: &[Rule]) -> Option<String> {
    let back = Rule {
        source: rule.destination,
        destination: rule.source,
        source_ports: rule.destination_ports.clone(),
        destination_ports: rule.source_ports.clone(),
        ..rule.clone()
    };
    let multicast = rule.destination.network().is_multicast();
    let there = permits.iter().any(|other| covers(other, &back));
    (!multicast && !there).then(|| {
        format!(
            "MissingMirror: no rule encrypts the return traffic of rule `{}`: from {}{} to {}{}",
            rule.name,
            back.source,
            ports(&back.source_ports),
            back.destination,
            ports(&back.destination_ports)
        )
    })
}

fn ports(ranges: &[(u16, u16)]) -> String {
    let words = port_words(ranges);
    if words.is_empty() {
        String::new()
    } else {
        format!(" port {}", words.join(", "))
    }
}

/// Suggests replacing many rules for adjacent networks with a few aggregated prefixes.
fn summary(permits: &[Rule]) -> Option<String> {
    let networks: Vec<IpNet> = permits
        .iter()
        .filter(|rule| rule.source == rule.destination && rule.protocol.is_none())
        .map(|rule| rule.source)
        .collect();
    let joined = IpNet::aggregate(&networks);
    let worth = networks.len() >= MANY_NETWORKS && joined.len().saturating_mul(2) <= networks.len();
    worth.then(|| {
        format!(
            "{} permit rules cover adjacent networks and could be merged into {} ({}); fewer, wider rules take fewer SAs",
            networks.len(),
            joined.len(),
            join(&joined, ", ")
        )
    })
}
