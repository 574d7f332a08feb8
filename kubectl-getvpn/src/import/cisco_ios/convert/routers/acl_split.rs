//! Splits a key server's ACLs into permit rules (encrypt) and deny rules (do not encrypt).
//!
//! The getvpn key server sends only permit rules over GDOI, so the deny rules go into each router's
//! local ACL. A router evaluates its local ACL first. A deny rule could then override a permit rule
//! that originally preceded it, and leave traffic unencrypted. To prevent this, the importer omits
//! any deny rule that overlaps an earlier permit rule.

use std::net::{IpAddr, Ipv4Addr};

use operator_core::resources::group::MAX_PERMIT_RULES;

use crate::import::cisco_ios::address;
use crate::import::cisco_ios::convert::{ImportedGroup, rule_batches};
use crate::import::cisco_ios::device::{Device, ServerLocalBlock};
use crate::import::cisco_ios::note::{ImportNotes, Severity};
use crate::import::cisco_ios::port::UDP;
use crate::import::cisco_ios::rule::{self, AclRole, AclRule};

/// UDP port of GDOI.
const GDOI_PORT: u16 = 848;
/// Maximum number of SAs created for one ACL rule. Each pair of source and destination port needs
/// its own SA.
const MAX_SAS_PER_RULE: usize = 8;

/// A group's ACLs, split into permit rules for the key server and deny rules for the members' local
/// ACLs.
///
/// Every packet that the original ACLs encrypt is still encrypted after the split.
#[derive(Debug, Default)]
pub(in crate::import::cisco_ios::convert) struct PermitAndDenyRules {
    /// The permit rules, with port ranges expanded. Each rule is paired with the index of its
    /// `sa ipsec` block in `ServerLocalBlock::associations`.
    pub(super) permits: Vec<(usize, AclRule)>,
    /// Deny rules from the original ACLs. They exempt some of the permitted traffic from
    /// encryption.
    pub(crate) exemptions: Vec<AclRule>,
    /// Deny rules that keep GDOI registration traffic out of ESP. They are added only if a permit
    /// rule would match traffic to or from a new key server.
    pub(super) registrations: Vec<AclRule>,
}

impl PermitAndDenyRules {
    pub(super) fn from_imported_group(
        plan: &ImportedGroup<'_>,
        key_servers: &[Ipv4Addr],
        notes: &mut ImportNotes,
    ) -> Self {
        let (device, group, server) = plan.first_key_server();
        let rules = remove_shadowed_rules(collect_acl_rules(device, server, notes));
        let mut split = Self {
            permits: split_permit_rules_by_port(&rules, device.source, notes),
            ..Self::default()
        };
        let count = split.permits.len();
        if count == 0 {
            let message = format!(
                "group `{}` encrypts nothing; it needs an `sa ipsec` whose access list has a permit entry",
                group.name
            );
            notes.add_fatal_error(device.source, server.line, message);
        } else if count > MAX_PERMIT_RULES {
            let message = format!(
                "group `{}` needs {count} security associations, one per permit entry; the limit is {MAX_PERMIT_RULES}, so some traffic would go unencrypted; summarise prefixes in the file",
                group.name
            );
            notes.add_fatal_error(device.source, server.line, message);
            return Self::default();
        }
        split.collect_encryption_exemptions(&rules, device.source, notes);
        let registrations = key_servers.iter().flat_map(|it| build_gdoi_bypass_rules(*it));
        split.registrations = registrations.filter(|it| split.may_encrypt(it)).collect();
        if !split.registrations.is_empty() {
            let message = format!(
                "routers exempt GDOI traffic with the new key servers (UDP port {GDOI_PORT} to port {GDOI_PORT}, both directions) from encryption: it is needed to obtain keys, and GDOI has its own protection"
            );
            notes.add(device.source, server.line, Severity::Changed, message);
        }
        split
    }

    /// Returns whether the group may encrypt any packet that matches `rule`.
    pub(crate) fn may_encrypt(&self, rule: &AclRule) -> bool {
        self.permits.iter().any(|(_, permit)| permit.overlaps(rule))
            && !self.exemptions.iter().any(|it| it.covers(rule))
    }

    /// Returns whether the policy is for IPv6. An IOS group has a single address family.
    pub(super) fn is_ipv6(&self) -> bool {
        let mut permits = self.permits.iter();
        permits.all(|(_, rule)| rule.source.addr().is_ipv6())
    }

    fn collect_encryption_exemptions(
        &mut self,
        rules: &[(usize, AclRule)],
        source: usize,
        notes: &mut ImportNotes,
    ) {
        for (index, (_, deny)) in rules.iter().enumerate().filter(|(_, it)| !it.1.permit) {
            let overlapping_permit =
                |(_, other): &&(usize, AclRule)| other.permit && other.overlaps(deny);
            let (before, after) = rules.split_at(index);
            let (severity, reason) = match (
                before.iter().find(overlapping_permit),
                after.iter().find(overlapping_permit),
            ) {
                (None, _) if self.may_encrypt(deny) => {
                    self.exemptions.push(deny.clone());
                    let reason = "GDOI cannot distribute deny entries; the entry moves into each router's local access list, and into `bypass` of the other members";
                    (Severity::Changed, reason.to_owned())
                }
                (Some((_, earlier)), Some(_)) => (
                    Severity::Lost,
                    format!(
                        "a member's local access list is evaluated first, so moving this entry there would leave part of `{}` unencrypted; the entry is omitted, and its traffic is encrypted where later entries permit it",
                        earlier.text
                    ),
                ),
                _ => (
                    Severity::Hint,
                    "not needed: no later entry permits any of this traffic".to_owned(),
                ),
            };
            notes.add(source, deny.line, severity, format!("`{}`: {reason}", deny.text));
        }
        for deny in &self.exemptions {
            if self.may_encrypt(&deny.mirrored()) {
                let message = format!(
                    "`{}`: the access list has no entry for the reverse direction; members match inbound packets against their mirrored local list, so they drop these packets from other members and accept the reverse direction unencrypted; add the reverse entry to the file, or remove this entry",
                    deny.text
                );
                notes.add(source, deny.line, Severity::Changed, message);
            }
        }
    }
}

/// Returns a key server's ACL rules in evaluation order, as pairs of `sa ipsec` block index and
/// rule.
fn collect_acl_rules(
    device: &Device,
    server: &ServerLocalBlock,
    notes: &mut ImportNotes,
) -> Vec<(usize, AclRule)> {
    let mut associations: Vec<_> = server.associations.iter().enumerate().collect();
    associations.sort_by_key(|(_, association)| association.number);
    let mut lists = Vec::new();
    for (sa_index, association) in associations {
        if association.lists.is_empty() {
            let message = format!(
                "`sa ipsec {}` has no `match address`; it encrypts nothing and is omitted",
                association.number
            );
            notes.add(device.source, association.line, Severity::Lost, message);
        }
        for (line, name) in &association.lists {
            let Some(list) = device.access_lists.get(name) else {
                let message = format!(
                    "there is no access list `{name}` in this configuration, so its traffic would go unencrypted; add it to the file"
                );
                notes.add_fatal_error(device.source, *line, message);
                continue;
            };
            let rules = rule::expand_acl(device, list, AclRole::Group, notes);
            if rules.len() >= rule::MAX_RULES_PER_ACL {
                let message = format!(
                    "the access list `{name}` is too long to import completely; summarise prefixes in the file"
                );
                notes.add_fatal_error(device.source, *line, message);
                continue;
            }
            lists.push((sa_index, rules));
        }
    }
    let all = lists.iter().flat_map(|(_, rules)| rules);
    let too_many = all.filter(|rule| rule.permit).count() > MAX_PERMIT_RULES;
    let lists = lists.into_iter().flat_map(|(sa_index, mut rules)| {
        if too_many {
            rules = rule_batches::aggregate_rules(rules);
        }
        rules.into_iter().map(move |rule| (sa_index, rule))
    });
    lists.collect()
}

/// Removes each ACL rule that can never match because an earlier rule covers it.
///
/// A deny rule is removed only if an earlier deny rule covers it. If a permit rule covers it
/// instead, the deny rule stays, and the importer later reports it to the user.
fn remove_shadowed_rules(rules: Vec<(usize, AclRule)>) -> Vec<(usize, AclRule)> {
    let mut kept: Vec<(usize, AclRule)> = Vec::new();
    for (sa_index, rule) in rules {
        let shadows = |earlier: &AclRule| (rule.permit || !earlier.permit) && earlier.covers(&rule);
        if !kept.iter().any(|(_, earlier)| shadows(earlier)) {
            kept.push((sa_index, rule));
        }
    }
    kept
}

/// Expands the port ranges of permit rules into separate rules. A GDOI selector matches either one
/// port or all ports.
fn split_permit_rules_by_port(
    rules: &[(usize, AclRule)],
    source: usize,
    notes: &mut ImportNotes,
) -> Vec<(usize, AclRule)> {
    let mut permits = Vec::new();
    for (sa_index, rule) in rules.iter().filter(|(_, rule)| rule.permit) {
        let mut sides =
            [&rule.source_ports, &rule.destination_ports].map(|it| expand_port_ranges(it));
        if sides[0].len() * sides[1].len() > MAX_SAS_PER_RULE {
            sides = [vec![Vec::new()], vec![Vec::new()]];
        }
        let original = [&rule.source_ports, &rule.destination_ports];
        let mut compared = original.iter().zip(&sides);
        if compared.any(|(original, side)| !original.is_empty() && side.contains(&Vec::new())) {
            let message = format!(
                "`{}`: GDOI selectors match either one port or all ports; packets with other ports are encrypted too",
                rule.text
            );
            notes.add(source, rule.line, Severity::Changed, message);
        }
        for source_ports in &sides[0] {
            permits.extend(sides[1].iter().map(|destination_ports| {
                let single = AclRule {
                    source_ports: source_ports.clone(),
                    destination_ports: destination_ports.clone(),
                    ..rule.clone()
                };
                (*sa_index, single)
            }));
        }
    }
    remove_shadowed_rules(permits)
}

/// Expands port ranges to individual ports.
///
/// Returns a port wildcard instead if there are too many ports. Port 0 also yields a wildcard,
/// because GDOI uses 0 to mean all ports.
fn expand_port_ranges(ranges: &[(u16, u16)]) -> Vec<Vec<(u16, u16)>> {
    let ports = ranges.iter().flat_map(|(first, last)| *first..=*last);
    let ports: Vec<u16> = ports.take(MAX_SAS_PER_RULE + 1).collect();
    if ports.is_empty() || ports.len() > MAX_SAS_PER_RULE || ports.contains(&0) {
        return vec![Vec::new()];
    }
    ports.into_iter().map(|port| vec![(port, port)]).collect()
}

/// Returns the rules that match GDOI traffic to and from a key server.
fn build_gdoi_bypass_rules(key_server: Ipv4Addr) -> [AclRule; 2] {
    let outbound = AclRule {
        protocol: Some(UDP),
        source: address::any_address_prefix(false),
        destination: IpAddr::V4(key_server).into(),
        source_ports: vec![(GDOI_PORT, GDOI_PORT)],
        destination_ports: vec![(GDOI_PORT, GDOI_PORT)],
        ..AclRule::default()
    };
    let inbound = outbound.mirrored();
    [outbound, inbound]
}
