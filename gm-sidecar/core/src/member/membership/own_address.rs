//! Our own address towards the key server that admitted us. When a machine moves or its interface gets another address,
//! unicast rekeys go on to the old one until we register again.

use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use gikev2::Entropy;

use super::{Membership, Registered};
use crate::member::event::RegistrationReason;

/// How many looks in a row must find the same other address: while an interface is down for a moment, the way may lead
/// through another one.
const LOOKS: u8 = 2;

impl Registered {
    /// Takes in what a look found. Answers once for each other address that it has become ours: an attempt to register that
    /// fails is repeated anyway.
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
    /// The key server that admitted us, towards which our own address matters.
    pub fn admitted_by(&self) -> Option<SocketAddr> {
        let registered = self.registered.as_ref();
        registered.map(|registered| registered.key_server)
    }

    /// Takes in, at every regular look at the network, from which address of ours that key server is reached. Without a
    /// route there is nothing to take in.
    pub fn handle_own_address(&mut self, now: Instant, found: IpAddr, entropy: &mut dyn Entropy) {
        if self.is_registering() {
            return;
        }
        let registered = self.registered.as_mut();
        if registered.is_some_and(|registered| registered.has_moved(found)) {
            // It is tied to the old address, and would take the registration there.
            self.session = None;
            self.register_soon(now, RegistrationReason::AddressChanged, entropy);
        }
    }
}
