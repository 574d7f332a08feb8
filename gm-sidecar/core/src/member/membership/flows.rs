//! What changes for the flows of a group when a message states its policy.

use std::time::Instant;

use gikev2::wire::GroupSecurityAssociation;

use super::Membership;
use crate::member::policy::replaced_associations;
use crate::spd::Rule;

impl Membership {
    /// Lets keys and flows go on until the policy's access list takes over from `before`, not earlier than `at`.
    /// `false` when it is the same list.
    pub(super) fn follow_list(&mut self, at: Instant, before: &[Rule]) -> bool {
        if before == self.policy.rules {
            return false;
        }
        if !self.policy.listed {
            // Each SA protects what its own selectors name, and that never goes unencrypted for want of a key in use.
            if self.registered.is_some() {
                self.list.take_over_at_once(at);
            }
            return true;
        }
        let replaced = replaced_associations(before, &self.policy.rules);
        self.keys.renumber(&replaced);
        // The first list of a group is in force at once: nothing may go unencrypted because its key is not in use yet.
        if self.registered.is_some() {
            self.list.take_over(at, &replaced);
        }
        true
    }

    /// A key server wants flows protected in a way that cannot be done here: they are held back until it can. So they are
    /// before the first registration, where other traffic may flow.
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
