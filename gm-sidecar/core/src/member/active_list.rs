//! Lossless transitions between access lists.
//!
//! Members receive a new list at different times, and a newly protected flow has no active key yet.
//! The old list therefore stays active until a switchover time shared by all members: one
//! activation delay after the key server sent the new list. Around that time, members accept a flow
//! according to either list, because peers may switch slightly earlier or later. A policy change
//! thus loses no packets, and a flow that both lists encrypt is never accepted as plaintext.
//!
//! Key servers without getvpn's private attributes define no switchover time. Traffic that they
//! newly protect is blocked until its key is active ([`ActiveList::switch_immediately`]).

use std::time::{Duration, Instant};

use crate::ip::Family;
use crate::member::pseudotime::Correction;
use crate::member::traffic_plan::{Origin, PlanEntry, Treatment};
use crate::spd::{Action, Rule, Selector};

/// How long after the switchover packets that follow the old list are still accepted. Members know
/// the group's pseudotime to within half a second.
const SWITCHOVER_GRACE: Duration = Duration::from_secs(1);

/// Maximum time that a new list waits for its keys. Equal to the maximum activation delay of a
/// group.
const MAX_KEY_WAIT: Duration = Duration::from_secs(60);

/// Maximum number of rules during a transition. A change that needs more takes effect immediately.
const MAX_TRANSITION_RULES: usize = 1024;

/// The currently active access list of one group.
#[derive(Debug, Default)]
pub(super) struct ActiveList {
    entries: Vec<ListEntry>,
    /// Flows that only the inactive list of a transition encrypts. They are kept out of `entries`,
    /// where they would allow plaintext return traffic that the firewall otherwise blocks.
    pub(super) inbound_only: Vec<Selector>,
    /// During a transition, the list used to select SAs by peers that switch earlier or later than
    /// this member.
    pub(super) transition_rules: Option<Vec<Rule>>,
    transition: Option<Transition>,
    /// Time of the next call to [`ActiveList::update`]: the switchover or the end of the
    /// transition.
    pub(super) due: Option<Instant>,
}

#[derive(Debug)]
struct Transition {
    /// Scheduled switchover time. The switchover is postponed if the new list's keys are not yet
    /// active.
    at: Instant,
    old_rules: Vec<Rule>,
    /// Whether this member already uses the new list, ahead of its peers.
    immediate: bool,
}

#[derive(Debug, PartialEq, Eq)]
struct ListEntry {
    rule: Rule,
    /// Whether the flow is accepted both encrypted and as plaintext, because only one of the two
    /// lists encrypts it.
    accepts_both: bool,
}

impl ActiveList {
    /// Schedules the switch to a newly announced list for time `at`. `replaced` holds the old and
    /// new numbers of renumbered SAs.
    pub(super) fn schedule_switch(&mut self, at: Instant, replaced: &[(u16, u16)]) {
        let mut old_rules = self.rules();
        for rule in &mut old_rules {
            if let Action::Protect { association } = &mut rule.action
                && let Some((_, new)) = replaced.iter().find(|(old, _)| old == association)
            {
                *association = *new;
            }
        }
        self.transition = Some(Transition {
            at,
            old_rules,
            immediate: false,
        });
    }

    /// Switches to a newly announced list now, while peers switch at `at`. Newly protected flows
    /// are no longer sent as plaintext, but are still accepted as plaintext until the peers have
    /// switched.
    pub(super) fn switch_immediately(&mut self, at: Instant) {
        self.transition = Some(Transition {
            at,
            old_rules: self.rules(),
            immediate: true,
        });
    }

    /// Recomputes the rules that are active at `now`. `active_since` returns the activation time of
    /// an SA's keys, or `None` if it has no keys.
    pub(super) fn update(
        &mut self,
        announced: &[Rule],
        now: Instant,
        active_since: impl Fn(u16, Family) -> Option<Instant>,
    ) {
        let transition = self.transition.take();
        *self = Self::default();
        if let Some(transition) = transition {
            let first_use = |rule: &Rule| match rule.action {
                Action::Protect { association } => {
                    active_since(association, rule.selector.family())
                }
                Action::Clear => None,
            };
            let starts = announced
                .iter()
                .filter_map(first_use)
                .filter(|since| *since <= transition.at + MAX_KEY_WAIT)
                .fold(transition.at, Instant::max);
            let ends = starts + SWITCHOVER_GRACE;
            if now < ends {
                let (ours, other, due) = if now < starts && !transition.immediate {
                    (transition.old_rules.as_slice(), announced, starts)
                } else {
                    (announced, transition.old_rules.as_slice(), ends)
                };
                (self.entries, self.inbound_only) = merge_lists(ours, other);
                if self.entries.len() <= MAX_TRANSITION_RULES {
                    self.transition_rules = Some(other.to_vec());
                    self.due = Some(due);
                    self.transition = Some(transition);
                    return;
                }
                self.inbound_only.clear();
            }
        }
        self.entries = announced
            .iter()
            .map(|rule| ListEntry {
                rule: rule.clone(),
                accepts_both: false,
            })
            .collect();
    }

    /// Shifts a pending switchover by a pseudotime correction, in the same way as the key times.
    pub(super) fn apply_correction(&mut self, correction: Correction, now: Instant) {
        if let Some(transition) = &mut self.transition {
            correction.apply(&mut transition.at, now);
        }
    }

    /// Returns the rules that select the SA for outbound packets.
    pub(super) fn rules(&self) -> Vec<Rule> {
        self.entries
            .iter()
            .map(|entry| entry.rule.clone())
            .collect()
    }

    /// Returns the entries that the kernel must enforce. `outbound` is whether the member encrypts
    /// what it sends, and `inbound` is whether it rejects plaintext.
    pub(super) fn plan(
        &self,
        group_id: u32,
        outbound: bool,
        inbound: bool,
    ) -> impl Iterator<Item = PlanEntry> {
        self.entries.iter().map(move |entry| PlanEntry {
            origin: Origin::Group(group_id),
            treatment: match entry.rule.action {
                Action::Clear if entry.accepts_both => SEND_PLAINTEXT_ACCEPT_BOTH,
                Action::Clear => Treatment::Plaintext,
                Action::Protect { .. } => Treatment::Protect {
                    outbound,
                    inbound: inbound && !entry.accepts_both,
                },
            },
            selector: entry.rule.selector.clone(),
        })
    }
}

/// Treatment for flows that are sent as plaintext and accepted both as plaintext and encrypted.
const SEND_PLAINTEXT_ACCEPT_BOTH: Treatment = Treatment::Protect {
    outbound: false,
    inbound: false,
};

/// Splits each rule of `ours` according to how the `other` list treats its packets. Also returns
/// the flows that `other` encrypts and `ours` does not cover.
fn merge_lists(ours: &[Rule], other: &[Rule]) -> (Vec<ListEntry>, Vec<Selector>) {
    let encrypts = |rule: &Rule| rule.action != Action::Clear;
    let reverse = reverse_rules(other);
    let mut entries = Vec::new();
    for rule in ours {
        let entry = |selector, other_encrypts| ListEntry {
            rule: Rule {
                selector,
                action: rule.action,
            },
            accepts_both: encrypts(rule) != other_encrypts,
        };
        let mut parts = Vec::new();
        let mut complete = false;
        for theirs in other.iter().chain(&reverse) {
            let Some(common) = rule.selector.intersection(&theirs.selector) else {
                continue;
            };
            complete = common == rule.selector;
            parts.push(entry(common, encrypts(theirs)));
            if complete {
                break;
            }
        }
        if !complete {
            parts.push(entry(rule.selector.clone(), false));
        }
        // Drop trailing parts that have the same treatment as the final part, which covers them.
        if let Some(rest) = parts.pop() {
            while parts
                .last()
                .is_some_and(|part| part.accepts_both == rest.accepts_both)
            {
                parts.pop();
            }
            parts.push(rest);
        }
        entries.append(&mut parts);
    }
    let inbound_only = other
        .iter()
        .filter(|rule| encrypts(rule))
        .map(|rule| &rule.selector)
        .filter(|selector| !ours.iter().any(|rule| rule.selector.covers(selector)))
        .cloned()
        .collect();
    (entries, inbound_only)
}

/// Returns the mirrored rules that the firewall implicitly adds for return traffic that has no rule
/// of its own.
fn reverse_rules(rules: &[Rule]) -> Vec<Rule> {
    rules
        .iter()
        .map(|rule| Rule {
            selector: rule.selector.mirrored(),
            action: rule.action,
        })
        .filter(|mirrored| !rules.iter().any(|rule| rule.selector == mirrored.selector))
        .collect()
}

#[cfg(test)]
mod tests;
