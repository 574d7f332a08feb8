//! Delivers datagrams to their hosts and generates application traffic.

use gm_core::drop_reason::DropReason;

use super::{PACKET_DELIVERY_TIMEOUT, World};
use crate::sim::audit::{CheckFailure, Invariant};
use crate::sim::injected_bug::InjectedBug;
use crate::sim::network::{Host, InFlightPacket, Payload};
use crate::sim::policy::{DENIED_PORT, PROTECTED_PORT};
use crate::sim::site::Transmission;

/// One in this many packets matches the explicit deny rule and is sent unencrypted.
const DENIED_ONE_IN: u64 = 16;

impl World {
    pub(super) fn deliver(&mut self, packet: InFlightPacket) {
        match (packet.to, packet.payload) {
            (Host::Server(number), Payload::Ike(datagram)) => {
                let server = &mut self.servers[number];
                if server.is_running(self.now) {
                    server.check_for_suspension(self.now, &mut self.entropy);
                    let (now, unix_ms) = (server.local_time(self.now), server.unix_ms(self.now));
                    server.core.handle_datagram(
                        now,
                        unix_ms,
                        datagram.remote,
                        datagram.local,
                        &datagram.payload,
                        &mut self.entropy,
                    );
                }
            }
            (Host::Site(number), Payload::Ike(datagram)) => {
                let site = &mut self.sites[number];
                if site.is_control_plane_active(self.now) {
                    site.member.handle_datagram(
                        site.clock.local_time(self.now),
                        0,
                        datagram.remote,
                        datagram.local,
                        &datagram.payload,
                        &mut self.entropy,
                    );
                }
            }
            (Host::Site(to), Payload::Esp { class, bytes }) => {
                if let Host::Site(from) = packet.from {
                    self.deliver_esp(from, to, class, bytes);
                }
            }
            (Host::Server(_), Payload::Esp { .. }) => {}
        }
    }

    fn deliver_esp(&mut self, from: usize, to: usize, class: u8, bytes: Vec<u8>) {
        let is_lossy =
            self.bug == Some(InjectedBug::LosingMember) && self.expect_no_loss && to == 0;
        if !self.sites[to].is_running(self.now) || (is_lossy && self.rng.chance_per_mille(300)) {
            return;
        }
        match self.sites[to].receive(self.now, from, class, bytes) {
            Ok(number) => {
                self.coverage.opened += 1;
                self.expected_packets.remove(&number);
                self.hash_event("opened", &number.to_be_bytes());
            }
            Err(DropReason::Replayed) => self.coverage.replays_rejected += 1,
            Err(reason) => {
                self.trace_event(|| {
                    format!("site {to} dropped a packet from site {from}: {reason:?}")
                });
            }
        }
        if let Some((spi, source, destination)) = self.sites[to].unknown_spi.take()
            && !self.sites[to].control_plane_blocked
        {
            let site = &mut self.sites[to];
            let now = site.clock.local_time(self.now);
            site.member
                .handle_unknown_spi(now, spi, source, destination, &mut self.entropy);
        }
    }

    /// Sends one packet from each running member to a random other member.
    pub(super) fn send_traffic(&mut self) -> Result<(), CheckFailure> {
        for from in 0..self.sites.len() {
            let to = (from + 1 + self.rng.below(self.sites.len() - 1)) % self.sites.len();
            if !self.sites[from].is_running(self.now) {
                continue;
            }
            self.packets += 1;
            let must_arrive =
                self.expect_no_loss && !self.evicted.contains(&from) && !self.evicted.contains(&to);
            let port = if self.packets.is_multiple_of(DENIED_ONE_IN) {
                DENIED_PORT
            } else {
                PROTECTED_PORT
            };
            match self.sites[from].send(self.now, to, port, self.packets) {
                Transmission::Plaintext(packet) => {
                    self.checker.check_plaintext(&packet)?;
                    self.hash_event("clear", &packet);
                    self.coverage.plaintext += 1;
                }
                Transmission::Dropped if must_arrive => {
                    let details = format!("site {from} has no key for a packet to site {to}");
                    return Err((Invariant::NothingLost, details));
                }
                Transmission::Dropped => self.coverage.dropped_without_key += 1,
                Transmission::Sealed(packets) => {
                    self.coverage.sealed += 1;
                    if must_arrive {
                        self.expected_packets
                            .insert(self.packets, (to, self.now + PACKET_DELIVERY_TIMEOUT));
                    }
                    for (class, bytes) in packets {
                        self.checker.check_esp_packet(from, &bytes, self.now)?;
                        self.hash_event("sealed", &bytes);
                        let packet = Payload::Esp { class, bytes };
                        self.send(Host::Site(from), Host::Site(to), packet);
                    }
                }
            }
        }
        Ok(())
    }
}
