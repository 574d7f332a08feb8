//! Detects changes of the local address used to reach the key server. After such a change, unicast
//! rekeys go to the old address until the member re-registers.

use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use gikev2::Entropy;

use super::{Membership, Registered};
use crate::member::event::RegistrationReason;

/// Number of consecutive checks that must observe the same new address. This ignores temporary
/// routes through another interface during a link flap.
const LOOKS: u8 = 2;

impl Registered {
    /// Records an observed local address and returns whether it confirms an address change. Returns
    /// `true` only once per new address, because failed registrations are retried anyway.
    fn has_moved(&mut self, found: IpAddr) -> bool {
        if found == self.local.ip() {
            self.other_address = None;
            return false;
        }
        let looks = match self.other_address {
            Some((known, looks)) if known == found => looks.saturating_add(1),
            _ => 1,
        };
        self.other_address = Some((found, looks));
        looks == LOOKS
    }
}

impl Membership {
    /// Returns the address of the key server that this member is registered with.
    pub fn admitted_by(&self) -> Option<SocketAddr> {
        let registered = self.registered.as_ref();
        registered.map(|registered| registered.key_server)
    }

    /// Handles the local address from which the current key server is reached. Call on every
    /// periodic network check that finds a route.
    pub fn handle_own_address(&mut self, now: Instant, found: IpAddr, entropy: &mut dyn Entropy) {
        if self.is_registering() {
            return;
        }
        let registered = self.registered.as_mut();
        if registered.is_some_and(|registered| registered.has_moved(found)) {
            // Drop the session, because it is bound to the old address and would register that
            // address again.
            self.session = None;
            self.register_soon(now, RegistrationReason::AddressChanged, entropy);
        }
    }
}
