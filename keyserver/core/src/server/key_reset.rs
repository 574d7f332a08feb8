//! Replaces all keys when the stored state may have been rolled back (ADR 16).
//!
//! Restoring a key server's disk or virtual machine from a snapshot rolls back its Sender-ID and
//! Message ID counters. Using the old values would repeat AES-GCM nonces.
//!
//! A key server cannot detect such a restore by itself. It relies on a key server that kept running
//! to confirm that the state is up to date. Without this confirmation, a new primary (Raft leader)
//! resets the keys before it commits anything else. Every group gets new random keys, and all
//! members re-register.

use std::collections::BTreeSet;
use std::time::Instant;

use gikev2::Entropy;

use super::key_changes::REKEY_BUILD_RETRY_DELAY;
use super::{KeyServer, Role};
use crate::audit::AuditEvent;
use crate::log_time::LogTime;
use crate::outcome::Outcome;
use crate::rekey::plan::KeyChange;
use crate::state::command::{Action, Command, CommandKey};
use crate::state::group::Group;

/// Progress of a key reset on the primary. Not replicated: if the primary fails, the next primary
/// restarts the reset.
#[derive(Debug, Default)]
pub(super) struct KeyReset {
    /// The key reset's pending Raft command. No other command may be proposed during the reset.
    pub(super) in_flight: Option<CommandKey>,
    /// Whether all Raft log entries from before the key reset have been applied. Set when the
    /// reset's first command is committed.
    caught_up: bool,
    /// IDs of the groups whose keys have been replaced.
    completed_groups: BTreeSet<u32>,
    /// Whether the key reset has advanced the SPI counter past the SPIs that members might still
    /// use. All groups share the counter, so this is done once per reset.
    spis_skipped: bool,
    pub(super) retry_at: Option<Instant>,
}

impl KeyServer {
    /// Schedules the replacement of all keys, in case the state was restored from an old disk or VM
    /// snapshot. This key server commits no other Raft commands until the keys are replaced.
    ///
    /// Call this after winning a Raft election and before [`Self::handle_role_update`]. Skip the
    /// call if enough voters had [up-to-date state](Self::is_state_up_to_date).
    pub fn start_key_reset(&mut self) {
        self.state_is_current = false;
        self.reset = Some(KeyReset::default());
        for work in self.work.values_mut() {
            work.stop_deliveries();
        }
        for reservation in self.degraded.discard_reservations() {
            self.proposals.withdraw(&reservation);
        }
    }

    /// Returns whether the local state is known to be up to date.
    ///
    /// At startup, the state might come from an old disk or VM snapshot. It counts as up to date
    /// once this key server has synchronised with a working primary (Raft leader).
    pub fn is_state_up_to_date(&self) -> bool {
        self.state_is_current
    }

    /// Returns whether this key server is the primary and accepts commands forwarded by
    /// secondaries.
    pub fn accepts_forwarded_commands(&self) -> bool {
        self.role == Role::Primary && self.reset.is_none()
    }

    /// Returns whether a key reset is in progress and has not yet replaced this group's keys.
    pub(super) fn is_key_reset_pending(&self, group_id: u32) -> bool {
        let reset = self.reset.as_ref();
        reset.is_some_and(|reset| !reset.completed_groups.contains(&group_id))
    }

    /// Proposes a heartbeat (`Tick`) to confirm that this Raft follower's state is up to date.
    ///
    /// The cluster's state may come from an old disk or VM snapshot. A leader that cannot rule this
    /// out rejects all commands until it has replaced the keys. If the leader commits the
    /// heartbeat, the state is therefore safe to use.
    pub(super) fn request_state_confirmation(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        if !self.state_is_current
            && matches!(self.role, Role::Secondary { .. })
            && !self.proposals.has_pending_heartbeat_command()
        {
            // Use a zero timestamp, because the local clock may not be synchronised yet. Zero does
            // not advance the cluster-wide time.
            self.propose_with_timestamp(now, LogTime::ZERO, Action::Tick, entropy);
        }
    }

    /// Proposes the next Raft command of the key reset. Ends the reset once all groups have new
    /// keys.
    pub(super) fn continue_key_reset(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        let Some(reset) = &self.reset else { return };
        let in_flight = reset.in_flight.as_ref();
        if in_flight.is_some_and(|key| self.proposals.contains(key))
            || reset.retry_at.is_some_and(|retry| retry > now)
        {
            return;
        }
        let mut groups = self.state.groups().iter();
        let next = groups
            .find(|(id, group)| group.rekey_sa.is_some() && !reset.completed_groups.contains(id));
        let action = match next {
            _ if !reset.caught_up => Some(Action::Tick),
            Some((&group_id, group)) => match build_cancel_delivery_action(group_id, group) {
                Some(action) => Some(action),
                None => self.build_key_reset_action(now, group_id, !reset.spis_skipped, entropy),
            },
            None => {
                self.reset = None;
                self.state_is_current = true;
                return self.timers.request_full_scan();
            }
        };
        let in_flight = action.map(|action| self.propose_action(now, action, entropy));
        if let Some(reset) = &mut self.reset {
            reset.in_flight = in_flight;
            reset.retry_at = in_flight.is_none().then(|| now + REKEY_BUILD_RETRY_DELAY);
        }
    }

    fn build_key_reset_action(
        &mut self,
        now: Instant,
        group_id: u32,
        skip_spis: bool,
        entropy: &mut dyn Entropy,
    ) -> Option<Action> {
        let change = KeyChange::Reset { skip_spis };
        match self
            .create_rekey_planner(now, group_id)
            .build_rekey(&change, entropy)
        {
            Ok(rekey) => rekey.map(|rekey| Action::Rekey(Box::new(rekey))),
            Err(error) => {
                let group = self.group_name(group_id);
                self.audit
                    .push_back(AuditEvent::PlanFailed { group, error });
                None
            }
        }
    }

    /// Handles an applied Raft command that this key server proposed.
    ///
    /// If a secondary's heartbeat (`Tick`) was applied, marks the local state as up to date. If the
    /// primary's key reset command was applied, records the progress of the reset.
    pub(super) fn handle_locally_proposed_command(&mut self, command: &Command, outcome: &Outcome) {
        if matches!(self.role, Role::Secondary { .. }) && matches!(command.action, Action::Tick) {
            self.state_is_current = true;
        }
        let reset = self.reset.as_mut();
        let Some(reset) = reset.filter(|reset| reset.in_flight == Some(command.key)) else {
            return;
        };
        reset.caught_up = true;
        if let (Action::Rekey(rekey), Outcome::Rekeyed { .. }) = (&command.action, outcome) {
            reset.completed_groups.insert(rekey.group_id);
            reset.spis_skipped |= !rekey.traffic_keys.is_empty();
            let group = self.group_name(rekey.group_id);
            self.audit.push_back(AuditEvent::KeysReset { group });
        }
    }
}

/// Builds the action that cancels the group's oldest undelivered rekey, if any.
///
/// A restored disk or VM snapshot can contain a rekey that was never committed. The key servers may
/// since have sent a different message with the same Message ID. Sending the restored rekey would
/// then reuse that ID.
fn build_cancel_delivery_action(group_id: u32, group: &Group) -> Option<Action> {
    let sent = group.sent.undelivered_rekeys().next()?;
    let addressed = group
        .members
        .iter()
        .filter(|member| sent.has_recipient(member));
    Some(Action::Delivered {
        group_id,
        number: sent.number,
        silent: addressed.map(|member| member.registration_id).collect(),
    })
}
