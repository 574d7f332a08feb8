//! Switching from one access list to another without packet loss.
//!
//! Members receive a new list at different times, and a newly protected flow has no active key yet.
//! All members therefore keep the old list until a common switchover time. This is the time when
//! the key server sent the new list, plus the activation delay.
//!
//! Peers may switch slightly early or late. Around the switchover, members therefore accept packets
//! that match either list. If both lists encrypt a flow, plaintext is never accepted for it.
//!
//! Third-party key servers define no switchover time. With such a server, newly protected traffic
//! is blocked until its key is active (see [`ActiveAccessList::switch_immediately`]).

use std::time::{Duration, Instant};

use crate::ip::Family;
use crate::member::pseudotime::ClockCorrection;
use crate::member::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin};
use crate::spd::{Action, Rule, Selector};

/// Grace period after switching to a new access list. During this time, packets that match the old
/// list are still accepted. This covers the members' clock error of up to half a second.
const SWITCHOVER_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Maximum time that the switch to a new access list is postponed while the list's keys are not yet
/// active. It equals the largest key activation delay that a group can configure.
const MAX_KEY_ACTIVATION_WAIT: Duration = Duration::from_secs(60);

/// Maximum number of rules during an access list change, when the old and new lists are merged to
/// avoid packet loss. If the merged list is longer, the new list applies immediately.
const MAX_MERGED_ACCESS_LIST_RULES: usize = 1024;

/// The currently active access list of one group.
#[derive(Debug, Default)]
pub(super) struct ActiveAccessList {
    entries: Vec<AccessListEntry>,
    /// Flows that this member decrypts but does not encrypt.
    ///
    /// Members switch to a new access list at slightly different times. A peer may therefore
    /// encrypt a flow that this member's list does not cover.
    ///
    /// Such flows are kept out of `entries`, because the firewall also applies an entry to return
    /// traffic. It would then allow the return traffic as plaintext.
    pub(super) inbound_only: Vec<Selector>,
    /// The access list that peers may be using during a policy change. This is the new list until
    /// this member switches, and the old list afterwards.
    pub(super) transition_rules: Option<Vec<Rule>>,
    transition: Option<AccessListTransition>,
    /// Deadline for the next call to [`ActiveAccessList::update`]. This is when the new access list
    /// takes effect, or when the old list's grace period ends.
    pub(super) due: Option<Instant>,
}

#[derive(Debug)]
struct AccessListTransition {
    /// The scheduled time for switching to the new access list. The switch is postponed until the
    /// list's keys are active.
    at: Instant,
    old_rules: Vec<Rule>,
    /// Whether this member switched to the new access list immediately, without waiting for its
    /// peers.
    immediate: bool,
}

#[derive(Debug, PartialEq, Eq)]
struct AccessListEntry {
    rule: Rule,
    /// Whether to accept both encrypted and plaintext packets. True while the old and new access
    /// lists disagree on encrypting this flow.
    accepts_both: bool,
}

impl ActiveAccessList {
    /// Schedules the switch to a new access list.
    ///
    /// Each rule refers to its SA by a number, and the new list may number the SAs differently.
    /// `renumbered` holds the `(old, new)` pairs needed to update the current rules.
    pub(super) fn schedule_switchover(&mut self, at: Instant, renumbered: &[(u16, u16)]) {
        let mut old_rules = self.rules();
        for rule in &mut old_rules {
            if let Action::Protect { association } = &mut rule.action
                && let Some((_, new)) = renumbered.iter().find(|(old, _)| old == association)
            {
                *association = *new;
            }
        }
        self.transition = Some(AccessListTransition { at, old_rules, immediate: false });
    }

    /// Switches to a new access list immediately, although the peers do not switch until `at`.
    ///
    /// This member stops sending plaintext for flows that now require encryption. It accepts
    /// plaintext for those flows until the peers have switched.
    pub(super) fn switch_immediately(&mut self, at: Instant) {
        self.transition =
            Some(AccessListTransition { at, old_rules: self.rules(), immediate: true });
    }

    /// Recomputes the rules to enforce at `now`. `announced` is the key server's latest access
    /// list.
    ///
    /// `active_since` returns the activation time of an SA's first key, or `None` if the SA has no
    /// keys.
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
                .filter(|since| *since <= transition.at + MAX_KEY_ACTIVATION_WAIT)
                .fold(transition.at, Instant::max);
            let ends = starts + SWITCHOVER_GRACE_PERIOD;
            if now < ends {
                let (ours, other, due) = if now < starts && !transition.immediate {
                    (transition.old_rules.as_slice(), announced, starts)
                } else {
                    (announced, transition.old_rules.as_slice(), ends)
                };
                (self.entries, self.inbound_only) = merge_access_lists(ours, other);
                if self.entries.len() <= MAX_MERGED_ACCESS_LIST_RULES {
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
            .map(|rule| AccessListEntry { rule: rule.clone(), accepts_both: false })
            .collect();
    }

    /// Adjusts the scheduled switchover time after a correction of the pseudotime (the group's
    /// clock). Key timers get the same adjustment.
    pub(super) fn apply_clock_correction(&mut self, correction: ClockCorrection, now: Instant) {
        if let Some(transition) = &mut self.transition {
            correction.apply(&mut transition.at, now);
        }
    }

    /// Returns the rules that select the SA for outbound packets.
    pub(super) fn rules(&self) -> Vec<Rule> {
        self.entries.iter().map(|entry| entry.rule.clone()).collect()
    }

    /// Returns the access list as entries for the kernel to enforce.
    ///
    /// Both flags apply to protected flows. If `outbound` is set, outgoing packets are encrypted.
    /// If `inbound` is set, incoming plaintext is rejected.
    pub(super) fn kernel_policy_entries(
        &self,
        group_id: u32,
        outbound: bool,
        inbound: bool,
    ) -> impl Iterator<Item = KernelPolicyEntry> {
        self.entries.iter().map(move |entry| KernelPolicyEntry {
            origin: RuleOrigin::Group(group_id),
            treatment: match entry.rule.action {
                Action::Clear if entry.accepts_both => SEND_PLAINTEXT_ACCEPT_BOTH,
                Action::Clear => FlowAction::Plaintext,
                Action::Protect { .. } => {
                    FlowAction::Protect { outbound, inbound: inbound && !entry.accepts_both }
                }
            },
            selector: entry.rule.selector.clone(),
        })
    }
}

/// The policy that sends plaintext but accepts both plaintext and encrypted packets.
const SEND_PLAINTEXT_ACCEPT_BOTH: FlowAction =
    FlowAction::Protect { outbound: false, inbound: false };

/// Merges this member's access list (`ours`) with the list that peers may be using during a policy
/// change (`other`). Returns:
///
/// * The rules of `ours`. A flow that only one list encrypts gets its own entry, which accepts both
///   plaintext and ESP.
/// * The flows that `other` encrypts and `ours` does not cover.
fn merge_access_lists(ours: &[Rule], other: &[Rule]) -> (Vec<AccessListEntry>, Vec<Selector>) {
    let encrypts = |rule: &Rule| rule.action != Action::Clear;
    let reverse = build_return_traffic_rules(other);
    let mut entries = Vec::new();
    for rule in ours {
        let entry = |selector, other_encrypts| AccessListEntry {
            rule: Rule { selector, action: rule.action },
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
        // `parts` holds the entries for subsets of the rule, and ends with a catch-all for the
        // whole rule. The entry just before the catch-all is redundant if both have the same
        // effect. Keep removing such entries.
        if let Some(rest) = parts.pop() {
            while parts.last().is_some_and(|part| part.accepts_both == rest.accepts_both) {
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

/// Returns the firewall's implicit rules for return traffic. Each is an existing rule with source
/// and destination swapped. Skips directions that already have an explicit rule.
fn build_return_traffic_rules(rules: &[Rule]) -> Vec<Rule> {
    rules
        .iter()
        .map(|rule| Rule { selector: rule.selector.reversed(), action: rule.action })
        .filter(|mirrored| !rules.iter().any(|rule| rule.selector == mirrored.selector))
        .collect()
}

#[cfg(test)]
mod tests;
