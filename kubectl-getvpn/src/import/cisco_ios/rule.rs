//! Expands ACL entries to rules that each have one source prefix and one destination prefix. Also
//! checks whether rules overlap or contain each other.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use operator_core::resources::rule_expansion::{covers_ports, networks_overlap, ports_overlap};

use super::acl_entry::{AclEndpoint, AclEntry};
use super::address;
use super::device::{AccessList, Device, ObjectGroup};
use super::note::{ImportNotes, Severity};
use super::service::ProtocolAndPorts;

/// Maximum number of rules that one ACL may expand to.
pub(super) const MAX_RULES_PER_ACL: usize = 10_000;
/// Maximum number of port ranges in one getvpn rule.
const MAX_PORT_RANGES: usize = 16;
/// Message that the user sees if a `deny` entry cannot be converted.
const DENY_ENTRY_OMITTED_MESSAGE: &str =
    "the entry is omitted so that no additional traffic is unencrypted";
/// Maximum nesting depth of object groups.
const MAX_OBJECT_GROUP_DEPTH: usize = 16;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AclRule {
    /// Line number in the configuration.
    pub(super) line: usize,
    /// Line numbers of the other ACL entries that were merged into this rule.
    pub(super) merged_lines: Vec<usize>,
    /// Text of the original ACL entry.
    pub(super) text: String,
    /// Sequence number of the ACL entry, if any.
    pub(super) sequence: Option<u32>,
    /// `true` for `permit`, `false` for `deny`.
    pub(super) permit: bool,
    /// Whether this rule matches more packets than the original ACL entry. This happens when an
    /// unsupported match condition is dropped.
    pub(super) widened: bool,
    /// IP protocol; `None` for any.
    pub(super) protocol: Option<u8>,
    pub(super) source: IpNet,
    pub(super) destination: IpNet,
    /// Ranges of source ports; empty for any.
    pub(super) source_ports: Vec<(u16, u16)>,
    /// Ranges of destination ports; empty for any.
    pub(super) destination_ports: Vec<(u16, u16)>,
}

impl AclRule {
    /// Returns whether the reverse direction needs a separate rule.
    pub(super) fn needs_reverse_rule(&self) -> bool {
        let symmetric =
            self.source == self.destination && self.source_ports == self.destination_ports;
        !symmetric && !self.destination.network().is_multicast()
    }

    /// Returns whether `other` is this rule in the reverse direction, with the same action.
    pub(super) fn is_mirror_of(&self, other: &Self) -> bool {
        self.permit == other.permit
            && self.protocol == other.protocol
            && self.source == other.destination
            && self.destination == other.source
            && self.source_ports == other.destination_ports
            && self.destination_ports == other.source_ports
    }

    /// Returns this rule with source and destination swapped.
    pub(super) fn mirrored(&self) -> Self {
        Self {
            source: self.destination,
            destination: self.source,
            source_ports: self.destination_ports.clone(),
            destination_ports: self.source_ports.clone(),
            ..self.clone()
        }
    }

    /// Returns whether this rule matches exactly the same packets as `other`.
    pub(super) fn matches_same_packets(&self, other: &Self) -> bool {
        self.covers(other) && other.covers(self)
    }

    /// Returns whether this rule matches every packet that `inner` matches.
    pub(super) fn covers(&self, inner: &Self) -> bool {
        self.protocol.is_none_or(|it| inner.protocol == Some(it))
            && self.source.contains(&inner.source)
            && self.destination.contains(&inner.destination)
            && covers_ports(&self.source_ports, &inner.source_ports)
            && covers_ports(&self.destination_ports, &inner.destination_ports)
    }

    /// Returns whether any packet matches both rules.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        let protocols = match (self.protocol, other.protocol) {
            (Some(one), Some(two)) => one == two,
            _ => true,
        };
        protocols
            && networks_overlap(&self.source, &other.source)
            && networks_overlap(&self.destination, &other.destination)
            && ports_overlap(&self.source_ports, &other.source_ports)
            && ports_overlap(&self.destination_ports, &other.destination_ports)
    }
}

/// The purpose of an ACL, which determines what `permit` means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AclRole {
    /// A key server's ACL: `permit` encrypts traffic and `deny` leaves it unencrypted.
    Group,
    /// A member's local or fail-close ACL: `permit` blocks traffic and `deny` leaves it
    /// unencrypted.
    Member,
}

/// Expands an ACL's entries to rules.
///
/// An entry may have a match condition that getvpn does not support. If it is a `permit` entry, it
/// is imported without that condition. If it is a `deny` entry, it is omitted. Neither case allows
/// more plaintext than the original ACL. Both cases are reported in `notes`.
pub(super) fn expand_acl(
    device: &Device,
    list: &AccessList,
    role: AclRole,
    notes: &mut ImportNotes,
) -> Vec<AclRule> {
    for (line, permit, problem) in &list.parse_errors {
        let effect = if *permit {
            ""
        } else {
            "; traffic that this entry exempted is encrypted after the import"
        };
        let message = format!("{problem}{effect}");
        notes.add(device.source, *line, Severity::Lost, message);
    }
    let mut rules = Vec::new();
    for (index, entry) in list.entries.iter().enumerate() {
        expand_acl_entry(device, entry, role, notes, &mut rules);
        if rules.len() > MAX_RULES_PER_ACL {
            let remaining = list.entries.len().saturating_sub(index);
            let message = format!(
                "the access list expands to more than {MAX_RULES_PER_ACL} rules; its last {remaining} entries, from line {} on, are omitted: summarise prefixes",
                entry.line
            );
            notes.add_summary(device.source, message);
            rules.truncate(MAX_RULES_PER_ACL);
            break;
        }
    }
    rules
}

fn expand_acl_entry(
    device: &Device,
    entry: &AclEntry,
    role: AclRole,
    notes: &mut ImportNotes,
    rules: &mut Vec<AclRule>,
) {
    let text = &entry.text;
    let (severity, effect) = match (entry.permit, role) {
        (true, AclRole::Group) => {
            (Severity::Changed, "all packets that match the rest of the entry are encrypted")
        }
        (true, AclRole::Member) => {
            (Severity::Changed, "all packets that match the rest of the entry are blocked")
        }
        (false, _) => (Severity::Lost, DENY_ENTRY_OMITTED_MESSAGE),
    };
    let mut widened = false;
    // Tells the user that part of the entry is unsupported. Returns `true` for a `permit` entry,
    // which is imported without that part.
    let mut note_and_keep = |problem: &str| {
        let message = format!("`{text}`: {problem}; {effect}");
        notes.add(device.source, entry.line, severity, message);
        widened = true;
        entry.permit
    };
    if !entry.conditions.is_empty() {
        let description = match (entry.permit, role) {
            (true, AclRole::Group) => "rules do not support the condition",
            _ => "unsupported condition",
        };
        if !note_and_keep(&format!("{description} `{}`", entry.conditions.join(" "))) {
            return;
        }
    }
    if let Some(problem) = entry.parse_error {
        note_and_keep(problem);
    }
    let anywhere = address::any_address_prefix(entry.ipv6);
    let mut nets = |endpoint: &AclEndpoint| match resolve_networks(device, endpoint) {
        Ok(nets) => Some(nets),
        Err(problem) => note_and_keep(&problem).then(|| vec![anywhere]),
    };
    let (Some(sources), Some(destinations)) = (nets(&entry.source), nets(&entry.destination))
    else {
        return;
    };
    let services = match resolve_services(device, entry) {
        Ok(services) => services,
        Err(problem) if note_and_keep(&problem) => vec![ProtocolAndPorts::default()],
        Err(_) => return,
    };
    let pairs = sources.iter().flat_map(|&from| destinations.iter().map(move |&to| (from, to)));
    for (source, destination) in pairs {
        for service in &services {
            for source_ports in chunk_port_ranges(&service.source_ports) {
                for destination_ports in chunk_port_ranges(&service.destination_ports) {
                    rules.push(AclRule {
                        line: entry.line,
                        merged_lines: Vec::new(),
                        text: text.clone(),
                        sequence: entry.sequence,
                        permit: entry.permit,
                        widened,
                        protocol: service.protocol,
                        source,
                        destination,
                        source_ports: source_ports.to_vec(),
                        destination_ports: destination_ports.to_vec(),
                    });
                    if rules.len() > MAX_RULES_PER_ACL {
                        return;
                    }
                }
            }
        }
    }
}

/// Returns the protocols and ports of an entry, resolving its service object group if it has one.
fn resolve_services(device: &Device, entry: &AclEntry) -> Result<Vec<ProtocolAndPorts>, String> {
    let Some(name) = &entry.services else {
        return Ok(vec![ProtocolAndPorts {
            protocol: entry.protocol,
            source_ports: entry.source.ports.clone(),
            destination_ports: entry.destination.ports.clone(),
        }]);
    };
    flatten_object_group(&device.service_groups, "services", name, Vec::push)
}

/// Splits port ranges into chunks that each fit in one rule. An empty list (any port) yields one
/// empty chunk.
fn chunk_port_ranges(ranges: &[(u16, u16)]) -> Vec<&[(u16, u16)]> {
    if ranges.is_empty() { vec![ranges] } else { ranges.chunks(MAX_PORT_RANGES).collect() }
}

fn resolve_networks(device: &Device, endpoint: &AclEndpoint) -> Result<Vec<IpNet>, String> {
    let Some(name) = &endpoint.object_group else {
        return Ok(endpoint.nets.clone());
    };
    flatten_object_group(&device.object_groups, "networks", name, |nets, net| {
        if !nets.contains(&net) {
            nets.push(net);
        }
    })
}

/// Returns all items of an IOS object group, including those of nested groups.
///
/// The `add` callback appends one item to the result. `kind` is "networks" or "services", for error
/// messages.
fn flatten_object_group<T: Clone>(
    groups: &BTreeMap<String, ObjectGroup<T>>,
    kind: &str,
    name: &str,
    add: fn(&mut Vec<T>, T),
) -> Result<Vec<T>, String> {
    let mut items = Vec::new();
    let mut stack = vec![(name, 0)];
    // Skip object groups that were already visited at the same depth. Otherwise nested groups could
    // take exponential time.
    let mut visited = BTreeSet::new();
    while let Some((name, depth)) = stack.pop() {
        if !visited.insert((name, depth)) {
            continue;
        }
        if depth >= MAX_OBJECT_GROUP_DEPTH {
            return Err(format!(
                "the object group `{name}` contains itself or is nested more than {MAX_OBJECT_GROUP_DEPTH} levels deep"
            ));
        }
        let Some(group) = groups.get(name) else {
            return Err(format!("there is no object group of {kind} named `{name}`"));
        };
        if let Some((line, problem)) = group.parse_errors.first() {
            return Err(format!(
                "cannot parse line {line} of the object group `{name}`: {problem}"
            ));
        }
        for item in &group.items {
            add(&mut items, item.clone());
        }
        if items.len() > MAX_RULES_PER_ACL {
            return Err(format!(
                "the object group `{name}` has too many entries to import; the limit is {MAX_RULES_PER_ACL}"
            ));
        }
        stack.extend(group.groups.iter().rev().map(|it| (it.as_str(), depth + 1)));
    }
    if items.is_empty() {
        return Err(format!("the object group `{name}` is empty"));
    }
    Ok(items)
}
