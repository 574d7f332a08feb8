//! The Security Policy Database (SPD), an ordered access list in which the first match wins.
//!
//! The member's local bypass rules come first, followed by each group's rules. Packets that match
//! no rule are dropped.
//!
//! Non-initial fragments have no ports. For these fragments, encrypt rules ignore their ports, and
//! plaintext rules with ports never match. An ambiguous packet is thus never sent unencrypted
//! (RFC 4301 §7).

use std::ops::RangeInclusive;

use crds::pod::HELLO_PORT;
use crds::policy::MEMBERS;
pub use gikev2::wire::AddressRange;

use crate::ip::Family;
use crate::ip::flow::{Flow, address_to_u128};

/// The IP protocol of the probes between members: UDP.
pub(crate) const PROBE_PROTOCOL: u8 = 17;

/// Returns whether `flow` carries probes or hellos between members.
pub(crate) fn is_member_probe(flow: &Flow) -> bool {
    flow.protocol == PROBE_PROTOCOL && flow.ports.1 == HELLO_PORT
}

/// The addresses, protocol and ports that a rule matches. Source and destination have the same
/// address family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selector {
    pub source: AddressRange,
    pub destination: AddressRange,
    /// IP protocol; `None` for any.
    pub protocol: Option<u8>,
    /// Source ports; the full range also matches protocols without ports.
    pub source_ports: RangeInclusive<u16>,
    pub destination_ports: RangeInclusive<u16>,
}

impl Selector {
    /// Returns whether this selector means "traffic between group members". Such a selector uses
    /// the placeholder addresses [`MEMBERS`]. The kernel matches it against the actual addresses of
    /// the member pods.
    pub fn is_between_members(&self) -> bool {
        self.source == self.destination
            && MEMBERS.map(AddressRange::from_network).contains(&self.source)
    }

    pub(crate) fn matches_probe_ports(&self) -> bool {
        self.protocol.is_none_or(|it| it == PROBE_PROTOCOL)
            && self.source_ports.contains(&HELLO_PORT)
            && self.destination_ports.contains(&HELLO_PORT)
    }
}

/// The action for packets that match a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Do not encrypt. The kernel normally routes plaintext traffic around the TUN device. If such
    /// a packet reaches the device anyway, the member drops it.
    Clear,
    /// Encrypt the packet.
    Protect {
        /// The ID that links this rule to its SAs.
        association: u16,
    },
}

/// A rule in a group's access list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    pub selector: Selector,
    /// The action for packets that match `selector`.
    pub action: Action,
}

/// The result of an access list lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    NoRule,
    Plaintext,
    Protect {
        /// The group whose rule matched, as an index into the data plane's group list.
        group: u16,
        /// The ID that links the matching rule to its SAs.
        association: u16,
    },
}

/// The merged access list, compiled for lookup.
#[derive(Debug, Default)]
pub struct AccessList {
    v4: Vec<CompiledRule>,
    v6: Vec<CompiledRule>,
}

#[derive(Debug)]
struct CompiledRule {
    source: RangeInclusive<u128>,
    destination: RangeInclusive<u128>,
    protocol: Option<u8>,
    ports: Option<(RangeInclusive<u16>, RangeInclusive<u16>)>,
    /// The rule's group, as an index into the data plane's group list. `None` for a local bypass
    /// rule.
    group: Option<u16>,
    action: Action,
    /// Whether the rule selects traffic between member pods. The kernel checks the pods' addresses,
    /// so every unicast address matches here.
    between_members: bool,
}

impl CompiledRule {
    fn matches(&self, flow: &Flow) -> bool {
        self.source.contains(&flow.source)
            && self.destination.contains(&flow.destination)
            && !(self.between_members && flow.is_multicast())
            && self.protocol.is_none_or(|protocol| protocol == flow.protocol)
            && match &self.ports {
                None => true,
                Some(_) if flow.later_fragment => self.action != Action::Clear,
                Some((source, destination)) => {
                    flow.has_ports
                        && source.contains(&flow.ports.0)
                        && destination.contains(&flow.ports.1)
                }
            }
    }

    fn verdict(&self) -> Verdict {
        match (self.action, self.group) {
            (Action::Protect { association }, Some(group)) => {
                Verdict::Protect { group, association }
            }
            (Action::Protect { .. }, None) | (Action::Clear, _) => Verdict::Plaintext,
        }
    }
}

impl AccessList {
    /// Concatenates the local bypass selectors and each group's rules. Skips rules that mix address
    /// families, because they cannot match.
    pub fn new<'a>(
        bypass: impl IntoIterator<Item = &'a Selector>,
        groups: impl IntoIterator<Item = &'a [Rule]>,
    ) -> Self {
        let mut list = Self::default();
        for selector in bypass {
            list.push(selector, None, Action::Clear);
        }
        for (group, rules) in groups.into_iter().enumerate() {
            for rule in rules {
                list.push(&rule.selector, u16::try_from(group).ok(), rule.action);
            }
        }
        list
    }

    fn push(&mut self, selector: &Selector, group: Option<u16>, action: Action) {
        let family = Family::from_address(selector.source.start());
        if family != Family::from_address(selector.destination.start()) {
            return;
        }
        let between_members = selector.is_between_members();
        let numbers = |range: AddressRange| {
            if between_members {
                0..=u128::MAX
            } else {
                address_to_u128(range.start())..=address_to_u128(range.end())
            }
        };
        let all = |ports: &RangeInclusive<u16>| *ports == (0..=u16::MAX);
        let ports = (!all(&selector.source_ports) || !all(&selector.destination_ports))
            .then(|| (selector.source_ports.clone(), selector.destination_ports.clone()));
        let rule = CompiledRule {
            source: numbers(selector.source),
            destination: numbers(selector.destination),
            protocol: selector.protocol,
            ports,
            group,
            action,
            between_members,
        };
        match family {
            Family::V4 => self.v4.push(rule),
            Family::V6 => self.v6.push(rule),
        }
    }

    fn rules(&self, family: Family) -> &[CompiledRule] {
        match family {
            Family::V4 => &self.v4,
            Family::V6 => &self.v6,
        }
    }

    /// Looks up an outbound flow in the local bypass rules and in the rules of all groups. No bypass
    /// rule applies to the probes between members.
    pub fn lookup(&self, flow: &Flow) -> Verdict {
        let rules = self.rules(flow.family).iter();
        let applies = |rule: &CompiledRule| rule.group.is_some() || !is_member_probe(flow);
        select_verdict(rules.filter(|rule| rule.matches(flow) && applies(rule)))
    }

    /// Looks up an inbound flow in the rules of one group. Skips the local bypass rules, because
    /// the sender did not apply them.
    pub fn lookup_in_group(&self, flow: &Flow, group: u16) -> Verdict {
        let rules = self.rules(flow.family).iter();
        select_verdict(rules.filter(|rule| rule.group == Some(group) && rule.matches(flow)))
    }

    /// Returns the group and SA number of every rule that matches and encrypts.
    pub(crate) fn all_matches(&self, flow: &Flow) -> impl Iterator<Item = (u16, u16)> {
        self.rules(flow.family).iter().filter_map(|rule| match rule.verdict() {
            Verdict::Protect { group, association } if rule.matches(flow) => {
                Some((group, association))
            }
            _ => None,
        })
    }

    /// Returns whether the group has a rule that encrypts traffic between these addresses. Ignores
    /// protocols, ports and member-to-member rules.
    pub fn has_encrypt_rule_for_addresses(
        &self,
        family: Family,
        source: u128,
        destination: u128,
        group: u16,
    ) -> bool {
        self.rules(family).iter().any(|rule| {
            rule.group == Some(group)
                && rule.action != Action::Clear
                && !rule.between_members
                && rule.source.contains(&source)
                && rule.destination.contains(&destination)
        })
    }

    /// Returns whether `group` has a member-to-member rule.
    pub fn has_member_to_member_rule(&self, family: Family, group: u16) -> bool {
        let mut rules = self.rules(family).iter();
        rules.any(|rule| rule.group == Some(group) && rule.between_members)
    }
}

/// Returns the verdict of the first matching rule, with one exception.
///
/// Member-to-member rules apply to pods, and gateways ignore them. The data path cannot distinguish
/// pods from gateways, so here these rules match every address.
///
/// If the first match is a member-to-member rule, the peer could still be a gateway. This function
/// then finds the next matching rule with explicit addresses. If that rule encrypts, it wins.
fn select_verdict<'a>(mut matching: impl Iterator<Item = &'a CompiledRule>) -> Verdict {
    let Some(first) = matching.next() else {
        return Verdict::NoRule;
    };
    if first.between_members
        && let Some(next) = matching.find(|rule| !rule.between_members)
        && next.action != Action::Clear
    {
        return next.verdict();
    }
    first.verdict()
}

/// A cache of recent flows' verdicts, which makes the lookup cost independent of the number of
/// rules.
///
/// The cache is direct-mapped, so a new flow evicts a colliding flow. It never allocates after
/// creation.
#[derive(Debug)]
pub struct FlowCache<T> {
    entries: Box<[Option<(Flow, T)>]>,
    generation: u64,
}

impl<T: Copy> FlowCache<T> {
    /// Number of cache slots. A power of two.
    const SLOT_COUNT: usize = 1024;

    pub fn new() -> Self {
        Self { entries: (0..Self::SLOT_COUNT).map(|_| None).collect(), generation: 0 }
    }

    /// Returns the cached value for a flow, or computes it with `search`. `generation` is the
    /// policy's version number. The cache is cleared when that number changes.
    #[inline]
    pub fn get_or_insert_with(
        &mut self,
        generation: u64,
        flow: &Flow,
        search: impl FnOnce() -> T,
    ) -> T {
        if self.generation != generation {
            self.entries.fill_with(|| None);
            self.generation = generation;
        }
        let at = (flow.hash() >> 32) as usize % Self::SLOT_COUNT;
        match self.entries.get_mut(at) {
            Some(Some((known, value))) if known == flow => *value,
            Some(entry) => entry.insert((*flow, search())).1,
            None => search(),
        }
    }
}

impl<T: Copy> Default for FlowCache<T> {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests;
