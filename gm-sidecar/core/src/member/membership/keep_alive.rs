//! NAT keepalives (RFC 3948 §4), so that unicast rekeys still reach an idle member behind NAT.
//!
//! Keepalives go to every key server of the group, because any of them may send the next rekey.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gikev2::Transmit;
use gikev2::exchange::datagram::NAT_TRAVERSAL_PORT;

/// Interval between NAT keepalives. NAT mappings last at least 30 s (RFC 3948 §4, RFC 4787 §4.3).
const NAT_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);

const NAT_KEEPALIVE_PAYLOAD: [u8; 1] = [0xff];

/// The source address and the time of the next keepalives.
#[derive(Default)]
pub(super) struct KeepAlive(Option<(SocketAddr, Instant)>);

impl KeepAlive {
    /// Enables keepalives if the member registered from the NAT-T port. The first ones are due at
    /// once, because they create the NAT mappings.
    pub(super) fn new(local: SocketAddr, now: Instant) -> Self {
        Self((local.port() == NAT_TRAVERSAL_PORT).then_some((local, now)))
    }

    pub(super) fn due(&self) -> Option<Instant> {
        self.0.map(|(_, due)| due)
    }

    pub(super) fn poll(&mut self, now: Instant, key_servers: &[SocketAddr]) -> Vec<Transmit> {
        let Some((local, due)) = self.0.as_mut().filter(|(_, due)| *due <= now) else {
            return Vec::new();
        };
        *due = now + NAT_KEEPALIVE_INTERVAL;
        let reachable = key_servers.iter().filter(|it| it.is_ipv4() == local.is_ipv4());
        reachable
            .map(|it| Transmit {
                local: *local,
                remote: SocketAddr::new(it.ip(), NAT_TRAVERSAL_PORT),
                payload: NAT_KEEPALIVE_PAYLOAD.to_vec(),
            })
            .collect::<Vec<_>>()
    }
}
