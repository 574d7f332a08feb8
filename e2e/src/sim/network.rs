//! The simulated network and its in-flight datagrams.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use gikev2::Transmit;

use super::Seen;
use super::rng::Chance;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Host {
    /// A key server, by index.
    Server(usize),
    /// A site with one member, by index.
    Site(usize),
}

#[derive(Clone, Debug)]
pub(super) enum Load {
    Message(Transmit),
    /// An ESP packet between two sites.
    Packet {
        /// Traffic class of the outer header.
        class: u8,
        octets: Vec<u8>,
    },
}

/// A datagram in transit between two hosts.
#[derive(Clone, Debug)]
pub(super) struct Flight {
    pub(super) from: Host,
    pub(super) to: Host,
    pub(super) load: Load,
}

/// The network's loss, duplication and delay probabilities, in thousandths.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Weather {
    pub(super) lost: u64,
    pub(super) repeated: u64,
    pub(super) late: u64,
    /// The maximum extra latency of a delayed datagram.
    pub(super) delay: Duration,
}

#[derive(Default)]
pub(super) struct Network {
    pub(super) weather: Weather,
    flights: BTreeMap<(Instant, u64), Flight>,
    serial: u64,
    /// The hosts on one side of a network partition. Empty if there is no partition.
    pub(super) apart: BTreeSet<Host>,
    /// The `(from, to)` host pairs whose traffic is dropped.
    pub(super) cut: BTreeSet<(Host, Host)>,
}

impl Network {
    /// Returns whether `from` can reach `to`.
    pub(super) fn carries(&self, from: Host, to: Host) -> bool {
        self.apart.contains(&from) == self.apart.contains(&to) && !self.cut.contains(&(from, to))
    }

    pub(super) fn send(
        &mut self,
        now: Instant,
        flight: Flight,
        chance: &mut Chance,
        seen: &mut Seen,
    ) {
        seen.datagrams += 1;
        if !self.carries(flight.from, flight.to) || chance.per_mille(self.weather.lost) {
            seen.lost += 1;
            return;
        }
        let copies = if chance.per_mille(self.weather.repeated) {
            seen.repeated += 1;
            2
        } else {
            1
        };
        for _ in 0..copies {
            let mut delay = chance.millis(1, 5);
            if chance.per_mille(self.weather.late) {
                delay += chance.between(Duration::ZERO, self.weather.delay);
            }
            self.serial += 1;
            self.flights
                .insert((now + delay, self.serial), flight.clone());
        }
    }

    pub(super) fn due(&self) -> Option<Instant> {
        self.flights.keys().next().map(|(due, _)| *due)
    }

    /// Returns the next datagram that has arrived by `now`. Drops datagrams whose link is down when
    /// they arrive.
    pub(super) fn arrival(&mut self, now: Instant) -> Option<Flight> {
        while let Some(entry) = self.flights.first_entry().filter(|it| it.key().0 <= now) {
            let flight = entry.remove();
            if self.carries(flight.from, flight.to) {
                return Some(flight);
            }
        }
        None
    }
}
