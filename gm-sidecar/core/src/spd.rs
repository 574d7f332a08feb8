//! The Security Policy Database: one ordered access list, first match decides.
//!
//! The list is what the member's own exclusions and the rules of its groups give when written one after the other. A packet
//! no rule matches is dropped. A fragment that does not show its ports is taken to match a rule to encrypt and not to match
//! a rule to leave clear, whatever ports the rules name, so that doubt never ends unencrypted text (RFC 4301 §7).

use std::ops::RangeInclusive;

use crds::policy::MEMBERS;
pub use gikev2::wire::AddressRange;

use crate::ip::Family;
use crate::ip::flow::{Flow, number};

/// Addresses, protocol and ports of one rule. Source and destination are of one family.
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
    /// Returns whether the rule matches traffic between the pods of its group ([`MEMBERS`]). The kernel checks the roster.
    pub fn is_between_members(&self) -> bool {
        self.source == self.destination && MEMBERS.map(AddressRange::network).contains(&self.source)
    }
}

/// What happens to a packet that matches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Not encrypted. Such packets are kept away from the packet path by the kernel's routes; if one arrives nevertheless it
    /// is dropped, never sent unencrypted.
    Clear,
    /// Sealed with an SA of this association number.
    Protect {
        /// Number of the association.
        association: u16,
    },
}

/// One line of a group's access list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    pub selector: Selector,
    /// What happens to them.
    pub action: Action,
}

/// What the list says about a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    NoRule,
    Clear,
    Protect {
        /// Index of the group whose rule matched.
        group: u16,
        /// Number of the association.
        association: u16,
    },
}

/// The access list in the form that is searched.
#[derive(Debug, Default)]
pub struct AccessList {
    v4: Vec<Line>,
    v6: Vec<Line>,
}

#[derive(Debug)]
struct Line {
    source: RangeInclusive<u128>,
    destination: RangeInclusive<u128>,
    protocol: Option<u8>,
    ports: Option<(RangeInclusive<u16>, RangeInclusive<u16>)>,
    /// `None` for the member's own exclusions.
    group: Option<u16>,
    action: Action,
    /// Whether the rule is between members. Its ranges then contain all addresses.
    between_members: bool,
}

impl Line {
    fn matches(&self, flow: &Flow) -> bool {
        self.source.contains(&flow.source)
            && self.destination.contains(&flow.destination)
            && self
                .protocol
                .is_none_or(|protocol| protocol == flow.protocol)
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
            (Action::Protect { .. }, None) | (Action::Clear, _) => Verdict::Clear,
        }
    }
}

impl AccessList {
    /// Writes the lists one after the other: the member's own exclusions, then each group's rules.
    /// Rules whose source and destination are of different families match nothing and are left out.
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
        let family = Family::of(selector.source.start());
        if family != Family::of(selector.destination.start()) {
            return;
        }
        let between_members = selector.is_between_members();
        let numbers = |range: AddressRange| match between_members {
            true => 0..=u128::MAX,
            false => number(range.start())..=number(range.end()),
        };
        let all = |ports: &RangeInclusive<u16>| *ports == (0..=u16::MAX);
        let ports =
            (!all(&selector.source_ports) || !all(&selector.destination_ports)).then(|| {
                (
                    selector.source_ports.clone(),
                    selector.destination_ports.clone(),
                )
            });
        let line = Line {
            source: numbers(selector.source),
            destination: numbers(selector.destination),
            protocol: selector.protocol,
            ports,
            group,
            action,
            between_members,
        };
        match family {
            Family::V4 => self.v4.push(line),
            Family::V6 => self.v6.push(line),
        }
    }

    fn lines(&self, family: Family) -> &[Line] {
        match family {
            Family::V4 => &self.v4,
            Family::V6 => &self.v6,
        }
    }

    /// What the whole list says about an outgoing flow.
    pub fn lookup(&self, flow: &Flow) -> Verdict {
        let lines = self.lines(flow.family).iter();
        decide(lines.filter(|line| line.matches(flow)))
    }

    /// What one group's rules alone say: an incoming packet is judged by its sender's list, which
    /// has the group's rules but not our exclusions.
    pub fn lookup_in_group(&self, flow: &Flow, group: u16) -> Verdict {
        let lines = self.lines(flow.family).iter();
        decide(lines.filter(|line| line.group == Some(group) && line.matches(flow)))
    }

    /// Whether any rule of `group` to encrypt covers these addresses, ports left aside.
    pub fn covers(&self, family: Family, source: u128, destination: u128, group: u16) -> bool {
        self.lines(family).iter().any(|line| {
            line.group == Some(group)
                && line.action != Action::Clear
                && !line.between_members
                && line.source.contains(&source)
                && line.destination.contains(&destination)
        })
    }

    /// Returns whether `group` has a rule between members.
    pub fn has_member_rule(&self, family: Family, group: u16) -> bool {
        let mut lines = self.lines(family).iter();
        lines.any(|line| line.group == Some(group) && line.between_members)
    }
}

/// Returns the verdict of the first matching line.
///
/// The packet path does not know the roster. So a rule between members gives way to the next rule with networks if that one
/// encrypts too: the other end may be a gateway, which knows only that rule.
fn decide<'a>(mut matching: impl Iterator<Item = &'a Line>) -> Verdict {
    let Some(first) = matching.next() else {
        return Verdict::NoRule;
    };
    if first.between_members
        && let Some(next) = matching.find(|line| !line.between_members)
        && next.action != Action::Clear
    {
        return next.verdict();
    }
    first.verdict()
}

/// Remembers what the list said about recent flows: the search costs the same for 1 rule or 1000.
///
/// One place per hash, newer flows displace older ones, nothing is allocated after creation.
#[derive(Debug)]
pub struct FlowCache<T> {
    entries: Box<[Option<(Flow, T)>]>,
    generation: u64,
}

impl<T: Copy> FlowCache<T> {
    /// Places in the cache; a power of two.
    const ENTRIES: usize = 1024;

    pub fn new() -> Self {
        Self {
            entries: (0..Self::ENTRIES).map(|_| None).collect(),
            generation: 0,
        }
    }

    /// What is remembered about `flow` for this generation of the policy, or what `search` says.
    #[inline]
    pub fn get_or(&mut self, generation: u64, flow: &Flow, search: impl FnOnce() -> T) -> T {
        if self.generation != generation {
            self.entries.fill_with(|| None);
            self.generation = generation;
        }
        let at = (flow.hash() >> 32) as usize % Self::ENTRIES;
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
