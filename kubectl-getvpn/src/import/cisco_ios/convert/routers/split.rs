//! Splits a key server's ACLs into permit rules, which GDOI distributes, and exemptions, which each
//! member must configure locally.
//!
//! A member evaluates its local ACL before the downloaded policy, so a deny entry moves ahead of
//! all permit entries. This is allowed only if the deny entry overlaps no permit entry that
//! preceded it.

use std::net::{IpAddr, Ipv4Addr};

use operator_core::group::MOST_PERMITS;

use crate::import::cisco_ios::address;
use crate::import::cisco_ios::convert::{Plan, partition};
use crate::import::cisco_ios::device::{Device, Server};
use crate::import::cisco_ios::note::{Notes, Weight};
use crate::import::cisco_ios::port::UDP;
use crate::import::cisco_ios::rule::{self, Role, Rule};

/// UDP port of GDOI.
const PORT: u16 = 848;
/// Maximum number of SAs that the ports of one rule may expand to.
const MOST_PORTS: usize = 8;

/// A group's ACLs, split into distributed permit rules and local exemptions. Every packet that the
/// original ACLs encrypt matches one of `permits` and none of `exemptions`.
#[derive(Debug, Default)]
pub(in crate::import::cisco_ios::convert) struct Split {
    /// Permit rules with a single port or any port on each side, each with the index of its
    /// `sa ipsec` block.
    pub(super) permits: Vec<(usize, Rule)>,
    /// Traffic within `permits` that the original ACLs leave unencrypted.
    pub(crate) exemptions: Vec<Rule>,
    /// Exemptions for GDOI traffic to and from the new key servers that would otherwise be
    /// encrypted.
    pub(super) registrations: Vec<Rule>,
}

impl Split {
    pub(super) fn of(plan: &Plan<'_>, key_servers: &[Ipv4Addr], notes: &mut Notes) -> Self {
        let (device, group, server) = plan.first();
        let rules = reachable(written(device, server, notes));
        let mut split = Self {
            permits: permits(&rules, device.source, notes),
            ..Self::default()
        };
        let count = split.permits.len();
        if count == 0 {
            let message = format!(
                "group `{}` encrypts nothing; it needs an `sa ipsec` whose access list has a permit entry",
                group.name
            );
            notes.refuse(device.source, server.line, message);
        } else if count > MOST_PERMITS {
            let message = format!(
                "group `{}` needs {count} security associations, one per permit entry; the limit is {MOST_PERMITS}, so some traffic would go unencrypted; summarise prefixes in the file",
                group.name
            );
            notes.refuse(device.source, server.line, message);
            return Self::default();
        }
        split.exempt(&rules, device.source, notes);
        let registrations = key_servers.iter().flat_map(|it| registration(*it));
        split.registrations = registrations.filter(|it| split.may_encrypt(it)).collect();
        if !split.registrations.is_empty() {
            let message = format!(
                "routers exempt GDOI traffic with the new key servers (UDP port {PORT} to port {PORT}, both directions) from encryption: it is needed to obtain keys, and GDOI has its own protection"
            );
            notes.add(device.source, server.line, Weight::Changed, message);
        }
        split
    }

    /// Returns whether the group may encrypt any packet that matches `rule`.
    pub(crate) fn may_encrypt(&self, rule: &Rule) -> bool {
        self.permits.iter().any(|(_, permit)| permit.overlaps(rule))
            && !self.exemptions.iter().any(|it| it.covers(rule))
    }

    /// Returns whether the policy is for IPv6. An IOS group has a single address family.
    pub(super) fn is_ipv6(&self) -> bool {
        let mut permits = self.permits.iter();
        permits.all(|(_, rule)| rule.source.addr().is_ipv6())
    }

    fn exempt(&mut self, rules: &[(usize, Rule)], source: usize, notes: &mut Notes) {
        for (index, (_, deny)) in rules.iter().enumerate().filter(|(_, it)| !it.1.permit) {
            let cuts = |(_, other): &&(usize, Rule)| other.permit && other.overlaps(deny);
            let (before, after) = rules.split_at(index);
            let (weight, why) = match (before.iter().find(cuts), after.iter().find(cuts)) {
                (None, _) if self.may_encrypt(deny) => {
                    self.exemptions.push(deny.clone());
                    let why = "GDOI cannot distribute deny entries; the entry moves into each router's local access list, and into `bypass` of the other members";
                    (Weight::Changed, why.to_owned())
                }
                (Some((_, earlier)), Some(_)) => (
                    Weight::Lost,
                    format!(
                        "a member's local access list is evaluated first, so moving this entry there would leave part of `{}` unencrypted; the entry is omitted, and its traffic is encrypted where later entries permit it",
                        earlier.text
                    ),
                ),
                _ => (
                    Weight::Hint,
                    "not needed: no later entry permits any of this traffic".to_owned(),
                ),
            };
            notes.add(source, deny.line, weight, format!("`{}`: {why}", deny.text));
        }
        for deny in &self.exemptions {
            if self.may_encrypt(&deny.mirrored()) {
                let message = format!(
                    "`{}`: the access list has no entry for the reverse direction; members match inbound packets against their mirrored local list, so they drop these packets from other members and accept the reverse direction unencrypted; add the reverse entry to the file, or remove this entry",
                    deny.text
                );
                notes.add(source, deny.line, Weight::Changed, message);
            }
        }
    }
}

/// Returns the rules of all ACLs in evaluation order, each with the index of its `sa ipsec` block.
fn written(device: &Device, server: &Server, notes: &mut Notes) -> Vec<(usize, Rule)> {
    let mut associations: Vec<_> = server.associations.iter().enumerate().collect();
    associations.sort_by_key(|(_, association)| association.number);
    let mut lists = Vec::new();
    for (place, association) in associations {
        if association.lists.is_empty() {
            let message = format!(
                "`sa ipsec {}` has no `match address`; it encrypts nothing and is omitted",
                association.number
            );
            notes.add(device.source, association.line, Weight::Lost, message);
        }
        for (line, name) in &association.lists {
            let Some(list) = device.access_lists.get(name) else {
                let message = format!(
                    "there is no access list `{name}` in this configuration, so its traffic would go unencrypted; add it to the file"
                );
                notes.refuse(device.source, *line, message);
                continue;
            };
            let rules = rule::expand(device, list, Role::Group, notes);
            if rules.len() >= rule::MOST_RULES {
                let message = format!(
                    "the access list `{name}` is too long to import completely; summarise prefixes in the file"
                );
                notes.refuse(device.source, *line, message);
                continue;
            }
            lists.push((place, rules));
        }
    }
    let all = lists.iter().flat_map(|(_, rules)| rules);
    let too_many = all.filter(|rule| rule.permit).count() > MOST_PERMITS;
    let lists = lists.into_iter().flat_map(|(place, mut rules)| {
        if too_many {
            rules = partition::summarised(rules);
        }
        rules.into_iter().map(move |rule| (place, rule))
    });
    lists.collect()
}

/// Removes rules that an earlier rule fully shadows. A deny rule shadowed by a permit rule is kept
/// so that it gets a note.
fn reachable(rules: Vec<(usize, Rule)>) -> Vec<(usize, Rule)> {
    let mut kept: Vec<(usize, Rule)> = Vec::new();
    for (place, rule) in rules {
        let hides = |earlier: &Rule| (rule.permit || !earlier.permit) && earlier.covers(&rule);
        if !kept.iter().any(|(_, earlier)| hides(earlier)) {
            kept.push((place, rule));
        }
    }
    kept
}

/// Expands the permit rules so that each side has a single port or any port.
fn permits(rules: &[(usize, Rule)], source: usize, notes: &mut Notes) -> Vec<(usize, Rule)> {
    let mut permits = Vec::new();
    for (place, rule) in rules.iter().filter(|(_, rule)| rule.permit) {
        let mut ends = [&rule.source_ports, &rule.destination_ports].map(|it| single_ports(it));
        if ends[0].len() * ends[1].len() > MOST_PORTS {
            ends = [vec![Vec::new()], vec![Vec::new()]];
        }
        let written = [&rule.source_ports, &rule.destination_ports];
        let mut compared = written.iter().zip(&ends);
        if compared.any(|(written, end)| !written.is_empty() && end.contains(&Vec::new())) {
            let message = format!(
                "`{}`: GDOI selectors match either one port or all ports; packets with other ports are encrypted too",
                rule.text
            );
            notes.add(source, rule.line, Weight::Changed, message);
        }
        for source_ports in &ends[0] {
            permits.extend(ends[1].iter().map(|destination_ports| {
                let single = Rule {
                    source_ports: source_ports.clone(),
                    destination_ports: destination_ports.clone(),
                    ..rule.clone()
                };
                (*place, single)
            }));
        }
    }
    reachable(permits)
}

/// Expands port ranges to individual ports. Falls back to any port if there are too many, or if
/// they include port 0, which means any port on the wire.
fn single_ports(ranges: &[(u16, u16)]) -> Vec<Vec<(u16, u16)>> {
    let ports = ranges.iter().flat_map(|(first, last)| *first..=*last);
    let ports: Vec<u16> = ports.take(MOST_PORTS + 1).collect();
    if ports.is_empty() || ports.len() > MOST_PORTS || ports.contains(&0) {
        return vec![Vec::new()];
    }
    ports.into_iter().map(|port| vec![(port, port)]).collect()
}

/// Returns the rules that match GDOI traffic to and from a key server.
fn registration(key_server: Ipv4Addr) -> [Rule; 2] {
    let there = Rule {
        protocol: Some(UDP),
        source: address::any(false),
        destination: IpAddr::V4(key_server).into(),
        source_ports: vec![(PORT, PORT)],
        destination_ports: vec![(PORT, PORT)],
        ..Rule::default()
    };
    let back = there.mirrored();
    [there, back]
}
