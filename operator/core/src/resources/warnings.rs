//! Warnings about policy rules that are valid but may be mistakes.

use std::net::{Ipv4Addr, Ipv6Addr};

use crds::policy::{Action, Rule};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use crate::objects::list_utils::join;
use crate::resources::flow::format_port_ranges;
use crate::resources::rule_expansion::{is_multicast, reverse_rule, rule_covers};

/// Non-public IPv4 networks: special-purpose ranges (RFC 6890) and multicast.
const NON_PUBLIC_IPV4_PREFIXES: [([u8; 4], u8); 12] = [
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

/// Non-public IPv6 networks, as `(first 32 bits, prefix length)`.
const NON_PUBLIC_IPV6_PREFIXES: [([u16; 2], u8); 4] =
    [([0xfc00, 0], 7), ([0xfe80, 0], 10), ([0xff00, 0], 8), ([0x2001, 0x0db8], 32)];

/// Threshold for the prefix aggregation warning. The operator suggests merging adjacent prefixes
/// only if a SecurityAssociation has at least this many permit rules.
const AGGREGATION_WARNING_THRESHOLD: usize = 4;

/// The traffic rules of one accepted SecurityAssociation, including the generated reverse-direction
/// rules.
pub(crate) struct SecurityAssociationRules {
    pub(crate) name: String,
    /// The SecurityAssociation's traffic rules, in the order in which they are evaluated.
    pub(crate) rules: Vec<Rule>,
}

/// Returns the warnings for a group's accepted SecurityAssociations, as `(object name, message)`.
pub(crate) fn collect_policy_warnings(
    objects: &[SecurityAssociationRules],
) -> Vec<(String, String)> {
    let permits = |object: &SecurityAssociationRules| -> Vec<Rule> {
        let permit = |rule: &&Rule| rule.action == Action::Permit;
        object.rules.iter().filter(permit).cloned().collect()
    };
    let all_permits: Vec<Rule> = objects.iter().flat_map(permits).collect();
    let mut warnings = Vec::new();
    for object in objects {
        let own_permits = permits(object);
        let messages = own_permits
            .iter()
            .filter_map(build_public_address_warning)
            .chain(
                own_permits
                    .iter()
                    .filter_map(|rule| build_missing_reverse_rule_warning(rule, &all_permits)),
            )
            .chain(build_prefix_aggregation_warning(&own_permits));
        warnings.extend(messages.map(|message| (object.name.clone(), message)));
    }
    warnings
}

/// Warns about a rule that covers public addresses. GET VPN copies the original addresses into the
/// outer IP header, so it is suitable only for private networks.
fn build_public_address_warning(rule: &Rule) -> Option<String> {
    let public =
        [rule.source, rule.destination].into_iter().find(|network| !is_private(network))?;
    // Skip generated reverse-direction rules, whose names contain a dot. They would repeat the
    // warning for the original rule.
    // Multicast from any source is from the members.
    let is_from_members = is_multicast(rule) && rule.source.prefix_len() == 0;
    (!rule.name.contains('.') && !rule.is_between_members() && !is_from_members).then(|| {
        format!(
            "rule `{}` covers public addresses (`{public}`): encrypted packets show the addresses of hosts, so send them \
             over a private network only",
            rule.name
        )
    })
}

fn is_private(network: &IpNet) -> bool {
    match network {
        IpNet::V4(network) => NON_PUBLIC_IPV4_PREFIXES.iter().any(|(address, length)| {
            Ipv4Net::new(Ipv4Addr::from(*address), *length)
                .is_ok_and(|private| private.contains(network))
        }),
        IpNet::V6(network) => NON_PUBLIC_IPV6_PREFIXES.iter().any(|([first, second], length)| {
            let address = Ipv6Addr::new(*first, *second, 0, 0, 0, 0, 0, 0);
            Ipv6Net::new(address, *length).is_ok_and(|private| private.contains(network))
        }),
    }
}

/// Warns if no permit rule matches the return traffic of `rule`. Skips multicast rules, because a
/// multicast address is never a source.
fn build_missing_reverse_rule_warning(rule: &Rule, permits: &[Rule]) -> Option<String> {
    let reverse = reverse_rule(rule);
    let multicast = is_multicast(rule);
    let is_covered = permits.iter().any(|other| rule_covers(other, &reverse));
    (!multicast && !is_covered).then(|| {
        format!(
            "MissingMirror: no rule encrypts the return traffic of rule `{}`: from {}{} to {}{}",
            rule.name,
            reverse.source,
            format_ports(&reverse.source_ports),
            reverse.destination,
            format_ports(&reverse.destination_ports)
        )
    })
}

fn format_ports(ranges: &[(u16, u16)]) -> String {
    let formatted = format_port_ranges(ranges);
    if formatted.is_empty() { String::new() } else { format!(" port {}", formatted.join(", ")) }
}

/// Suggests replacing many rules for adjacent networks with a few aggregated prefixes.
fn build_prefix_aggregation_warning(permits: &[Rule]) -> Option<String> {
    let networks: Vec<IpNet> = permits
        .iter()
        .filter(|rule| rule.source == rule.destination && rule.protocol.is_none())
        .map(|rule| rule.source)
        .collect();
    let aggregated = IpNet::aggregate(&networks);
    let is_worthwhile = networks.len() >= AGGREGATION_WARNING_THRESHOLD
        && aggregated.len().saturating_mul(2) <= networks.len();
    is_worthwhile.then(|| {
        format!(
            "{} permit rules cover adjacent networks and could be merged into {} ({}); fewer, wider rules take fewer SAs",
            networks.len(),
            aggregated.len(),
            join(&aggregated, ", ")
        )
    })
}
