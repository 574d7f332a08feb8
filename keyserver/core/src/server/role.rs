//! Handles changes of this key server's Raft role.

use std::time::Instant;

use gikev2::Entropy;

use super::{AdminError, KeyServer, Role};
use crate::log_time::TICK_COMMAND_INTERVAL;
use crate::state::command::Action;

impl KeyServer {
    /// Updates this key server's role and term as reported by Raft.
    pub fn handle_role_update(
        &mut self,
        now: Instant,
        role: Role,
        term: u64,
        entropy: &mut dyn Entropy,
    ) {
        self.term = term;
        if role == self.role {
            return self.run_pending_work(now, entropy);
        }
        let was_primary = self.role == Role::Primary;
        self.role = role;
        if self.role != Role::Primary {
            self.reset = None;
        }
        // Drop pending heartbeat (`Tick`) commands, because their meaning depends on the Raft role.
        // The leader sends them to publish its time. A follower sends them to confirm that its
        // state is up to date.
        self.proposals
            .withdraw_matching(|action| matches!(action, Action::Tick));
        self.timers.request_full_scan();
        self.certificate_expiries
            .handle_role_change(&self.role, &self.state);
        self.update_quorum_state(now);
        self.clock.handle_primary_change();
        // Synchronise the clock now if the new primary (Raft leader) has already sent a command.
        // Its first command can arrive before the role update.
        if let Role::Secondary {
            primary: Some(primary),
        } = &self.role
            && self.last_proposer.as_ref() == Some(primary)
            && now.saturating_duration_since(self.applied_at) < TICK_COMMAND_INTERVAL
        {
            self.clock.sync_to_primary(now);
        }
        if was_primary {
            self.work.clear();
            self.admin_requests
                .fail_pending_requests(&AdminError::OutcomeUnknown);
            // This key server has lost its role as primary (Raft leader). Drop the pending commands
            // that require that role, and leave those decisions to the next primary. A command
            // retried after a long outage could apply an outdated rekey or delete a recreated
            // group.
            self.proposals.withdraw_matching(is_primary_only_action);
        }
        match self.role {
            Role::Primary if self.reset.is_some() => {}
            Role::Primary => {
                self.state_is_current = true;
                self.resume_deliveries(now);
                self.resume_rekeys_for_expired_certificates();
                // Propose a heartbeat command immediately, so that the other key servers can
                // synchronise their clocks.
                self.propose_action(now, Action::Tick, entropy);
            }
            Role::Secondary { .. } => {}
            Role::NoQuorum => self.reject_uncommitted_registrations(now, entropy),
        }
        self.proposals.retry_all(now);
        self.run_pending_work(now, entropy);
    }

    /// Returns whether this key server is the primary or has synchronised its clock to the primary.
    /// Only then is its time estimate reliable.
    pub(super) fn is_clock_synced(&self) -> bool {
        match self.role {
            Role::Primary => true,
            Role::Secondary { .. } => self.clock.is_synced_to_primary(),
            Role::NoQuorum => false,
        }
    }
}

/// Returns whether only the Raft leader may propose `action`. A key server drops such proposals
/// when it loses leadership.
///
/// `RemoveMembers` must survive a loss of leadership, because the other key servers may not know
/// that the member left.
const fn is_primary_only_action(action: &Action) -> bool {
    match action {
        Action::PutGroup(_)
        | Action::DeleteGroup { .. }
        | Action::SetSigningKey(_)
        | Action::Admit { .. }
        | Action::Rekey(_)
        | Action::Delivered { .. } => true,
        Action::Tick
        | Action::Register(_)
        | Action::RemoveMembers { .. }
        | Action::SetSenderIdsAside { .. } => false,
    }
}
