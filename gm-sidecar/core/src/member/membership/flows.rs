//! Applies the access list changes from a registration or rekey.

use std::time::Instant;

use gikev2::wire::GroupSecurityAssociation;

use super::Membership;
use crate::member::policy::replaced_associations;
use crate::spd::Rule;

impl Membership {
    /// Starts the transition from the access list `before` to the policy's list, with the
    /// switchover no earlier than `at`. Returns `false` if the list is unchanged.
    pub(super) fn follow_list(&mut self, at: Instant, before: &[Rule]) -> bool {
        if before == self.policy.rules {
            return false;
        }
        if !self.policy.listed {
            // Without an explicit access list, the SAs' selectors define the protected traffic.
            // Switch immediately, so that this traffic is not sent as plaintext while its key is
            // inactive.
            if self.registered.is_some() {
                self.list.take_over_at_once(at);
            }
            return true;
        }
        let replaced = replaced_associations(before, &self.policy.rules);
        self.keys.renumber(&replaced);
        // A group's first list applies immediately, so that no traffic is sent as plaintext while
        // its key is inactive.
        if self.registered.is_some() {
            self.list.take_over(at, &replaced);
        }
        true
    }

    /// Blocks the flows of a policy that this member had to reject, until a usable policy arrives.
    /// This also applies before the first registration, when other traffic may be allowed.
    pub(super) fn hold_back(&mut self, now: Instant, refused: Option<&GroupSecurityAssociation>) {
        let Some(refused) = refused else {
            return;
        };
        let before = self.policy.rules.clone();
        let only_received = self.policy.receive_only;
        self.policy.hold_back(refused);
        if self.follow_list(now, &before) || only_received != self.policy.receive_only {
            self.settle(now);
        }
    }
}
