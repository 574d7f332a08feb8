//! Delivers datagrams to their hosts and generates application traffic.

use gm_core::drop_reason::DropReason;

use super::{PACKET_DELIVERY_TIMEOUT, World};
use crate::audit::{CheckFailure, Invariant};
use crate::clock::START_UNIX_MS;
use crate::injected_bug::InjectedBug;
use crate::network::{Host, InFlightPacket, Payload};
use crate::policy::{DENIED_PORT, PROTECTED_PORTS};
use crate::site::Transmission;

/// One in this many packets matches the explicit deny rule and is sent unencrypted.
const DENIED_ONE_IN: u64 = 16;

impl World {
    pub(super) fn deliver(&mut self, packet: InFlightPacket) -> Result<(), CheckFailure> {
        match (packet.to, packet.payload) {
            (Host::Server(number), Payload::Ike(datagram)) => {
                let server = &mut self.servers[number];
                if server.is_running(self.now) {
                    server.check_for_suspension(self.now, &mut self.entropy);
                    let now = server.local_time(self.now);
                    let unix_ms = server.unix_ms(self.now);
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
            (Host::Site(number), Payload::Ike(mut datagram)) => {
                let site = &mut self.sites[number];
                if site
                    .nat
                    .as_ref()
                    .is_some_and(|nat| !nat.translate_inbound(self.now, &mut datagram))
                {
                    self.trace_event(|| format!("the NAT of site {number} drops a datagram"));
                } else if site.is_control_plane_active(self.now) {
                    site.member.handle_datagram(
                        site.clock.local_time(self.now),
                        START_UNIX_MS / 1_000 + (self.now - self.start).as_secs(),
                        datagram.remote,
                        datagram.local,
                        &datagram.payload,
                        &mut self.entropy,
                    );
                }
            }
            (Host::Site(to), Payload::Esp { class, bytes }) => {
                if let Host::Site(from) = packet.from {
                    self.deliver_esp(from, to, class, bytes, packet.corrupted)?;
                }
            }
            (Host::Server(_), Payload::Esp { .. }) => {}
        }
        Ok(())
    }

    fn deliver_esp(
        &mut self,
        from: usize,
        to: usize,
        class: u8,
        bytes: Vec<u8>,
        corrupted: bool,
    ) -> Result<(), CheckFailure> {
        match self.bug {
            _ if !self.sites[to].is_running(self.now) => return Ok(()),
            Some(InjectedBug::LosingMember) if self.expect_no_loss && to == 0 => return Ok(()),
            Some(InjectedBug::NeedsPrimary) if self.acting_leader().is_none() => return Ok(()),
            Some(InjectedBug::NoReplayCheck) => self.sites[to].clear_replay_windows(),
            _ => {}
        }
        match self.sites[to].receive(self.now, from, class, bytes) {
            Ok(number) => {
                // GDOI members have no replay protection.
                if corrupted || !self.scenario.uses_gdoi(to) {
                    self.checker.check_accepted(
                        (to, self.sites[to].incarnation),
                        number,
                        corrupted,
                    )?;
                }
                self.coverage.record("packets opened");
                self.expected_packets.remove(&number);
                self.hash_event("opened", &number.to_be_bytes());
            }
            Err(DropReason::Replayed) => self.coverage.record("replayed packets rejected"),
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
            site.member.handle_unknown_spi(now, spi, source, destination, &mut self.entropy);
        }
        Ok(())
    }

    pub(super) fn check_overdue_packets(&self) -> Result<(), CheckFailure> {
        match self.expected_packets.first_key_value() {
            Some((_, (from, to, deadline))) if *deadline < self.now => {
                let rule = if self.expect_no_loss {
                    Invariant::NothingLost
                } else {
                    Invariant::DeliveryDuringFaults
                };
                Err((rule, format!("a packet from site {from} did not arrive at site {to}")))
            }
            _ => Ok(()),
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
            let is_checked = |site: usize| {
                !self.checker.is_evicted(site) && (self.expect_no_loss || self.sites[site].healthy)
            };
            let mut must_arrive = is_checked(from) && is_checked(to);
            let port = if self.packets.is_multiple_of(DENIED_ONE_IN) {
                DENIED_PORT
            } else {
                PROTECTED_PORTS[self.rng.below(PROTECTED_PORTS.len())]
            };
            match self.sites[from].send(self.now, to, port, self.packets) {
                Transmission::Plaintext(packet) => {
                    must_arrive = false;
                    self.checker.check_plaintext(&packet)?;
                    self.hash_event("clear", &packet);
                    self.coverage.record("unencrypted packets matching a deny rule");
                }
                Transmission::Dropped => {
                    self.coverage.record("packets dropped without a key");
                    if must_arrive {
                        self.trace_event(|| format!("site {from} has no key for port {port}"));
                    }
                }
                Transmission::Sealed(packets) => {
                    self.coverage.record("packets sealed");
                    for (class, bytes) in packets {
                        self.checker.check_esp_packet(
                            from,
                            crate::policy::group_of_port(self.scenario, port),
                            &bytes,
                            self.now,
                        )?;
                        self.hash_event("sealed", &bytes);
                        let packet = Payload::Esp { class, bytes };
                        must_arrive &= self.send(Host::Site(from), Host::Site(to), packet);
                    }
                }
            }
            if must_arrive {
                self.coverage.record(match (self.expect_no_loss, self.acting_leader()) {
                    (true, _) => "packets that must arrive after recovery",
                    (false, Some(_)) => "packets that must arrive during faults, with a primary",
                    (false, None) => "packets that must arrive during faults, without a primary",
                });
                self.expected_packets
                    .insert(self.packets, (from, to, self.now + PACKET_DELIVERY_TIMEOUT));
            }
        }
        Ok(())
    }
}
