//! Delivers datagrams to their hosts and generates application traffic.

use gm_core::drop_reason::DropReason;

use super::{ON_ITS_WAY, World};
use crate::sim::audit::{Broken, Rule};
use crate::sim::injected_bug::Plant;
use crate::sim::network::{Flight, Host, Load};
use crate::sim::policy::{DENIED_PORT, PROTECTED_PORT};
use crate::sim::site::Fate;

/// One in this many packets matches the explicit deny rule and is sent unencrypted.
const DENIED_ONE_IN: u64 = 16;

impl World {
    pub(super) fn arrive(&mut self, flight: Flight) {
        match (flight.to, flight.load) {
            (Host::Server(number), Load::Message(datagram)) => {
                let server = &mut self.servers[number];
                if server.acts(self.now) {
                    server.look_at_clocks(self.now, &mut self.entropy);
                    let (now, unix_ms) = (server.shows(self.now), server.unix_ms(self.now));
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
            (Host::Site(number), Load::Message(datagram)) => {
                let site = &mut self.sites[number];
                if site.hears(self.now) {
                    site.member.handle_datagram(
                        site.clock.shows(self.now),
                        0,
                        datagram.remote,
                        datagram.local,
                        &datagram.payload,
                        &mut self.entropy,
                    );
                }
            }
            (Host::Site(to), Load::Packet { class, octets }) => {
                if let Host::Site(from) = flight.from {
                    self.packet_arrives(from, to, class, octets);
                }
            }
            (Host::Server(_), Load::Packet { .. }) => {}
        }
    }

    fn packet_arrives(&mut self, from: usize, to: usize, class: u8, octets: Vec<u8>) {
        let loses = self.plant == Some(Plant::LosingMember) && self.quiet && to == 0;
        if !self.sites[to].acts(self.now) || (loses && self.chance.per_mille(300)) {
            return;
        }
        match self.sites[to].receive(self.now, from, class, octets) {
            Ok(number) => {
                self.seen.opened += 1;
                self.awaited.remove(&number);
                self.note("opened", &number.to_be_bytes());
            }
            Err(DropReason::Replayed) => self.seen.replays_refused += 1,
            Err(reason) => {
                self.say(|| format!("site {to} dropped a packet from site {from}: {reason:?}"));
            }
        }
        if let Some((spi, source, destination)) = self.sites[to].unknown.take()
            && !self.sites[to].deaf
        {
            let site = &mut self.sites[to];
            let now = site.clock.shows(self.now);
            site.member
                .handle_unknown_spi(now, spi, source, destination, &mut self.entropy);
        }
    }

    /// Sends one packet from each running member to a random other member.
    pub(super) fn traffic(&mut self) -> Result<(), Broken> {
        for from in 0..self.sites.len() {
            let to = (from + 1 + self.chance.below(self.sites.len() - 1)) % self.sites.len();
            if !self.sites[from].acts(self.now) {
                continue;
            }
            self.packets += 1;
            let must_arrive =
                self.quiet && !self.evicted.contains(&from) && !self.evicted.contains(&to);
            let port = if self.packets.is_multiple_of(DENIED_ONE_IN) {
                DENIED_PORT
            } else {
                PROTECTED_PORT
            };
            match self.sites[from].send(self.now, to, port, self.packets) {
                Fate::Clear(packet) => {
                    self.audit.clear(&packet)?;
                    self.note("clear", &packet);
                    self.seen.clear += 1;
                }
                Fate::HeldBack if must_arrive => {
                    let how = format!("site {from} has no key for a packet to site {to}");
                    return Err((Rule::NothingLost, how));
                }
                Fate::HeldBack => self.seen.held_back += 1,
                Fate::Sealed(packets) => {
                    self.seen.sealed += 1;
                    if must_arrive {
                        self.awaited
                            .insert(self.packets, (to, self.now + ON_ITS_WAY));
                    }
                    for (class, octets) in packets {
                        self.audit.sealed(from, &octets, self.now)?;
                        self.note("sealed", &octets);
                        let packet = Load::Packet { class, octets };
                        self.send(Host::Site(from), Host::Site(to), packet);
                    }
                }
            }
        }
        Ok(())
    }
}
