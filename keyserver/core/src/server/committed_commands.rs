//! Applies committed Raft commands, runs their local side effects, and takes and restores Raft
//! snapshots.

use std::time::{Duration, Instant};

use gikev2::Entropy;

use super::{KeyServer, Role};
use crate::audit::AuditEvent;
use crate::error::CodecError;
use crate::log_time::{LogClock, TICK_COMMAND_INTERVAL};
use crate::outcome::Outcome;
use crate::state::State;
use crate::state::command::{Action, Command};

impl KeyServer {
    /// Encodes a snapshot of the replicated state. The result contains secret keys.
    pub fn encode_snapshot(&self) -> Result<Vec<u8>, CodecError> {
        self.state.encode()
    }

    /// Restores the replicated state from a Raft snapshot. `index` is the last Raft log index that
    /// the snapshot includes.
    pub fn restore_snapshot(
        &mut self,
        now: Instant,
        index: u64,
        snapshot: &[u8],
    ) -> Result<(), CodecError> {
        self.state = State::decode(snapshot)?;
        self.applied_index = index;
        let (time, unix_ms) = (self.state.time(), self.state.last_command_unix_ms());
        self.clock = LogClock::new(now, self.unix_clock.unix_ms_at(now), time, unix_ms);
        if self.role != Role::NoQuorum {
            // A new `LogClock` starts in the mode for replaying the Raft log at startup. This key
            // server is past startup, so switch the clock out of replay mode.
            self.clock.handle_primary_change();
        }
        self.update_admission_settings();
        self.work.clear();
        self.timers.request_full_scan();
        for reservation in self.degraded.discard_reservations() {
            self.proposals.withdraw(&reservation);
        }
        if self.accepts_forwarded_commands() {
            self.resume_deliveries(now);
        }
        Ok(())
    }

    /// Applies the command that was committed at `index`. Commands must be passed in log order,
    /// each exactly once.
    pub fn apply_committed_command(
        &mut self,
        now: Instant,
        index: u64,
        command: &Command,
        entropy: &mut dyn Entropy,
    ) -> Outcome {
        let is_duplicate = self.state.cached_outcome(&command.key).is_some();
        let excluded = self.identities_evicted_by(command);
        let finishing = self.find_finished_delivery(&command.action);
        self.track_expired_member_removal(command);
        let outcome = self.state.apply(command);
        if matches!(
            command.action,
            Action::PutGroup(_) | Action::DeleteGroup { .. } | Action::Rekey(_)
        ) {
            self.update_admission_settings();
        }
        if let Some(group_id) = command.action.group_id() {
            self.timers.set_deadline(group_id, Some(now));
        }
        self.applied_index = index;
        if command.has_timestamp() {
            self.update_clock_from_command(now, command);
        } else if self.role == Role::Primary && command.proposer != self.endpoint.name {
            // A command without a timestamp comes from a Raft follower that has just started. The
            // follower's clock may be seconds behind. Heartbeats (`Tick`) carry the primary's time,
            // so schedule the next heartbeat immediately.
            self.last_own_command_at = now.checked_sub(TICK_COMMAND_INTERVAL).unwrap_or(now);
        }
        let is_own = self.proposals.mark_applied(&command.key);
        if is_own {
            self.handle_locally_proposed_command(command, &outcome);
        }
        if !is_duplicate || is_own {
            self.run_side_effects(now, command, &outcome, !is_duplicate, excluded, entropy);
        }
        if let Some(finished) = finishing {
            self.finish_delivery(now, &finished, is_own, entropy);
        }
        if matches!(command.action, Action::PutGroup(_) | Action::Rekey(_)) {
            self.retry_deferred_registrations(now, entropy);
        }
        self.run_pending_work(now, entropy);
        outcome
    }

    /// Updates the local estimate of the cluster-wide clock. Uses the timestamp of the command that
    /// was just applied.
    fn update_clock_from_command(&mut self, now: Instant, command: &Command) {
        self.applied_at = now;
        if command.proposer == self.endpoint.name {
            let age = self.clock.time_at(now).millis_since(command.time);
            let created_at = now.checked_sub(Duration::from_millis(age));
            self.last_own_command_at = self
                .last_own_command_at
                .max(created_at.unwrap_or(self.last_own_command_at));
        }
        // Synchronise the clock only with commands from the current primary (Raft leader). Commands
        // from other key servers may have old timestamps.
        let from_primary = matches!(&self.role, Role::Secondary { primary: Some(primary) }
            if *primary == command.proposer);
        let age_ms = self.unix_clock.unix_ms_at(now).checked_sub(command.unix_ms);
        self.clock
            .update_from_command(now, self.state.time(), from_primary, age_ms);
        self.last_proposer = (!self.clock.is_starting()).then(|| command.proposer.clone());
    }

    /// Runs the local side effects of an applied Raft command.
    ///
    /// `first_apply` is false if the command is a duplicate. `excluded` must be the result of
    /// [`Self::identities_evicted_by`], called before the command was applied.
    fn run_side_effects(
        &mut self,
        now: Instant,
        command: &Command,
        outcome: &Outcome,
        first_apply: bool,
        excluded: Vec<String>,
        entropy: &mut dyn Entropy,
    ) {
        match &command.action {
            // `Tick` has no side effects. The side effects of `Delivered` need the state from
            // before the command, so `apply_committed_command` runs them.
            Action::Tick | Action::Delivered { .. } => {}
            Action::Register(register) => {
                if let Outcome::Registered {
                    replaced,
                    registration_id,
                } = outcome
                {
                    if first_apply {
                        let (time, rate_limiter) =
                            (self.state.time(), &mut self.registrations.rate_limiter);
                        rate_limiter.record_registration(
                            time,
                            register.group_id,
                            &register.identity,
                        );
                        let expiries = &mut self.certificate_expiries;
                        expiries.track_registration(&self.role, register, *registration_id);
                    }
                    if let Some(replaced) = replaced {
                        if let Some(work) = self.work.get_mut(&register.group_id) {
                            work.delivery.handle_reregistration(now, *replaced);
                        }
                        self.acknowledged_at.remove(replaced);
                    }
                }
                self.complete_registration(now, &command.key, outcome, entropy);
                self.handle_key_change_outcome(register.group_id, &command.key, outcome);
            }
            Action::Rekey(rekey) => {
                if matches!(outcome, Outcome::Rekeyed { .. }) {
                    self.clock_resyncs.cancel_resync(rekey.group_id);
                    if first_apply {
                        self.certificate_expiries.track_rekey(rekey);
                    }
                }
                if first_apply {
                    self.handle_committed_rekey(now, rekey, outcome, excluded);
                }
                self.handle_key_change_outcome(rekey.group_id, &command.key, outcome);
            }
            Action::RemoveMembers {
                group_id,
                registration_ids,
            } => {
                if first_apply {
                    let group = self.group_name(*group_id);
                    self.audit.push_back(AuditEvent::Removed {
                        group,
                        registration_ids: registration_ids.clone(),
                    });
                    for id in registration_ids {
                        self.acknowledged_at.remove(id);
                    }
                }
                self.admin_requests
                    .handle_command_applied(&command.key, outcome);
            }
            Action::SetSenderIdsAside { group_id, .. } => {
                self.handle_sender_id_reservation_outcome(*group_id, &command.key, outcome);
            }
            Action::DeleteGroup { group_id } => {
                self.clock_resyncs.cancel_resync(*group_id);
                self.cancel_key_changes(*group_id);
                self.degraded.remove_group(*group_id);
                self.admin_requests
                    .handle_command_applied(&command.key, outcome);
            }
            Action::SetSigningKey(change) => {
                if let Some(work) = self.work.get_mut(&change.group_id) {
                    work.signing_key_requested_at = None;
                }
                self.admin_requests
                    .handle_command_applied(&command.key, outcome);
            }
            Action::PutGroup(_) | Action::Admit { .. } => self
                .admin_requests
                .handle_command_applied(&command.key, outcome),
        }
    }
}
