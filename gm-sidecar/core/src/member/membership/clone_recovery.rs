//! Recovery after a virtual machine was cloned or restored from a memory snapshot.

use std::time::Instant;

use super::Membership;
use crate::member::event::RegistrationReason;

impl Membership {
    /// Recovers after this host was restored from a VM snapshot.
    ///
    /// The restored counter values might already have been used with the current keys. This method
    /// therefore discards the traffic keys, the IKE SA and the Rekey SA, and re-registers
    /// immediately. It keeps the policy, so the group's traffic still requires encryption and is
    /// dropped until new keys arrive.
    pub(in crate::member) fn handle_vm_clone(&mut self, now: Instant) {
        self.keys.clear();
        self.receiver = None;
        self.kek_soft_expiry = None;
        self.time_query = None;
        self.transmits.clear();
        self.refresh_keys_and_rules(now);
        self.restart_registration(now, RegistrationReason::Cloned);
    }

    /// Re-registers after the host resumes from suspend. The host might have been cloned, and a
    /// clone needs its own Sender-IDs. Cloning is rare, so the current keys stay in use meanwhile.
    pub(in crate::member) fn handle_suspension(&mut self, now: Instant) {
        if self.registered.is_some() {
            self.restart_registration(now, RegistrationReason::Suspended);
        }
    }
}
