//! Applies committed Raft commands, runs their local side effects, and takes and restores
//! snapshots.

use std::time::{Duration, Instant};

use gikev2::Entropy;

use super::{KeyServer, Role};
use crate::audit::AuditEvent;
use crate::error::CodecError;
use crate::log_time::LogClock;
use crate::outcome::Outcome;
use crate::state::State;
use crate::state::command::{Action, Command};

impl KeyServer {
    /// Encodes a snapshot of the replicated state. The result contains secret keys.
    pub fn snapshot(&self) -> Result<Vec<u8>, CodecError> {
        self.state.encode()
    }

    /// Replaces the replicated state by a snapshot that was taken after `index`.
    pub fn restore(&mut self, now: Instant, index: u64, snapshot: &[u8]) -> Result<(), CodecError> {
        self.state = State::decode(snapshot)?;
        self.applied_index = index;
        let (time, unix_ms) = (self.state.time(), self.state.unix_ms());
        self.clock = LogClock::new(now, self.unix.read(now), time, unix_ms);
        if self.role != Role::NoQuorum {
            // The role is already known, so subsequent commands are live and not replayed from
            // disk.
            self.clock.change_primary();
        }
        self.follow_policies();
        self.work.clear();
        self.agenda.look_at_all();
        for asked in self.emergency.forget_blocks() {
            self.proposals.withdraw(&asked);
        }
        if self.accepts_commands() {
            self.resume_deliveries(now);
        }
        Ok(())
    }

    /// Applies the command that was committed at `index`. Commands must be passed in log order,
    /// each exactly once.
    pub fn handle_committed(
        &mut self,
        now: Instant,
        index: u64,
        command: &Command,
        entropy: &mut dyn Entropy,
    ) -> Outcome {
        let repeated = self.state.outcome_of(&command.key).is_some();
        let excluded = self.excluded_by(command);
        let ending = self.ending_delivery(&command.action);
        let outcome = self.state.apply(command);
        if matches!(
            command.action,
            Action::PutGroup(_) | Action::DeleteGroup { .. } | Action::Rekey(_)
        ) {
            self.follow_policies();
        }
        if let Some(group_id) = command.action.group_id() {
            self.agenda.set(group_id, Some(now));
        }
        self.applied_index = index;
        if command.has_time() {
            self.observe_time(now, command);
        }
        let own = self.proposals.settle(&command.key);
        if own {
            self.handle_own_command(command, &outcome);
        }
        if !repeated || own {
            self.follow_up(now, command, &outcome, !repeated, excluded, entropy);
        }
        if let Some(ended) = ending {
            self.finish_delivery(now, &ended, own, entropy);
        }
        if matches!(command.action, Action::PutGroup(_) | Action::Rekey(_)) {
            self.judge_early(now, entropy);
        }
        self.advance(now, entropy);
        outcome
    }

    /// Updates the estimate of replicated time from a command that was just applied.
    fn observe_time(&mut self, now: Instant, command: &Command) {
        self.applied_at = now;
        if command.proposer == self.own.name {
            let age = self.clock.read(now).millis_since(command.time);
            let made = now.checked_sub(Duration::from_millis(age));
            self.spoke_at = self.spoke_at.max(made.unwrap_or(self.spoke_at));
        }
        // Synchronise only to the current primary. A command from an earlier primary or from
        // another secondary may be old.
        let follows = matches!(&self.role, Role::Secondary { primary: Some(primary) }
            if *primary == command.proposer);
        let age_ms = self.unix.read(now).checked_sub(command.unix_ms);
        self.clock.observe(now, self.state.time(), follows, age_ms);
        self.last_proposer = (!self.clock.is_starting()).then(|| command.proposer.clone());
    }

    /// Runs the local side effects of an applied command. `first_apply` is false for a duplicate
    /// command. `excluded` is the result of [`Self::excluded_identities`] from before the command
    /// was applied.
    fn follow_up(
        &mut self,
        now: Instant,
        command: &Command,
        outcome: &Outcome,
        first: bool,
        excluded: Vec<String>,
        entropy: &mut dyn Entropy,
    ) {
        match &command.action {
            // The caller handles `Delivered`, because that needs the state from before the command
            // was applied.
            Action::Tick | Action::Delivered { .. } => {}
            Action::Register(register) => {
                if let Outcome::Registered {
                    replaced,
                    registration_id,
                } = outcome
                {
                    if first {
                        let (time, pace) = (self.state.time(), &mut self.registrations.pace);
                        pace.count(time, register.group_id, &register.identity);
                        let ends = &mut self.certificate_ends;
                        ends.note(&self.role, register, *registration_id);
                    }
                    if let Some(replaced) = replaced {
                        if let Some(work) = self.work.get_mut(&register.group_id) {
                            work.delivery.handle_replaced(now, *replaced);
                        }
                        self.acknowledged_at.remove(replaced);
                    }
                }
                self.answer_registration(now, &command.key, outcome, entropy);
                self.settle_change(register.group_id, &command.key, outcome);
            }
            Action::Rekey(rekey) => {
                if matches!(outcome, Outcome::Rekeyed { .. }) {
                    self.doubts.settle(rekey.group_id);
                }
                if first {
                    self.announce(now, rekey, outcome, excluded);
                }
                self.settle_change(rekey.group_id, &command.key, outcome);
            }
            Action::RemoveMembers {
                group_id,
                registration_ids,
            } => {
                if first {
                    let group = self.group_name(*group_id);
                    self.audit.push_back(AuditEvent::Removed {
                        group,
                        registration_ids: registration_ids.clone(),
                    });
                    for id in registration_ids {
                        self.acknowledged_at.remove(id);
                    }
                }
                let work = self.work.get_mut(group_id);
                let expiring = work.and_then(|it| it.expiring.take_if(|key| *key == command.key));
                if expiring.is_some() {
                    self.replace_keys_of_expired(*group_id);
                }
                self.desk.settle(&command.key, outcome);
            }
            Action::SetSenderIdsAside { group_id, .. } => {
                self.take_set_aside(*group_id, &command.key, outcome);
            }
            Action::DeleteGroup { group_id } => {
                self.doubts.settle(*group_id);
                self.abandon_changes(*group_id);
                self.emergency.forget_group(*group_id);
                self.desk.settle(&command.key, outcome);
            }
            Action::SetSigningKey(change) => {
                if let Some(work) = self.work.get_mut(&change.group_id) {
                    work.signing_key_asked = None;
                }
                self.desk.settle(&command.key, outcome);
            }
            Action::PutGroup(_) | Action::Admit { .. } => self.desk.settle(&command.key, outcome),
        }
    }
}
