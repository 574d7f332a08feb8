//! The simulated network and its in-flight datagrams.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use gikev2::Transmit;

use super::Coverage;
use super::rng::Rng;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Host {
    /// A key server, by index.
    Server(usize),
    /// A site with one member, by index.
    Site(usize),
}

#[derive(Clone, Debug)]
pub(super) enum Payload {
    Ike(Transmit),
    /// An ESP packet between two sites.
    Esp {
        /// Traffic class of the outer header.
        class: u8,
        bytes: Vec<u8>,
    },
}

/// A datagram in transit between two hosts.
#[derive(Clone, Debug)]
pub(super) struct InFlightPacket {
    pub(super) from: Host,
    pub(super) to: Host,
    pub(super) payload: Payload,
    pub(super) corrupted: bool,
}

/// The network's loss, duplication and delay probabilities, in thousandths.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NetworkFaults {
    pub(super) loss_per_mille: u64,
    pub(super) duplicate_per_mille: u64,
    pub(super) delay_per_mille: u64,
    /// Probability that a corrupted copy of a datagram arrives too, as an attacker might send it.
    pub(super) forge_per_mille: u64,
    /// The maximum extra latency of a delayed datagram.
    pub(super) max_delay: Duration,
}

#[derive(Default)]
pub(super) struct Network {
    pub(super) faults: NetworkFaults,
    in_flight: BTreeMap<(Instant, u64), InFlightPacket>,
    serial: u64,
    /// The hosts on one side of a network partition. Empty if there is no partition.
    pub(super) partitioned: BTreeSet<Host>,
    /// The `(from, to)` host pairs whose traffic is dropped.
    pub(super) blocked_links: BTreeSet<(Host, Host)>,
}

impl Network {
    /// Returns whether `from` can reach `to`.
    pub(super) fn is_reachable(&self, from: Host, to: Host) -> bool {
        self.partitioned.contains(&from) == self.partitioned.contains(&to)
            && !self.blocked_links.contains(&(from, to))
    }

    /// Sends a datagram, and returns whether it will arrive once, intact and promptly.
    pub(super) fn send(
        &mut self,
        now: Instant,
        packet: InFlightPacket,
        rng: &mut Rng,
        coverage: &mut Coverage,
    ) -> bool {
        coverage.record("datagrams sent");
        if !self.is_reachable(packet.from, packet.to)
            || rng.chance_per_mille(self.faults.loss_per_mille)
        {
            coverage.record("datagrams lost");
            return false;
        }
        let mut copies = Vec::new();
        if rng.chance_per_mille(self.faults.duplicate_per_mille) {
            coverage.record("datagrams duplicated");
            copies.push(packet.clone());
        }
        if rng.chance_per_mille(self.faults.forge_per_mille) {
            coverage.record("datagrams forged");
            copies.push(corrupt(packet.clone(), rng));
        }
        let mut is_clean = copies.is_empty();
        for copy in copies.into_iter().chain([packet]) {
            let mut delay = rng.millis_between(1, 5);
            if rng.chance_per_mille(self.faults.delay_per_mille) {
                delay += rng.duration_between(Duration::ZERO, self.faults.max_delay);
                is_clean = false;
            }
            self.serial += 1;
            self.in_flight.insert((now + delay, self.serial), copy);
        }
        is_clean
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.in_flight.keys().next().map(|(due, _)| *due)
    }

    /// Returns the next datagram that has arrived by `now`.
    pub(super) fn pop_arrived(&mut self, now: Instant) -> Option<InFlightPacket> {
        Some(self.in_flight.first_entry().filter(|it| it.key().0 <= now)?.remove())
    }
}

/// Flips a bit, truncates the datagram, or pads it beyond the MTU.
fn corrupt(mut packet: InFlightPacket, rng: &mut Rng) -> InFlightPacket {
    let (Payload::Ike(Transmit { payload: bytes, .. }) | Payload::Esp { bytes, .. }) =
        &mut packet.payload;
    let offset = rng.below(bytes.len());
    match rng.below(4) {
        0 => bytes.truncate(offset),
        1 => bytes.resize(9_000, 0),
        _ => bytes[offset] ^= 1 << rng.below(8),
    }
    InFlightPacket { corrupted: true, ..packet }
}
