//! Which access list is in force while a new one takes over.
//!
//! No two members hear of a new list at the same time, and a flow that it encrypts again has no key in use yet. So the list
//! before goes on until an instant that is the same for all: the activation delay after the key server sent the new one.
//! Around that instant members accept a flow in either way, as slower and faster ones send it. Thus a policy can be changed
//! under traffic without loss, and a flow that is to be encrypted both before and after is never accepted unencrypted.
//!
//! Key servers without our private attributes count on no such instant. What they protect is held back until its key is in
//! use ([`ListInForce::take_over_at_once`]).

use std::time::{Duration, Instant};

use crate::ip::Family;
use crate::member::pseudotime::Correction;
use crate::member::traffic_plan::{Origin, PlanEntry, Treatment};
use crate::spd::{Action, Rule, Selector};

/// For so long after the change the old way is accepted. Members know the group's time to half a second.
const STRAGGLERS: Duration = Duration::from_secs(1);

/// The longest activation delay a group may have: a list does not wait longer for its keys.
const LONGEST_WAIT: Duration = Duration::from_secs(60);

/// A change that would need more rules than this while it lasts takes effect at once.
const MOST_RULES: usize = 1024;

/// The access list of one group as it is in force now.
#[derive(Debug, Default)]
pub(super) struct ListInForce {
    lines: Vec<Line>,
    /// Flows that only the other list encrypts. They are no lines: one would let answers pass unencrypted that the firewall
    /// rules hold back.
    pub(super) unnamed: Vec<Selector>,
    /// The list by which faster or slower members choose an SA while the change lasts.
    pub(super) other: Option<Vec<Rule>>,
    change: Option<Change>,
    /// When the new list is in force, or the change is over: [`ListInForce::settle`] has something to do then.
    pub(super) due: Option<Instant>,
}

#[derive(Debug)]
struct Change {
    /// When the new list is to be in force, if it has keys by then.
    at: Instant,
    before: Vec<Rule>,
    /// The new list is in force here already, and others follow.
    at_once: bool,
}

#[derive(Debug, PartialEq, Eq)]
struct Line {
    rule: Rule,
    /// One list encrypts the flow and the other does not: it is accepted both ways.
    either: bool,
}

impl ListInForce {
    /// Another list was announced to a member that has this one in force, to be followed from `at` on. `replaced` are
    /// associations that got new numbers.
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

    /// Another list was announced that this member follows at once, and others from `at` on: of what it encrypts anew
    /// nothing leaves unencrypted any more, but is accepted so until they do.
    pub(super) fn take_over_at_once(&mut self, at: Instant) {
        self.change = Some(Change {
            at,
            before: self.rules(),
            at_once: true,
        });
    }

    /// Works out what is in force at `now`. `in_use_since` answers from when on an association has keys, if it has any.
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

    /// Moves a change to come, as the keys are moved: it was counted from a wrong estimate of the group's time.
    pub(super) fn correct(&mut self, correction: Correction, now: Instant) {
        if let Some(change) = &mut self.change {
            correction.apply(&mut change.at, now);
        }
    }

    /// The rules by which we choose an SA for what we send.
    pub(super) fn rules(&self) -> Vec<Rule> {
        self.lines.iter().map(|line| line.rule.clone()).collect()
    }

    /// The list as the kernel has to enforce it, for a member that encrypts what it sends (`outbound`) and refuses
    /// unencrypted packets (`inbound`).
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

/// Sent unencrypted, and accepted unencrypted as well as encrypted.
const ACCEPTED_ENCRYPTED: Treatment = Treatment::Protect {
    outbound: false,
    inbound: false,
};

/// The list `ours`, each rule cut into parts by what the `other` list says of them; and the flows that only the other
/// encrypts and ours does not name.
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
        // Parts that say the same as the last one, which covers them, are not needed.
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

/// What the firewall rules add to a list: the answers to its flows are treated alike where no rule names them.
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
