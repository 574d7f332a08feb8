//! Decides how a node agent takes the members over from the previous node agent.
//!
//! An old member gets no rekeys during a handover, so a member that works is replaced only after it
//! has shown that the key servers admit it. The previous agent stays in charge until one new member
//! has keys. This agent is not ready until all replacements work, which stops a rollout at its
//! first node.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crds::member_report::{GroupReport, KeyPhase, Report};
use gikev2::rekey::COLD_START_ACTIVATION_DELAY;

/// Number of members that start at once. More would compete for the CPU, which could stall one
/// halfway through a firewall update.
const BATCH_SIZE: usize = 4;
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for a new member to get keys. It is shorter than the time for which the old member keeps
/// forwarding packets.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Delays between trials of the first new member. After each, the old member registers again.
const MIN_BACKOFF: Duration = Duration::from_secs(2);
const MAX_BACKOFF: Duration = Duration::from_secs(600);
const RESET_SECONDS: f64 = COLD_START_ACTIVATION_DELAY.as_secs_f64();
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// What the takeover observes of a node. A pod is identified by its sandbox ID.
pub trait Node {
    fn has_previous_agent(&self) -> bool;
    fn sandboxes(&self) -> Vec<String>;
    /// Returns whether any member listens on the pod's control socket.
    fn is_served(&self, id: &str) -> bool;
    /// Returns the status of that member.
    fn status(&self, id: &str) -> Result<Report, String>;
    /// Returns the member that this agent has started for the pod.
    fn new_member(&self, id: &str) -> Option<NewMember>;
}

#[derive(Clone, Debug, Default)]
pub struct NewMember {
    pub is_registered: bool,
    pub has_keys: bool,
    pub has_crashed: bool,
    /// Why it has no keys.
    pub problem: String,
}

#[derive(Debug, PartialEq, Eq)]
pub enum TakeoverAction {
    /// Make the pod's present member register again. It keeps its keys if that fails.
    Reregister(String),
    /// Start a member, unless the pod is gone.
    Start(String),
    /// Stop the new member, and keep the pod's state.
    Stop(String),
    /// Report why the takeover cannot continue.
    Report(String, Blocker),
    /// Retire the previous agent, and serve its sockets.
    TakeCharge,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Blocker {
    #[error("its member cannot register again, so a new one would get no keys: {0}")]
    CannotRegister(String),
    #[error("its group is about to switch to new keys; the takeover continues afterwards")]
    SwitchingKeys,
    #[error("the pod's member has no keys: {0}")]
    NoKeys(String),
}

#[derive(Default)]
pub struct Takeover {
    /// The pods that still have their old member. `None` until this agent is in charge.
    waiting: Option<VecDeque<String>>,
    is_in_charge: bool,
    /// The old member that is registering again. They do so one at a time.
    check: Option<Check>,
    /// The new members that replace a working one and have no keys yet, each with its deadline.
    starting: Vec<(String, Instant)>,
    /// No check begins before this time.
    retry_at: Option<Instant>,
    /// Number of trials of the first member that have failed.
    failed_trials: u32,
    next_scan: Option<Instant>,
    actions: Vec<TakeoverAction>,
}

struct Check {
    id: String,
    before: Report,
    deadline: Instant,
}

impl Takeover {
    /// Returns what the caller must do now, and how long it should then wait before it calls this
    /// again. The delay is `None` once every pod has a new member, and each that replaced a working
    /// one has keys.
    pub fn poll(
        &mut self,
        node: &impl Node,
        now: Instant,
    ) -> (Vec<TakeoverAction>, Option<Duration>) {
        if !self.is_in_charge {
            self.replace_first_member(node, now)
        } else {
            self.replace_other_members(node, now)
        }
        let is_busy =
            self.check.is_some() || self.starting.iter().any(|(_, deadline)| now < *deadline);
        let is_done = self.check.is_none()
            && self.starting.is_empty()
            && self.waiting.as_ref().is_some_and(VecDeque::is_empty);
        let delay =
            if is_busy || !self.actions.is_empty() { POLL_INTERVAL } else { RETRY_INTERVAL };
        (std::mem::take(&mut self.actions), (!is_done).then_some(delay))
    }

    /// If the new member fails, the old one continues, or the previous agent restarts it.
    fn replace_first_member(&mut self, node: &impl Node, now: Instant) {
        if self.check.is_some() {
            self.continue_check(node, now);
        } else if let Some((id, deadline)) = self.starting.pop() {
            let member = node.new_member(&id);
            match member {
                Some(member) if member.is_registered => self.take_charge(),
                Some(member) if !member.has_crashed && now <= deadline => {
                    self.starting.push((id, deadline))
                }
                _ => {
                    let report = member.map(|member| {
                        TakeoverAction::Report(id.clone(), Blocker::NoKeys(member.problem))
                    });
                    self.actions.extend(report);
                    self.actions.push(TakeoverAction::Stop(id));
                    let backoff =
                        MIN_BACKOFF.saturating_mul(4_u32.saturating_pow(self.failed_trials));
                    self.retry_at = Some(now + backoff.min(MAX_BACKOFF));
                    self.failed_trials += 1;
                }
            }
        } else if !node.has_previous_agent() {
            self.take_charge();
        } else if self.retry_at.is_none_or(|at| at <= now) {
            match node.sandboxes().into_iter().find(|id| has_working_member(node, id)) {
                Some(id) => self.begin_check(node, id, now),
                None => self.take_charge(),
            }
        }
    }

    fn take_charge(&mut self) {
        self.is_in_charge = true;
        self.retry_at = None;
        self.actions.push(TakeoverAction::TakeCharge);
    }

    fn replace_other_members(&mut self, node: &impl Node, now: Instant) {
        self.starting.retain(|(id, deadline)| {
            let Some(member) = node.new_member(id).filter(|member| !member.has_keys) else {
                return false;
            };
            if now > *deadline {
                self.actions
                    .push(TakeoverAction::Report(id.clone(), Blocker::NoKeys(member.problem)));
            }
            true
        });
        self.continue_check(node, now);

        let waiting = self.waiting.get_or_insert_with(|| node.sandboxes().into());
        // The previous agent no longer restarts its members.
        if self.next_scan.is_none_or(|at| at <= now) {
            self.next_scan = Some(now + RETRY_INTERVAL);
            let (served, unserved) = waiting.drain(..).partition(|id| node.is_served(id));
            *waiting = served;
            self.actions.extend(unserved.into_iter().map(TakeoverAction::Start));
        }
        while self.check.is_none()
            && self.starting.len() < BATCH_SIZE
            && self.retry_at.is_none_or(|at| at <= now)
            && let Some(id) = self.waiting.as_mut().and_then(VecDeque::pop_front)
        {
            if node.new_member(&id).is_some() {
                self.starting.push((id, now + START_TIMEOUT));
            } else if has_working_member(node, &id) {
                self.begin_check(node, id, now);
            } else {
                self.actions.push(TakeoverAction::Start(id));
            }
        }
    }

    fn begin_check(&mut self, node: &impl Node, id: String, now: Instant) {
        match read_status(node, &id) {
            Ok(before) => {
                self.actions.push(TakeoverAction::Reregister(id.clone()));
                self.check = Some(Check { id, before, deadline: now + REGISTRATION_TIMEOUT });
            }
            Err(blocker) => self.postpone(id, blocker, now),
        }
    }

    fn continue_check(&mut self, node: &impl Node, now: Instant) {
        let Some(check) = self.check.take() else {
            return;
        };
        let pending = read_status(node, &check.id).map(|report| {
            let mut pairs = report.groups.into_iter().zip(&check.before.groups);
            let pending = pairs.find(|(group, before)| group.registrations == before.registrations);
            pending.map(|(group, _)| group.last_error)
        });
        match pending {
            Ok(None) => {
                self.actions.push(TakeoverAction::Start(check.id.clone()));
                self.starting.push((check.id, now + START_TIMEOUT));
            }
            Ok(Some(_)) if now <= check.deadline => self.check = Some(check),
            Ok(Some(error)) => {
                let reason = error.unwrap_or_else(|| "no key server responds".to_owned());
                self.postpone(check.id, Blocker::CannotRegister(reason), now);
            }
            Err(blocker) => self.postpone(check.id, blocker, now),
        }
    }

    fn postpone(&mut self, id: String, blocker: Blocker, now: Instant) {
        self.retry_at = Some(now + RETRY_INTERVAL);
        if let Some(waiting) = &mut self.waiting {
            waiting.push_back(id.clone());
        }
        self.actions.push(TakeoverAction::Report(id, blocker));
    }
}

fn has_working_member(node: &impl Node, id: &str) -> bool {
    node.status(id).is_ok_and(|report| report.ready)
}

fn read_status(node: &impl Node, id: &str) -> Result<Report, Blocker> {
    let report = node.status(id).map_err(Blocker::CannotRegister)?;
    if report.groups.iter().any(is_switching_all_keys) {
        Err(Blocker::SwitchingKeys)
    } else {
        Ok(report)
    }
}

/// Returns whether the group may be in a key reset. A new member would not get the keys in use.
///
/// An ordinary rekey can look the same. Short-lived keys always do, so they do not count.
fn is_switching_all_keys(group: &GroupReport) -> bool {
    let keys = |phase| group.traffic_keys.iter().filter(move |it| it.phase == phase);
    let switches_soon = |association| {
        keys(KeyPhase::Staged).any(|it| {
            it.association == association
                && it.activates_in_seconds <= RESET_SECONDS
                && it.stops_in_seconds - it.activates_in_seconds > 2.0 * RESET_SECONDS
        })
    };
    let mut active = keys(KeyPhase::Active).peekable();
    active.peek().is_some() && active.all(|it| switches_soon(it.association))
}
