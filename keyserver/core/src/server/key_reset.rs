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

pub(super) enum Freshness {
    /// The state may come from an old disk or VM snapshot.
    Unconfirmed,
    /// This primary commits nothing else until it has replaced all keys.
    Resetting(KeyReset),
    /// This key server lost the primary role during a reset. It starts again if it regains the
    /// role before another primary has confirmed its state.
    ResetInterrupted,
    Witness,
}

#[derive(Default)]
pub(super) struct KeyReset {
    phase: ResetPhase,
    in_flight: Option<CommandKey>,
    completed_groups: BTreeSet<u32>,
    retry_at: Option<Instant>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum ResetPhase {
    /// The reset's first command proves that all earlier log entries are applied.
    #[default]
    CatchUp,
    /// All groups share the SPI counter, so only the first skips the SPIs that may be in use.
    SkipSpis,
    RemainingGroups,
}

impl Freshness {
    pub(super) fn reset(&self) -> Option<&KeyReset> {
        match self {
            Self::Resetting(reset) => Some(reset),
            _ => None,
        }
    }

    pub(super) fn awaits_new_keys(&self, group_id: u32) -> bool {
        self.reset().is_some_and(|it| !it.completed_groups.contains(&group_id))
    }
}

impl KeyReset {
    pub(super) fn in_flight(&self) -> Option<CommandKey> {
        self.in_flight
    }

    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.retry_at
    }
}

impl KeyServer {
    pub(super) fn distrust_state(&mut self, role: &Role) {
        self.freshness = match (role, &self.freshness) {
            (Role::Primary, _) => Freshness::Resetting(KeyReset::default()),
            (_, Freshness::ResetInterrupted) => Freshness::ResetInterrupted,
            _ => Freshness::Unconfirmed,
        };
        for work in self.work.values_mut() {
            work.stop_deliveries();
        }
        self.degraded.discard_reservations(&mut self.proposals);
    }

    /// Returns whether the state is known to be up to date. See [`crate::election`].
    pub fn is_witness(&self) -> bool {
        matches!(self.freshness, Freshness::Witness)
    }

    /// Returns whether the state is safe for other key servers to use. Until then, a primary must
    /// not add voters either, because they could take over with that state.
    pub fn accepts_forwarded_commands(&self) -> bool {
        self.role == Role::Primary && self.is_witness() && !self.is_restoring_evictions()
    }

    /// Proposes a heartbeat (`Tick`) to confirm that this Raft follower's state is up to date.
    ///
    /// The cluster's state may come from an old disk or VM snapshot. A leader that cannot rule this
    /// out rejects all commands until it has replaced the keys. If the leader commits the
    /// heartbeat, the state is therefore safe to use.
    pub(super) fn request_state_confirmation(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        if !self.is_witness()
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
        let Some(reset) = self.freshness.reset() else {
            return;
        };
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
            _ if reset.phase == ResetPhase::CatchUp => Some(Action::Tick),
            Some((&group_id, group)) => match build_cancel_delivery_action(group_id, group) {
                Some(action) => Some(action),
                None => self.build_key_reset_action(
                    now,
                    group_id,
                    reset.phase == ResetPhase::SkipSpis,
                    entropy,
                ),
            },
            None => {
                self.freshness = Freshness::Witness;
                return self.timers.request_full_scan();
            }
        };
        let in_flight = action.map(|action| self.propose_action(now, action, entropy));
        if let Freshness::Resetting(reset) = &mut self.freshness {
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
        match self.create_rekey_planner(now, group_id).build_rekey(&change, entropy) {
            Ok(rekey) => rekey.map(|rekey| Action::Rekey(Box::new(rekey))),
            Err(error) => {
                let group = self.group_name(group_id);
                self.audit.push_back(AuditEvent::PlanFailed { group, error });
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
            self.freshness = Freshness::Witness;
        }
        let reset = match &mut self.freshness {
            Freshness::Resetting(it) if it.in_flight == Some(command.key) => it,
            _ => return,
        };
        reset.phase = reset.phase.max(ResetPhase::SkipSpis);
        if let (Action::Rekey(rekey), Outcome::Rekeyed { .. }) = (&command.action, outcome) {
            reset.completed_groups.insert(rekey.group_id);
            if !rekey.traffic_keys.is_empty() {
                reset.phase = ResetPhase::RemainingGroups;
            }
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
    let addressed = group.members.iter().filter(|member| sent.has_recipient(member));
    Some(Action::Delivered {
        group_id,
        number: sent.number,
        silent: addressed.map(|member| member.registration_id).collect(),
    })
}
