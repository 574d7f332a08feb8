//! Tracks commands that have been proposed to Raft but not applied yet.
//!
//! A proposal is retried with the same idempotency key until its command is applied. If an earlier
//! attempt was committed after all, applying the duplicate changes nothing.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use gikev2::Entropy;

use super::{KeyServer, Role};
use crate::log_time::LogTime;
use crate::state::command::{Action, Command, CommandKey};

/// Time to wait for an outcome before a command is proposed again.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before a command is proposed again after a reported failure.
const FAILED_PROPOSAL_RETRY_DELAY: Duration = Duration::from_millis(200);

/// A command to submit to Raft, with its idempotency key.
#[derive(Clone, Debug, PartialEq)]
pub struct Proposal {
    /// The command's idempotency key, to pass to [`KeyServer::handle_proposal_failed`].
    pub key: CommandKey,
    pub command: Command,
}

/// Commands that this key server has proposed and that have not been applied yet.
#[derive(Debug, Default)]
pub(super) struct ProposalQueue {
    pending: BTreeMap<CommandKey, PendingProposal>,
    ready: VecDeque<CommandKey>,
}

#[derive(Debug)]
struct PendingProposal {
    command: Command,
    retry_at: Instant,
    ready: bool,
    /// Whether `poll` has handed out the command for submission to Raft. A submitted command must
    /// not change.
    submitted: bool,
}

impl ProposalQueue {
    pub(super) fn push(&mut self, now: Instant, command: Command) {
        let key = command.key;
        let pending = PendingProposal {
            command,
            retry_at: now + PROPOSAL_TIMEOUT,
            ready: true,
            submitted: false,
        };
        self.pending.insert(key, pending);
        self.ready.push_back(key);
    }

    /// Removes an applied command. Returns whether the command was pending on this key server.
    pub(super) fn mark_applied(&mut self, key: &CommandKey) -> bool {
        self.pending.remove(key).is_some()
    }

    /// Stops proposing the command with the given idempotency key.
    pub(super) fn withdraw(&mut self, key: &CommandKey) {
        self.pending.remove(key);
    }

    /// Stops proposing all commands whose action matches `predicate`.
    pub(super) fn withdraw_matching(&mut self, predicate: impl Fn(&Action) -> bool) {
        self.pending.retain(|_, pending| !predicate(&pending.command.action));
    }

    pub(super) fn contains(&self, key: &CommandKey) -> bool {
        self.pending.contains_key(key)
    }

    pub(super) fn has_pending_heartbeat_command(&self) -> bool {
        self.pending.values().any(|pending| matches!(pending.command.action, Action::Tick))
    }

    pub(super) fn mark_failed(&mut self, now: Instant, key: &CommandKey) {
        if let Some(pending) = self.pending.get_mut(key) {
            pending.retry_at = now + FAILED_PROPOSAL_RETRY_DELAY;
        }
    }

    pub(super) fn retry_all(&mut self, now: Instant) {
        self.pending.values_mut().for_each(|pending| {
            pending.retry_at = pending.retry_at.min(now + FAILED_PROPOSAL_RETRY_DELAY)
        });
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        for (key, pending) in &mut self.pending {
            if pending.retry_at <= now {
                pending.retry_at = now + PROPOSAL_TIMEOUT;
                if !pending.ready {
                    pending.ready = true;
                    self.ready.push_back(*key);
                }
            }
        }
    }

    /// Returns the next Raft command that is ready to submit and matches the predicate. The first
    /// submission advances the command's timestamp to `time`.
    pub(super) fn poll(
        &mut self,
        time: Option<LogTime>,
        allowed: impl Fn(&Command) -> bool,
    ) -> Option<Proposal> {
        loop {
            let is_next = |key| self.pending.get(key).is_none_or(|it| allowed(&it.command));
            let key = self.ready.remove(self.ready.iter().position(is_next)?)?;
            if let Some(pending) = self.pending.get_mut(&key) {
                pending.ready = false;
                if let Some(time) =
                    time.filter(|_| !pending.submitted && pending.command.has_timestamp())
                {
                    pending.command.time = pending.command.time.max(time);
                }
                pending.submitted = true;
                return Some(Proposal { key, command: pending.command.clone() });
            }
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.pending.values().map(|pending| pending.retry_at).min()
    }
}

impl KeyServer {
    /// Schedules a retry of a proposal that was rejected, was lost or has an unknown outcome. The
    /// retry uses the same idempotency key.
    pub fn handle_proposal_failed(&mut self, now: Instant, proposal: &CommandKey) {
        self.proposals.mark_failed(now, proposal);
    }

    /// Returns the next command to propose to Raft. Call this after handling an event or a timeout.
    ///
    /// Commands need a timestamp, so a secondary holds them back until it has synchronised its
    /// clock with the primary (Raft leader). This happens when the primary issues its first
    /// command, right after the election.
    ///
    /// During a key reset, only the reset's own commands are returned.
    pub fn poll_proposal(&mut self) -> Option<Proposal> {
        match (&self.role, self.freshness.reset()) {
            (_, Some(reset)) => {
                let in_flight = |command: &Command| reset.in_flight() == Some(command.key);
                self.proposals.poll(None, in_flight)
            }
            (Role::Secondary { .. }, _) if !self.clock.log().is_synced_to_primary() => {
                let is_tick = |command: &Command| matches!(command.action, Action::Tick);
                self.proposals.poll(None, is_tick)
            }
            (Role::Secondary { .. }, _) => {
                let time = self.clock.time_of_last_command();
                self.proposals.poll(Some(time), |_| true)
            }
            (Role::Primary | Role::NoQuorum, _) => self.proposals.poll(None, |_| true),
        }
    }

    pub(super) fn propose_tick_if_idle(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        if now >= self.clock.tick_due() && !self.proposals.has_pending_heartbeat_command() {
            self.propose_action(now, Action::Tick, entropy);
        }
    }

    /// Proposes an action and returns the command's idempotency key.
    pub(super) fn propose_action(
        &mut self,
        now: Instant,
        action: Action,
        entropy: &mut dyn Entropy,
    ) -> CommandKey {
        self.propose_with_timestamp(now, self.clock.timestamp(now, &self.role), action, entropy)
    }

    /// Proposes an action to Raft with an explicit timestamp. `time` is this key server's estimate
    /// of the cluster-wide clock.
    pub(super) fn propose_with_timestamp(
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
            unix_ms: self.clock.unix_ms_at(now),
            proposer: self.endpoint.name.clone(),
            action,
        };
        self.proposals.push(now, command);
        key
    }

    /// Proposes the removal of members. Does not trigger a rekey.
    pub(super) fn propose_member_removal(
        &mut self,
        now: Instant,
        group_id: u32,
        registration_ids: Vec<u64>,
        entropy: &mut dyn Entropy,
    ) -> CommandKey {
        let action = Action::RemoveMembers { group_id, registration_ids };
        self.propose_action(now, action, entropy)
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
    fn retries_proposal_unchanged_until_applied() {
        let now = Instant::now();
        let mut proposals = ProposalQueue::default();
        proposals.push(now, command(1));
        let first = proposals.poll(None, |_| true).expect("proposed");
        assert_eq!(proposals.poll(None, |_| true), None);
        proposals.handle_timeout(now + PROPOSAL_TIMEOUT);
        assert_eq!(proposals.poll(None, |_| true), Some(first.clone()));
        assert!(proposals.mark_applied(&first.key));
        proposals.handle_timeout(now + 4 * PROPOSAL_TIMEOUT);
        assert_eq!(proposals.poll(None, |_| true), None);
    }

    #[test]
    fn retries_failed_proposal_sooner() {
        let now = Instant::now();
        let mut proposals = ProposalQueue::default();
        proposals.push(now, command(1));
        let key = proposals.poll(None, |_| true).expect("proposed").key;
        proposals.mark_failed(now, &key);
        assert_eq!(proposals.poll_timeout(), Some(now + FAILED_PROPOSAL_RETRY_DELAY));
    }
}
