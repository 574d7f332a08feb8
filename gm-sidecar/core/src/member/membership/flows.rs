//! Applies the access list changes from a registration or rekey.

use std::time::Instant;

use gikev2::wire::GroupSecurityAssociation;

use super::Membership;
use crate::member::policy::replaced_associations;
use crate::spd::Rule;

impl Membership {
    /// Starts the transition from the old access list (`before`) to the access list of the current
    /// policy. `at` is the earliest time for the switch. Returns `false` if the two lists are
    /// equal.
    pub(super) fn start_access_list_transition(&mut self, at: Instant, before: &[Rule]) -> bool {
        if before == self.policy.rules {
            return false;
        }
        if !self.policy.has_access_list {
            // Switch immediately, so that protected traffic is not sent as plaintext before its key
            // becomes active. This policy has no explicit access list, so the SA selectors define
            // the protected traffic.
            if self.registered.is_some() {
                self.list.switch_immediately(at);
            }
            return true;
        }
        let replaced = replaced_associations(before, &self.policy.rules);
        self.keys.renumber_associations(&replaced);
        // Delay the switch only if already registered. The first access list applies immediately,
        // so that traffic is not sent as plaintext before its key becomes active.
        if self.registered.is_some() {
            self.list.schedule_switch(at, &replaced);
        }
        true
    }

    /// Blocks the traffic covered by a rejected policy until a usable policy arrives. The traffic
    /// is blocked even before the first registration, when the member might be failing open.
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
