//! Tracks commands that have been proposed to Raft but not applied yet.
//!
//! A proposal is retried with the same idempotency key until its command is applied. If an earlier
//! attempt was committed after all, applying the duplicate changes nothing.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use gikev2::Entropy;

use super::{KeyServer, Role};
use crate::log_time::{LogTime, TICK_INTERVAL};
use crate::state::command::{Action, Command, CommandKey};

/// Time to wait for an outcome before a command is proposed again.
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// Delay before a command is proposed again after a reported failure.
const FAILED_RETRY_AFTER: Duration = Duration::from_millis(200);

/// A command to be committed.
#[derive(Clone, Debug, PartialEq)]
pub struct Proposal {
    /// The command's idempotency key, to pass to [`KeyServer::handle_proposal_failed`].
    pub key: CommandKey,
    pub command: Command,
}

/// Commands that this key server has proposed and that have not been applied yet.
#[derive(Debug, Default)]
pub(super) struct Proposals {
    waiting: BTreeMap<CommandKey, Waiting>,
    ready: VecDeque<CommandKey>,
}

#[derive(Debug)]
struct Waiting {
    command: Command,
    retry: Instant,
    ready: bool,
    /// Whether `poll` has returned the command. The command must not change after that.
    given: bool,
}

impl Proposals {
    pub(super) fn add(&mut self, now: Instant, command: Command) {
        let key = command.key;
        let waiting = Waiting {
            command,
            retry: now + RETRY_AFTER,
            ready: true,
            given: false,
        };
        self.waiting.insert(key, waiting);
        self.ready.push_back(key);
    }

    /// Removes an applied command. Returns whether the command was pending on this key server.
    pub(super) fn settle(&mut self, key: &CommandKey) -> bool {
        self.waiting.remove(key).is_some()
    }

    /// Stops proposing the command `key`.
    pub(super) fn withdraw(&mut self, key: &CommandKey) {
        self.waiting.remove(key);
    }

    /// Stops proposing all commands whose action matches `predicate`.
    pub(super) fn withdraw_all(&mut self, unwanted: impl Fn(&Action) -> bool) {
        self.waiting
            .retain(|_, waiting| !unwanted(&waiting.command.action));
    }

    pub(super) fn contains(&self, key: &CommandKey) -> bool {
        self.waiting.contains_key(key)
    }

    pub(super) fn has_tick(&self) -> bool {
        self.waiting
            .values()
            .any(|waiting| matches!(waiting.command.action, Action::Tick))
    }

    pub(super) fn failed(&mut self, now: Instant, key: &CommandKey) {
        if let Some(waiting) = self.waiting.get_mut(key) {
            waiting.retry = now + FAILED_RETRY_AFTER;
        }
    }

    pub(super) fn retry_all(&mut self, now: Instant) {
        self.waiting
            .values_mut()
            .for_each(|waiting| waiting.retry = waiting.retry.min(now + FAILED_RETRY_AFTER));
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        for (key, waiting) in &mut self.waiting {
            if waiting.retry <= now {
                waiting.retry = now + RETRY_AFTER;
                if !waiting.ready {
                    waiting.ready = true;
                    self.ready.push_back(*key);
                }
            }
        }
    }

    /// Returns the next command that `allowed` accepts. The first time a command is returned, its
    /// timestamp is advanced to `time`.
    pub(super) fn poll(
        &mut self,
        time: Option<LogTime>,
        allowed: impl Fn(&Command) -> bool,
    ) -> Option<Proposal> {
        loop {
            let is_next = |key| self.waiting.get(key).is_none_or(|it| allowed(&it.command));
            let key = self.ready.remove(self.ready.iter().position(is_next)?)?;
            if let Some(waiting) = self.waiting.get_mut(&key) {
                waiting.ready = false;
                if let Some(time) = time.filter(|_| !waiting.given && waiting.command.has_time()) {
                    waiting.command.time = waiting.command.time.max(time);
                }
                waiting.given = true;
                return Some(Proposal {
                    key,
                    command: waiting.command.clone(),
                });
            }
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.waiting.values().map(|waiting| waiting.retry).min()
    }
}

impl KeyServer {
    /// Schedules a retry, with the same idempotency key, of a proposal that was rejected, was lost
    /// or has an unknown outcome.
    pub fn handle_proposal_failed(&mut self, now: Instant, proposal: &CommandKey) {
        self.proposals.failed(now, proposal);
    }

    /// Returns the next command to propose to Raft. Also call this when only time has passed since
    /// the last event.
    ///
    /// A secondary cannot timestamp commands until its clock is synchronised. It therefore holds
    /// them until the first command from the primary, which follows the election immediately.
    /// During a key reset, only the reset's own commands are returned.
    pub fn poll_proposal(&mut self) -> Option<Proposal> {
        match (&self.role, &self.reset) {
            (_, Some(reset)) => {
                let in_flight = |command: &Command| Some(command.key) == reset.in_flight;
                self.proposals.poll(None, in_flight)
            }
            (Role::Secondary { .. }, _) if !self.clock.follows() => {
                let is_tick = |command: &Command| matches!(command.action, Action::Tick);
                self.proposals.poll(None, is_tick)
            }
            (Role::Secondary { .. }, _) => {
                let time = self.clock.follower(self.applied_at);
                self.proposals.poll(Some(time), |_| true)
            }
            (Role::Primary | Role::NoQuorum, _) => self.proposals.poll(None, |_| true),
        }
    }

    /// Proposes a tick if this primary has had no command applied for `TICK_INTERVAL`, so that
    /// secondaries learn the time. Commands from secondaries do not count, because clocks only
    /// synchronise to the primary.
    pub(super) fn tick(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        if now >= self.spoke_at + TICK_INTERVAL && !self.proposals.has_tick() {
            self.propose(now, Action::Tick, entropy);
        }
    }

    /// Proposes an action and returns the command's idempotency key.
    pub(super) fn propose(
        &mut self,
        now: Instant,
        action: Action,
        entropy: &mut dyn Entropy,
    ) -> CommandKey {
        self.propose_at(now, self.group_time(now), action, entropy)
    }

    /// Proposes an action with `time` as the proposer's estimate of replicated time.
    pub(super) fn propose_at(
        &mut self,
        now: Instant,
        time: LogTime,
        action: Action,
        entropy: &mut dyn Entropy,
    ) -> CommandKey {
        let mut key = [0; 16];
        entropy.fill(&mut key);
        let key = CommandKey(key);
        let command = Command {
            key,
            time,
            unix_ms: self.unix.read(now),
            proposer: self.own.name.clone(),
            action,
        };
        self.proposals.add(now, command);
        key
    }

    /// Proposes the removal of members. Does not trigger a rekey.
    pub(super) fn propose_removal(
        &mut self,
        now: Instant,
        group_id: u32,
        registration_ids: Vec<u64>,
        entropy: &mut dyn Entropy,
    ) -> CommandKey {
        let action = Action::RemoveMembers {
            group_id,
            registration_ids,
        };
        self.propose(now, action, entropy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(key: u8) -> Command {
        let key = CommandKey([key; 16]);
        Command {
            key,
            time: LogTime::ZERO,
            unix_ms: 0,
            proposer: String::new(),
            action: Action::Tick,
        }
    }

    #[test]
    fn a_proposal_of_unknown_fate_is_repeated_unchanged_until_it_is_applied() {
        let now = Instant::now();
        let mut proposals = Proposals::default();
        proposals.add(now, command(1));
        let first = proposals.poll(None, |_| true).expect("proposed");
        assert_eq!(proposals.poll(None, |_| true), None);
        proposals.handle_timeout(now + RETRY_AFTER);
        assert_eq!(proposals.poll(None, |_| true), Some(first.clone()));
        assert!(proposals.settle(&first.key));
        proposals.handle_timeout(now + 4 * RETRY_AFTER);
        assert_eq!(proposals.poll(None, |_| true), None);
    }

    #[test]
    fn a_known_failure_is_repeated_sooner() {
        let now = Instant::now();
        let mut proposals = Proposals::default();
        proposals.add(now, command(1));
        let key = proposals.poll(None, |_| true).expect("proposed").key;
        proposals.failed(now, &key);
        assert_eq!(proposals.poll_timeout(), Some(now + FAILED_RETRY_AFTER));
    }
}
