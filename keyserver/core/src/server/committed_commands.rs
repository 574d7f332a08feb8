//! Applies committed Raft commands, runs their local side effects, and takes and restores Raft
//! snapshots.

use std::time::Instant;

use gikev2::Entropy;

use super::KeyServer;
use crate::audit::AuditEvent;
use crate::error::CodecError;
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
        self.clock.handle_snapshot(now, &self.role, &self.state);
        self.update_admission_settings();
        self.work.clear();
        self.timers.request_full_scan();
        self.degraded.discard_reservations(&mut self.proposals);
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
        let name = &self.endpoint.name;
        let time = self.state.time();
        self.clock.handle_command(now, &self.role, name, command, time);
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
                if let Outcome::Registered { replaced, registration_id } = outcome {
                    if first_apply {
                        let time = self.state.time();
                        let rate_limiter = &mut self.registrations.rate_limiter;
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
                        self.registrations.acknowledged_at.remove(replaced);
                    }
                }
                self.complete_registration(now, &command.key, outcome, entropy);
                self.handle_key_change_outcome(register.group_id, &command.key, outcome);
            }
            Action::Rekey(rekey) => {
                if first_apply && matches!(outcome, Outcome::Rekeyed { .. }) {
                    self.certificate_expiries.track_rekey(rekey);
                }
                if first_apply {
                    self.handle_committed_rekey(now, rekey, outcome, excluded);
                }
                self.handle_key_change_outcome(rekey.group_id, &command.key, outcome);
            }
            Action::RemoveMembers { group_id, registration_ids } => {
                if first_apply {
                    let group = self.group_name(*group_id);
                    self.audit.push_back(AuditEvent::Removed {
                        group,
                        registration_ids: registration_ids.clone(),
                    });
                    for id in registration_ids {
                        self.registrations.acknowledged_at.remove(id);
                    }
                }
            }
            Action::SetSenderIdsAside { group_id, .. } => {
                self.degraded.handle_reservation_outcome(
                    &self.state,
                    *group_id,
                    &command.key,
                    outcome,
                );
            }
            Action::DeleteGroup { group_id } => {
                self.cancel_key_changes(*group_id);
                self.degraded.remove_group(*group_id);
            }
            Action::SetSigningKey(change) => {
                if let Some(work) = self.work.get_mut(&change.group_id) {
                    work.signing_key_requested_at = None;
                }
            }
            Action::PutGroup(_) | Action::Admit { .. } => {}
        }
        self.admin_requests.handle_command_applied(&command.key, outcome);
    }
}
