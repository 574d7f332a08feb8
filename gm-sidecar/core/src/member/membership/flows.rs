//! Applies the access list changes from a registration or rekey.

use std::time::Instant;

use gikev2::wire::GroupSecurityAssociation;

use super::Membership;
use crate::member::policy::replaced_associations;
use crate::spd::Rule;

impl Membership {
    /// Starts the transition from the access list `before` to the policy's list, with the
    /// switchover no earlier than `at`. Returns `false` if the list is unchanged.
    pub(super) fn start_list_transition(&mut self, at: Instant, before: &[Rule]) -> bool {
        if before == self.policy.rules {
            return false;
        }
        if !self.policy.has_access_list {
            // Without an explicit access list, the SAs' selectors define the protected traffic.
            // Switch immediately, so that this traffic is not sent as plaintext while its key is
            // inactive.
            if self.registered.is_some() {
                self.list.switch_immediately(at);
            }
            return true;
        }
        let replaced = replaced_associations(before, &self.policy.rules);
        self.keys.renumber(&replaced);
        // A group's first list applies immediately, so that no traffic is sent as plaintext while
        // its key is inactive.
        if self.registered.is_some() {
            self.list.schedule_switch(at, &replaced);
        }
        true
    }

    /// Blocks the flows of a policy that this member had to reject, until a usable policy arrives.
    /// This also applies before the first registration, when other traffic may be allowed.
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
        if self.start_list_transition(now, &before) || was_receive_only != self.policy.receive_only
        {
            self.refresh_keys_and_rules(now);
        }
    }
}
