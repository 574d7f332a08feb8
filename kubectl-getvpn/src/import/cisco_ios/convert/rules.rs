//! Converts IOS ACLs. A key server's ACL becomes SecurityAssociation rules. A member's ACL becomes
//! a list of flows that are exempt from encryption.

use ipnet::IpNet;
use operator_core::resources::flow::format_port_ranges;

use super::name::NameAllocator;
use crate::import::cisco_ios::note::{ImportNotes, Severity};
use crate::import::cisco_ios::port::{TCP, UDP};
use crate::import::cisco_ios::rule::AclRule;
use crate::import::yaml::YamlNode;

/// An imported SecurityAssociation rule, which can be one-way or bidirectional.
pub(super) struct GroupRule {
    pub(super) rule: AclRule,
    /// Whether the rule applies in one direction only (`mirror: Disabled` in the YAML output).
    pub(super) one_way: bool,
}

impl GroupRule {
    /// Creates a rule that matches only the direction given in `rule`.
    pub(super) fn new_one_way(rule: AclRule) -> Self {
        let one_way = rule.needs_reverse_rule();
        Self { rule, one_way }
    }

    /// Returns the number of one-way policy rules needed to express this rule. The result is 2 if
    /// return traffic needs a separate rule, and 1 otherwise.
    pub(super) fn policy_rule_count(&self) -> usize {
        1 + usize::from(!self.one_way && self.rule.needs_reverse_rule())
    }
}

/// Merges adjacent forward and reverse rules into one bidirectional rule. Tells the user about each
/// rule that has no reverse rule.
pub(super) fn merge_forward_and_reverse_rules(
    rules: Vec<AclRule>,
    source: usize,
    notes: &mut ImportNotes,
) -> Vec<GroupRule> {
    let all = rules.clone();
    let mut merged: Vec<GroupRule> = Vec::new();
    for rule in rules {
        if !rule.needs_reverse_rule() {
            merged.push(GroupRule::new_one_way(rule));
            continue;
        }
        if let Some(last) = merged.last_mut()
            && last.one_way
            && rule.is_mirror_of(&last.rule)
        {
            last.one_way = false;
            continue;
        }
        if !all.iter().any(|other| other.is_mirror_of(&rule)) {
            let message = format!(
                "`{}`: the access list has no entry for the reverse direction, so the imported rule is one-way; remove `mirror: Disabled` to cover both directions",
                rule.text
            );
            notes.add(source, rule.line, Severity::Hint, message);
        }
        merged.push(GroupRule::new_one_way(rule));
    }
    merged
}

/// Returns the flows that a member's ACL leaves unencrypted.
///
/// In an IOS member ACL, `deny` allows plaintext and `permit` blocks plaintext. A `deny` entry is
/// omitted if it overlaps an earlier `permit` entry.
pub(super) fn extract_plaintext_flows(
    rules: Vec<AclRule>,
    fail_close: bool,
    source: usize,
    notes: &mut ImportNotes,
) -> Vec<AclRule> {
    let mut blocked: Vec<AclRule> = Vec::new();
    let mut flows: Vec<AclRule> = Vec::new();
    for rule in rules {
        let text = &rule.text;
        if rule.permit {
            let (severity, reason) = if fail_close {
                (
                    Severity::Hint,
                    "not needed: a member without keys blocks all traffic that no flow allows",
                )
            } else {
                (
                    Severity::Lost,
                    "IOS drops traffic that a member's local access list permits; getvpn applies the group's rules instead",
                )
            };
            notes.add(source, rule.line, severity, format!("`{text}`: {reason}"));
            blocked.push(rule);
            continue;
        }
        let duplicate = flows.iter().any(|flow| flow.matches_same_packets(&rule));
        let shadowing = blocked.iter().find(|earlier| earlier.overlaps(&rule));
        match shadowing {
            Some(earlier) if !earlier.widened && earlier.covers(&rule) => {
                let message = format!("`{text}`: never matches, `{}` comes first", earlier.text);
                notes.add(source, rule.line, Severity::Hint, message);
            }
            Some(earlier) => {
                let message = format!(
                    "`{text}`: the earlier entry `{}` blocks part of this traffic, which flows cannot express; the entry is omitted so that no additional traffic is unencrypted",
                    earlier.text
                );
                notes.add(source, rule.line, Severity::Lost, message);
            }
            None if duplicate => {}
            None => flows.push(rule),
        }
    }
    flows
}

/// Adds a rule's protocol, addresses and ports to a YAML mapping.
///
/// The ACL keyword `any` becomes `0.0.0.0/0` or `::/0`, because an ACL covers only one IP version.
fn add_traffic_selector_fields(node: YamlNode, rule: &AclRule) -> YamlNode {
    let ipv6 = matches!(rule.source, IpNet::V6(_));
    let (word, number) = protocol_name_or_number(rule.protocol, ipv6);
    let ports =
        |ranges: &[(u16, u16)]| YamlNode::string_list(format_port_ranges(ranges)).none_if_empty();
    node.with_optional_field("protocol", word)
        .with_optional_field("protocolNumber", number.map(i64::from))
        .with_field("source", rule.source.to_string())
        .with_field("destination", rule.destination.to_string())
        .with_optional_field("sourcePorts", ports(&rule.source_ports))
        .with_optional_field("destinationPorts", ports(&rule.destination_ports))
}

/// Returns the `protocol` name, or the `protocolNumber` if the protocol has no name.
fn protocol_name_or_number(number: Option<u8>, ipv6: bool) -> (Option<&'static str>, Option<u8>) {
    match number {
        None => (None, None),
        Some(1) if !ipv6 => (Some("ICMP"), None),
        Some(TCP) => (Some("TCP"), None),
        Some(UDP) => (Some("UDP"), None),
        Some(47) => (Some("GRE"), None),
        Some(50) => (Some("ESP"), None),
        Some(58) if ipv6 => (Some("ICMPv6"), None),
        Some(89) => (Some("OSPF"), None),
        Some(other) => (None, Some(other)),
    }
}

fn format_source_line_comment(rule: &AclRule) -> String {
    format!("line {}: {}", rule.line, rule.text)
}

/// Builds a unique rule name from the ACL name and the entry's sequence number.
fn allocate_rule_name(
    list: &str,
    rule: &AclRule,
    index: usize,
    names: &mut NameAllocator,
) -> String {
    let sequence = rule.sequence.and_then(|it| usize::try_from(it).ok());
    let number = sequence.unwrap_or(index.saturating_add(1).saturating_mul(10));
    let list: String = list.chars().take(40).collect();
    names.allocate(&format!("{list}-{number}"), 63)
}

/// Builds the `rules` list of a SecurityAssociation.
pub(super) fn build_rule_list(list: &str, rules: &[GroupRule]) -> YamlNode {
    let mut names = NameAllocator::default();
    YamlNode::list(rules.iter().enumerate().map(|(index, it)| {
        let action = if it.rule.permit { "Permit" } else { "Deny" };
        let node =
            YamlNode::mapping_with_name(allocate_rule_name(list, &it.rule, index, &mut names));
        add_traffic_selector_fields(node.with_field("action", action), &it.rule)
            .with_optional_field("mirror", it.one_way.then_some("Disabled"))
            .with_comment(format_source_line_comment(&it.rule))
    }))
}

/// Builds a GroupMember flow list, or returns `None` if `flows` is empty.
pub(super) fn build_flow_list(list: &str, flows: &[AclRule]) -> Option<YamlNode> {
    let mut names = NameAllocator::default();
    let nodes = flows.iter().enumerate().map(|(index, rule)| {
        let node = YamlNode::mapping_with_name(allocate_rule_name(list, rule, index, &mut names));
        add_traffic_selector_fields(node, rule).with_comment(format_source_line_comment(rule))
    });
    YamlNode::list(nodes).none_if_empty()
}
