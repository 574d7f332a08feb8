//! NAT keepalives (RFC 3948 §4), so that unicast rekeys still reach an idle member behind NAT.
//!
//! Keepalives go to every key server of the group, because any of them may send the next rekey.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gikev2::exchange::datagram::NAT_TRAVERSAL_PORT;
use gikev2::{Entropy, Transmit};

use super::Membership;

/// Interval between NAT keepalives. NAT mappings last at least 30 s (RFC 3948 §4, RFC 4787 §4.3).
const NAT_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);

/// Interval between IKE SA liveness checks (dead peer detection).
///
/// The key server deletes an IKE SA that it no longer needs. This interval gives it time to do so
/// before the member sends the first check.
pub(super) const LIVENESS_INTERVAL: Duration = Duration::from_secs(20);

const NAT_KEEPALIVE_PAYLOAD: [u8; 1] = [0xff];

/// Source address and timer for NAT keepalives.
pub(super) struct KeepAlive {
    local: SocketAddr,
    pub(super) due: Instant,
}

impl Membership {
    /// Enables NAT keepalives if the member registered from the NAT-T port (4500).
    ///
    /// The member uses that port when it detects NAT. It may also use the port without NAT,
    /// depending on its own settings and the key server's port number.
    pub(super) fn configure_nat_keepalives(&mut self, now: Instant, local: SocketAddr) {
        self.keep_alive = (local.port() == NAT_TRAVERSAL_PORT).then_some(KeepAlive {
            local,
            // Send the first keepalives now to create the NAT mappings. The primary key server may
            // send a rekey at any time.
            due: now,
        });
    }

    /// Sends an IKE SA liveness check if one is due. Only a member without a Rekey SA needs these
    /// checks, because its membership ends when the IKE SA closes.
    pub(super) fn send_liveness_check(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        if let Some(session) = &mut self.session
            && session.next_probe.is_some_and(|due| due <= now)
        {
            session.next_probe = Some(now + LIVENESS_INTERVAL);
            // Send the liveness check unless another request is in flight. The response to that
            // request also proves liveness.
            if let Some(ike_sa) = session.gikev2_initiator_mut() {
                ike_sa.send_liveness_check(now, entropy);
            }
            self.process_initiator_output(now, entropy);
        }
    }

    /// Sends NAT keepalives to all key servers if they are due.
    pub(super) fn send_keep_alives(&mut self, now: Instant) {
        let Some(keep_alive) = &mut self.keep_alive else {
            return;
        };
        if now < keep_alive.due {
            return;
        }
        keep_alive.due = now + NAT_KEEPALIVE_INTERVAL;
        let local = keep_alive.local;
        for key_server in &self.settings.key_servers {
            if key_server.is_ipv4() == local.is_ipv4() {
                self.transmits.push_back(Transmit {
                    local,
                    remote: SocketAddr::new(key_server.ip(), NAT_TRAVERSAL_PORT),
                    payload: NAT_KEEPALIVE_PAYLOAD.to_vec(),
                });
            }
        }
    }
}
