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
const STRAGGLERS: Duration = Duration::from_secs(1);

/// Maximum time that a new list waits for its keys. Equal to the maximum activation delay of a
/// group.
const LONGEST_WAIT: Duration = Duration::from_secs(60);

/// Maximum number of rules during a transition. A change that needs more takes effect immediately.
const MOST_RULES: usize = 1024;

/// The currently active access list of one group.
#[derive(Debug, Default)]
pub(super) struct ListInForce {
    lines: Vec<Line>,
    /// Flows that only the inactive list of a transition encrypts. They are kept out of `entries`,
    /// where they would allow plaintext return traffic that the firewall otherwise blocks.
    pub(super) unnamed: Vec<Selector>,
    /// During a transition, the list used to select SAs by peers that switch earlier or later than
    /// this member.
    pub(super) other: Option<Vec<Rule>>,
    change: Option<Change>,
    /// Time of the next call to [`ActiveList::update`]: the switchover or the end of the
    /// transition.
    pub(super) due: Option<Instant>,
}

#[derive(Debug)]
struct Change {
    /// Scheduled switchover time. The switchover is postponed if the new list's keys are not yet
    /// active.
    at: Instant,
    before: Vec<Rule>,
    /// Whether this member already uses the new list, ahead of its peers.
    at_once: bool,
}

#[derive(Debug, PartialEq, Eq)]
struct Line {
    rule: Rule,
    /// Whether the flow is accepted both encrypted and as plaintext, because only one of the two
    /// lists encrypts it.
    either: bool,
}

impl ListInForce {
    /// Schedules the switch to a newly announced list for time `at`. `replaced` holds the old and
    /// new numbers of renumbered SAs.
    pub(super) fn take_over(&mut self, at: Instant, replaced: &[(u16, u16)]) {
        let mut before = self.rules();
        for rule in &mut before {
            if let Action::Protect { association } = &mut rule.action
                && let Some((_, new)) = replaced.iter().find(|(old, _)| old == association)
            {
                *association = *new;
            }
        }
        self.change = Some(Change {
            at,
            before,
            at_once: false,
        });
    }

    /// Switches to a newly announced list now, while peers switch at `at`. Newly protected flows
    /// are no longer sent as plaintext, but are still accepted as plaintext until the peers have
    /// switched.
    pub(super) fn take_over_at_once(&mut self, at: Instant) {
        self.change = Some(Change {
            at,
            before: self.rules(),
            at_once: true,
        });
    }

    /// Recomputes the rules that are active at `now`. `active_since` returns the activation time of
    /// an SA's keys, or `None` if it has no keys.
    pub(super) fn settle(
        &mut self,
        announced: &[Rule],
        now: Instant,
        in_use_since: impl Fn(u16, Family) -> Option<Instant>,
    ) {
        let change = self.change.take();
        *self = Self::default();
        if let Some(change) = change {
            let first_use = |rule: &Rule| match rule.action {
                Action::Protect { association } => {
                    in_use_since(association, rule.selector.family())
                }
                Action::Clear => None,
            };
            let starts = announced
                .iter()
                .filter_map(first_use)
                .filter(|since| *since <= change.at + LONGEST_WAIT)
                .fold(change.at, Instant::max);
            let ends = starts + STRAGGLERS;
            if now < ends {
                let (ours, other, due) = if now < starts && !change.at_once {
                    (change.before.as_slice(), announced, starts)
                } else {
                    (announced, change.before.as_slice(), ends)
                };
                (self.lines, self.unnamed) = weave(ours, other);
                if self.lines.len() <= MOST_RULES {
                    self.other = Some(other.to_vec());
                    self.due = Some(due);
                    self.change = Some(change);
                    return;
                }
                self.unnamed.clear();
            }
        }
        self.lines = announced
            .iter()
            .map(|rule| Line {
                rule: rule.clone(),
                either: false,
            })
            .collect();
    }

    /// Shifts a pending switchover by a pseudotime correction, in the same way as the key times.
    pub(super) fn correct(&mut self, correction: Correction, now: Instant) {
        if let Some(change) = &mut self.change {
            correction.apply(&mut change.at, now);
        }
    }

    /// Returns the rules that select the SA for outbound packets.
    pub(super) fn rules(&self) -> Vec<Rule> {
        self.lines.iter().map(|line| line.rule.clone()).collect()
    }

    /// Returns the entries that the kernel must enforce. `outbound` is whether the member encrypts
    /// what it sends, and `inbound` is whether it rejects plaintext.
    pub(super) fn plan(
        &self,
        group_id: u32,
        outbound: bool,
        inbound: bool,
    ) -> impl Iterator<Item = PlanEntry> {
        self.lines.iter().map(move |line| PlanEntry {
            origin: Origin::Group(group_id),
            treatment: match line.rule.action {
                Action::Clear if line.either => ACCEPTED_ENCRYPTED,
                Action::Clear => Treatment::Clear,
                Action::Protect { .. } => Treatment::Protect {
                    outbound,
                    inbound: inbound && !line.either,
                },
            },
            selector: line.rule.selector.clone(),
        })
    }
}

/// Treatment for flows that are sent as plaintext and accepted both as plaintext and encrypted.
const ACCEPTED_ENCRYPTED: Treatment = Treatment::Protect {
    outbound: false,
    inbound: false,
};

/// Splits each rule of `ours` according to how the `other` list treats its packets. Also returns
/// the flows that `other` encrypts and `ours` does not cover.
fn weave(ours: &[Rule], other: &[Rule]) -> (Vec<Line>, Vec<Selector>) {
    let encrypts = |rule: &Rule| rule.action != Action::Clear;
    let held_back = answers(other);
    let mut lines = Vec::new();
    for rule in ours {
        let line = |selector, other_encrypts| Line {
            rule: Rule {
                selector,
                action: rule.action,
            },
            either: encrypts(rule) != other_encrypts,
        };
        let mut parts = Vec::new();
        let mut complete = false;
        for theirs in other.iter().chain(&held_back) {
            let Some(common) = rule.selector.intersection(&theirs.selector) else {
                continue;
            };
            complete = common == rule.selector;
            parts.push(line(common, encrypts(theirs)));
            if complete {
                break;
            }
        }
        if !complete {
            parts.push(line(rule.selector.clone(), false));
        }
        // Drop trailing parts that have the same treatment as the final part, which covers them.
        if let Some(rest) = parts.pop() {
            while parts.last().is_some_and(|part| part.either == rest.either) {
                parts.pop();
            }
            parts.push(rest);
        }
        lines.append(&mut parts);
    }
    let unnamed = other
        .iter()
        .filter(|rule| encrypts(rule))
        .map(|rule| &rule.selector)
        .filter(|selector| !ours.iter().any(|rule| rule.selector.covers(selector)))
        .cloned()
        .collect();
    (lines, unnamed)
}

/// Returns the mirrored rules that the firewall implicitly adds for return traffic that has no rule
/// of its own.
fn answers(rules: &[Rule]) -> Vec<Rule> {
    rules
        .iter()
        .map(|rule| Rule {
            selector: rule.selector.mirrored(),
            action: rule.action,
        })
        .filter(|answer| !rules.iter().any(|rule| rule.selector == answer.selector))
        .collect()
}

#[cfg(test)]
mod tests;
