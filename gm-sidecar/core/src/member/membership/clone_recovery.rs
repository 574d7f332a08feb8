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
        self.rekey_soft = None;
        self.time_question = None;
        self.transmits.clear();
        self.settle(now);
        self.start_over(now, RegistrationReason::Cloned);
    }

    /// Re-registers after a suspension, so that a possible clone gets its own Sender-IDs. The
    /// current keys stay in use meanwhile, because most suspended hosts are not clones.
    pub(in crate::member) fn handle_standstill(&mut self, now: Instant) {
        if self.registered.is_some() {
            self.start_over(now, RegistrationReason::StoodStill);
        }
    }
}
