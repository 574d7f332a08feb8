//! Handles changes of this key server's Raft role.

use std::time::Instant;

use gikev2::Entropy;

use super::key_reset::Freshness;
use super::{AdminError, KeyServer, Role};
use crate::election::Verdict;
use crate::state::command::Action;

impl KeyServer {
    /// Updates this key server's role as reported by Raft. `verdict` applies only to a primary.
    pub fn handle_role_update(
        &mut self,
        now: Instant,
        role: Role,
        verdict: Verdict,
        entropy: &mut dyn Entropy,
    ) {
        let was_interrupted = matches!(self.freshness, Freshness::ResetInterrupted);
        if role == Role::Primary && (verdict == Verdict::ReplaceKeys || was_interrupted) {
            self.distrust_state(&role);
        }
        if role == self.role {
            return self.run_pending_work(now, entropy);
        }
        let was_primary = self.role == Role::Primary;
        self.role = role;
        if self.role != Role::Primary && self.freshness.reset().is_some() {
            self.freshness = Freshness::ResetInterrupted;
        }
        // Drop pending heartbeat (`Tick`) commands, because their meaning depends on the Raft role.
        // The leader sends them to publish its time. A follower sends them to confirm that its
        // state is up to date.
        self.proposals.withdraw_matching(|action| matches!(action, Action::Tick));
        self.timers.request_full_scan();
        self.certificate_expiries.handle_role_change(&self.role, &self.state);
        self.audit.extend(self.degraded.handle_role_change(now, &self.role));
        self.clock.handle_role_change(now, &self.role);
        if was_primary {
            self.work.clear();
            self.admin_requests.fail_pending_requests(&AdminError::OutcomeUnknown);
            // This key server has lost its role as primary (Raft leader). Drop the pending commands
            // that require that role, and leave those decisions to the next primary. A command
            // retried after a long outage could apply an outdated rekey or delete a recreated
            // group.
            self.proposals.withdraw_matching(is_primary_only_action);
        }
        match self.role {
            Role::Primary if self.freshness.reset().is_some() => {}
            Role::Primary => {
                self.freshness = Freshness::Witness;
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
