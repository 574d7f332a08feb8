//! Detects changes of the local address used to reach the key server. After such a change, unicast
//! rekeys go to the old address until the member re-registers.

use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use gikev2::Entropy;

use super::{Membership, RegistrationInfo};
use crate::member::event::RegistrationReason;

/// Number of times in a row that a new local address must be seen before the member re-registers.
/// The threshold filters out temporary route changes during a link flap.
const ADDRESS_CHANGE_THRESHOLD: u8 = 2;

impl RegistrationInfo {
    /// Records the current local address. Returns `true` when a new address has been seen
    /// `ADDRESS_CHANGE_THRESHOLD` times in a row.
    ///
    /// Returns `true` only once per change. The caller then starts a registration, which is retried
    /// until it succeeds.
    fn detect_address_change(&mut self, observed: IpAddr) -> bool {
        if observed == self.local.ip() {
            self.changed_address = None;
            return false;
        }
        let count = match self.changed_address {
            Some((known, count)) if known == observed => count.saturating_add(1),
            _ => 1,
        };
        self.changed_address = Some((observed, count));
        count == ADDRESS_CHANGE_THRESHOLD
    }
}

impl Membership {
    /// Returns the address of the key server that this member is registered with.
    pub fn registered_key_server(&self) -> Option<SocketAddr> {
        let registered = self.registered.as_ref();
        registered.map(|registered| registered.key_server)
    }

    /// Re-registers if the local address has changed.
    ///
    /// `observed` is the source address that the kernel selects for the current key server. Call
    /// this periodically while a route to that server exists.
    pub fn reregister_if_address_changed(
        &mut self,
        now: Instant,
        observed: IpAddr,
        entropy: &mut dyn Entropy,
    ) {
        if self.is_registering() {
            return;
        }
        let registered = self.registered.as_mut();
        if registered.is_some_and(|registered| registered.detect_address_change(observed)) {
            // Drop the session, because it is bound to the old address and would register that
            // address again.
            self.session = None;
            self.register_with_jitter(now, RegistrationReason::AddressChanged, entropy);
        }
    }
}
