//! A NAT between a member and the key servers. It admits only replies to recent datagrams.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gikev2::Transmit;

/// Linux's default timeout for UDP flows without a reply.
const MAPPING_TIMEOUT: Duration = Duration::from_secs(30);
const PORT_OFFSET: u16 = 20_000;

/// The expiry time of each flow, by translated and remote address.
#[derive(Clone, Default)]
pub(super) struct Nat(BTreeMap<(SocketAddr, SocketAddr), Instant>);

impl Nat {
    pub(super) fn translate_outbound(&mut self, now: Instant, datagram: &mut Transmit) {
        datagram.local.set_port(datagram.local.port() + PORT_OFFSET);
        self.0.insert((datagram.local, datagram.remote), now + MAPPING_TIMEOUT);
    }

    /// Restores the destination port. Returns `false` if the NAT drops the datagram.
    pub(super) fn translate_inbound(&self, now: Instant, datagram: &mut Transmit) -> bool {
        let expiry = self.0.get(&(datagram.remote, datagram.local));
        datagram.remote.set_port(datagram.remote.port().wrapping_sub(PORT_OFFSET));
        expiry.is_some_and(|expiry| now < *expiry)
    }
}
