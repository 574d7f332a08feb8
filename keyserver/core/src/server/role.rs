//! What changes when this key server, or another one, becomes the primary.

use std::time::Instant;

use gikev2::Entropy;

use super::{AdminError, KeyServer, Role};
use crate::log_time::TICK_INTERVAL;
use crate::state::command::Action;

impl KeyServer {
    /// Takes in what the consensus says about this key server's role.
    pub fn handle_role(&mut self, now: Instant, role: Role, term: u64, entropy: &mut dyn Entropy) {
        self.term = term;
        if role == self.role {
            return self.advance(now, entropy);
        }
        let was_primary = self.role == Role::Primary;
        self.role = role;
        if self.role != Role::Primary {
            self.reset = None;
        }
        // A tick means something else in each role.
        self.proposals
            .withdraw_all(|action| matches!(action, Action::Tick));
        self.agenda.look_at_all();
        self.certificate_ends.take_role(&self.role, &self.state);
        self.watch_quorum(now);
        self.clock.change_primary();
        // Its first command may have come before the news that it leads.
        if let Role::Secondary {
            primary: Some(primary),
        } = &self.role
            && self.last_proposer.as_ref() == Some(primary)
            && now.saturating_duration_since(self.applied_at) < TICK_INTERVAL
        {
            self.clock.follow(now);
        }
        if was_primary {
            self.work.clear();
            self.desk.fail_all(&AdminError::Undecided);
            // Whoever leads next decides again. Proposed again after an outage of hours, these would change keys by an old
            // plan, or delete a group that was made again since.
            self.proposals.withdraw_all(is_up_to_the_primary);
        }
        match self.role {
            Role::Primary if self.reset.is_some() => {}
            Role::Primary => {
                self.current = true;
                self.resume_deliveries(now);
                // The others count by the clock of the primary: the sooner they hear of it the better.
                self.propose(now, Action::Tick, entropy);
            }
            Role::Secondary { .. } => {}
            Role::NoQuorum => self.refuse_waiting(now, entropy),
        }
        self.proposals.retry_all(now);
        self.advance(now, entropy);
    }

    /// Whether it leads, or has heard the one that does: only then does it know the time well enough.
    pub(super) fn has_primary(&self) -> bool {
        match self.role {
            Role::Primary => true,
            Role::Secondary { .. } => self.clock.follows(),
            Role::NoQuorum => false,
        }
    }
}

/// Whether such a command is a decision of the primary. Members that are to be removed may have said so themselves, and only
/// to this key server.
const fn is_up_to_the_primary(action: &Action) -> bool {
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
