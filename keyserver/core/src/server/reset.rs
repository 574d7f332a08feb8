//! Replaces all keys when the stored state may be older than what members have seen (ADR 16).
//!
//! A disk or a virtual machine can be restored from a snapshot undetectably. Its Sender-ID and
//! Message ID counters are then too low, and using them would repeat AES-GCM nonces. Unless a
//! running key server confirms the state, a new primary therefore starts a new epoch with random
//! keys in every group before it commits anything else.

use std::collections::BTreeSet;
use std::time::Instant;

use gikev2::Entropy;

use super::changes::PLAN_RETRY_DELAY;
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
    /// The only command that may be proposed now.
    pub(super) in_flight: Option<CommandKey>,
    /// Whether the reset's first command was committed, which implies that all earlier log entries
    /// are applied.
    caught_up: bool,
    /// IDs of the groups whose keys have been replaced.
    completed_groups: BTreeSet<u32>,
    /// Whether the SPI counter, which all groups share, has moved past the SPIs that members may
    /// hold.
    spis_skipped: bool,
    pub(super) retry_at: Option<Instant>,
}

impl KeyServer {
    /// Makes this key server replace all keys before it commits anything else as primary.
    ///
    /// Call this before [`Self::handle_role`] makes it the primary, unless enough of the key
    /// servers that voted for it had [up-to-date state](Self::is_current).
    pub fn start_reset(&mut self) {
        self.state_is_current = false;
        self.reset = Some(KeyReset::default());
        for work in self.work.values_mut() {
            work.stop_deliveries();
        }
        for reservation in self.degraded.discard_reservations() {
            self.proposals.withdraw(&reservation);
        }
    }

    /// Returns whether this process has synchronised with a working primary since it started. If
    /// so, its state cannot be a stale restored snapshot.
    pub fn is_current(&self) -> bool {
        self.state_is_current
    }

    /// Returns whether this key server is the primary and accepts commands forwarded by
    /// secondaries.
    pub fn accepts_commands(&self) -> bool {
        self.role == Role::Primary && self.reset.is_none()
    }

    /// Returns whether the keys of a group still come from a state that may be outdated.
    pub(super) fn is_reset_pending(&self, group_id: u32) -> bool {
        let reset = self.reset.as_ref();
        reset.is_some_and(|reset| !reset.completed_groups.contains(&group_id))
    }

    /// Proposes a tick on a secondary whose state may be stale. The commit confirms the state,
    /// because a primary only accepts the tick when no key reset is pending.
    pub(super) fn confirm_state(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        if !self.state_is_current
            && matches!(self.role, Role::Secondary { .. })
            && !self.proposals.has_tick()
        {
            // Use a zero timestamp, which does not advance replicated time, because this key
            // server's clock may not be synchronised yet.
            self.propose_at(now, LogTime::ZERO, Action::Tick, entropy);
        }
    }

    /// Proposes the next command of the reset, or finishes it.
    pub(super) fn continue_reset(&mut self, now: Instant, entropy: &mut dyn Entropy) {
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
            Some((&group_id, group)) => match cancel_delivery(group_id, group) {
                Some(action) => Some(action),
                None => self.plan_reset(now, group_id, !reset.spis_skipped, entropy),
            },
            None => {
                self.reset = None;
                self.state_is_current = true;
                return self.timers.request_full_scan();
            }
        };
        let in_flight = action.map(|action| self.propose(now, action, entropy));
        if let Some(reset) = &mut self.reset {
            reset.in_flight = in_flight;
            reset.retry_at = in_flight.is_none().then(|| now + PLAN_RETRY_DELAY);
        }
    }

    fn plan_reset(
        &mut self,
        now: Instant,
        group_id: u32,
        skip_spis: bool,
        entropy: &mut dyn Entropy,
    ) -> Option<Action> {
        let change = KeyChange::Reset { skip_spis };
        match self.planner(now, group_id).plan(&change, entropy) {
            Ok(rekey) => rekey.map(|rekey| Action::Rekey(Box::new(rekey))),
            Err(error) => {
                let group = self.group_name(group_id);
                self.audit
                    .push_back(AuditEvent::PlanFailed { group, error });
                None
            }
        }
    }

    /// Updates the state confirmation and the reset progress after a command proposed by this
    /// process was applied.
    pub(super) fn handle_own_command(&mut self, command: &Command, outcome: &Outcome) {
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

/// Returns the action that cancels the group's first undelivered rekey, if any. That rekey may have
/// been uncommitted when the snapshot was taken, and a different message may have been sent under
/// its Message ID since.
fn cancel_delivery(group_id: u32, group: &Group) -> Option<Action> {
    let sent = group.sent.undelivered().next()?;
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
