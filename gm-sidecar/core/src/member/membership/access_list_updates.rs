//! Applies the access list changes from a registration or rekey.

use std::time::Instant;

use gikev2::wire::GroupSecurityAssociation;

use super::Membership;
use crate::member::policy::find_changed_sa_numbers;
use crate::spd::Rule;

impl Membership {
    /// Starts switching from the old access list to the list in `self.policy`. Returns `false` if
    /// the lists are equal.
    ///
    /// `before` is the old list. `at` is the earliest switchover time.
    pub(super) fn start_access_list_transition(&mut self, at: Instant, before: &[Rule]) -> bool {
        if before == self.policy.rules {
            return false;
        }
        if !self.policy.has_access_list {
            // The key server sent no access list, so the rules come from the SAs' traffic
            // selectors. Apply them immediately. Otherwise, newly protected traffic would leave as
            // plaintext until its key activates.
            if self.registered.is_some() {
                self.list.switch_immediately(at);
            }
            return true;
        }
        let replaced = find_changed_sa_numbers(before, &self.policy.rules);
        self.keys.update_sa_numbers(&replaced);
        // A registered member delays the switch to the new access list. An unregistered member must
        // apply its first list at once. Otherwise, it would send protected traffic as plaintext
        // until the traffic key activates.
        if self.registered.is_some() {
            self.list.schedule_switchover(at, &replaced);
        }
        true
    }

    /// Blocks the traffic covered by `rejected`, a policy that this member cannot apply.
    ///
    /// The traffic stays blocked until the key server sends a usable policy. It is blocked even if
    /// the member is unregistered and in fail-open mode.
    pub(super) fn block_rejected_flows(
        &mut self,
        now: Instant,
        rejected: Option<&GroupSecurityAssociation>,
    ) {
        let Some(rejected) = rejected else {
            return;
        };
        let before = self.policy.rules.clone();
        let was_receive_only = self.policy.receive_only;
        self.policy.block_rejected_flows(rejected);
        if self.start_access_list_transition(now, &before)
            || was_receive_only != self.policy.receive_only
        {
            self.refresh_keys_and_rules(now);
        }
    }
}
