//! Recovery after a virtual machine was cloned or restored from a memory snapshot.

use std::time::Instant;

use super::Membership;
use crate::member::event::RegistrationReason;

impl Membership {
    /// Discards the traffic keys, the IKE SA and the Rekey SA, and re-registers immediately.
    ///
    /// Their counters may already have been used since the snapshot was taken. The policy is kept,
    /// so the group's traffic is dropped until new keys arrive.
    pub(in crate::member) fn handle_clone(&mut self, now: Instant) {
        self.keys.clear();
        self.receiver = None;
        self.kek_soft_expiry = None;
        self.time_query = None;
        self.transmits.clear();
        self.refresh_keys_and_rules(now);
        self.restart_registration(now, RegistrationReason::Cloned);
    }

    /// Re-registers after a suspension, so that a possible clone gets its own Sender-IDs. The
    /// current keys stay in use meanwhile, because most suspended hosts are not clones.
    pub(in crate::member) fn handle_suspension(&mut self, now: Instant) {
        if self.registered.is_some() {
            self.restart_registration(now, RegistrationReason::Suspended);
        }
    }
}
