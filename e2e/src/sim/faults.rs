//! Faults and their schedule.
//!
//! Each seed enables a random subset of the fault kinds (swarm testing). With all kinds enabled the
//! system makes no progress, and a few frequent kinds expose bugs that other faults would mask.

use std::time::{Duration, Instant};

use super::HOUR;
use super::network::Host;
use super::rng::Chance;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The network starts to drop, duplicate and delay datagrams.
    Weather,
    /// The network stops dropping, duplicating and delaying datagrams.
    Fair,
    /// A random subset of the hosts is partitioned from the rest.
    Partition,
    Together,
    /// All traffic from the first host to the second is dropped.
    Cut(Host, Host),
    Mend(Host, Host),
    /// A key server's process or host crashes.
    Crash(usize),
    Restart(usize),
    /// A key server restarts with an empty disk.
    LoseDisk(usize),
    /// The disks of all key servers are backed up.
    Backup,
    /// `count` key servers, starting at index `first`, restart from the last backup.
    Restore {
        first: usize,
        count: usize,
    },
    /// A key server process is frozen for the given duration without being notified.
    FreezeServer(usize, Duration),
    /// All key server hosts and their clocks are suspended for the given duration, like saved VMs.
    /// The flag selects whether their wall clocks are corrected afterwards.
    StandStill(Duration, bool),
    /// A key server's wall clock jumps ahead.
    Clock(usize, u64),
    /// A member restarts.
    RestartMember(usize),
    /// A member process is frozen for the given duration.
    FreezeMember(usize, Duration),
    /// An administrator requests a rekey.
    Rekey {
        /// Whether all keys are replaced.
        replace: bool,
    },
    /// An administrator evicts a member.
    Evict(usize),
}

/// The number of fault kinds that a seed can enable. The constants below are the indices of four of
/// these kinds.
const KINDS: usize = 12;
const CRASH: usize = 3;
const DISK: usize = 4;
const CLOCK: usize = 6;
const RESTORE: usize = 10;
/// The minimum and maximum time between faults, in milliseconds.
const PAUSE_MS: (u64, u64) = (500, 9_000);
/// The minimum and maximum duration of a fault, in milliseconds.
const LASTING_MS: (u64, u64) = (500, 20_000);

/// The faults that have yet to be injected.
#[derive(Default)]
pub(super) struct Schedule {
    coming: Vec<(Instant, Fault)>,
}

impl Schedule {
    /// Generates a random schedule of faults between `from` and `until`.
    pub(super) fn new(
        chance: &mut Chance,
        from: Instant,
        until: Instant,
        servers: usize,
        sites: usize,
    ) -> Self {
        let mut on: Vec<bool> = (0..KINDS).map(|_| chance.per_mille(550)).collect();
        // Never combine clock jumps with key server restarts. A jump is harmless while key servers
        // run. But after a total outage they derive the downtime from their wall clocks, so a clock
        // error shifts key expiry by the same amount. This is a documented limitation.
        if on[CLOCK] {
            if chance.per_mille(500) {
                on[CRASH] = false;
                on[DISK] = false;
                on[RESTORE] = false;
            } else {
                on[CLOCK] = false;
            }
        }
        let mut coming = vec![(from, Fault::Backup)];
        let mut at = from;
        loop {
            at += chance.millis(PAUSE_MS.0, PAUSE_MS.1);
            if at >= until {
                break;
            }
            let kind = chance.below(KINDS);
            if on.get(kind) == Some(&true) {
                let over = (at + chance.millis(LASTING_MS.0, LASTING_MS.1)).min(until);
                add(&mut coming, chance, kind, (at, over), servers, sites);
            }
        }
        coming.sort_by_key(|(at, _)| *at);
        coming.reverse();
        Self { coming }
    }

    /// Returns the fixed schedule for the 24-hour simulation.
    ///
    /// The key servers' wall clocks drift apart. Each key server, including the primary, is down
    /// for an hour. The network is degraded for an hour. Two members restart, one of them while it
    /// cannot reach any key server.
    pub(super) fn day(start: Instant, servers: usize) -> Self {
        let at = |hour: u32, minute: u64| start + HOUR * hour + Duration::from_secs(60 * minute);
        let mut coming = Vec::new();
        for hour in 1..24 {
            let ahead = u64::from(hour) * 250;
            coming.push((at(hour, 5), Fault::Clock(0, ahead)));
        }
        for (server, hour) in (0..servers).zip([5, 10, 15]) {
            coming.push((at(hour, 0), Fault::Crash(server)));
            coming.push((at(hour + 1, 0), Fault::Restart(server)));
            let (site, server) = (Host::Site(1), Host::Server(server));
            coming.push((at(2, 0), Fault::Cut(site, server)));
            coming.push((at(2, 20), Fault::Mend(site, server)));
        }
        coming.push((at(2, 10), Fault::RestartMember(1)));
        coming.push((at(8, 30), Fault::RestartMember(0)));
        coming.push((at(12, 0), Fault::Weather));
        coming.push((at(13, 0), Fault::Fair));
        coming.push((at(18, 0), Fault::Rekey { replace: true }));
        coming.sort_by_key(|(at, _)| std::cmp::Reverse(*at));
        Self { coming }
    }

    pub(super) fn due(&self) -> Option<Instant> {
        self.coming.last().map(|(at, _)| *at)
    }

    /// Removes and returns the next fault that is due at `now`.
    pub(super) fn next(&mut self, now: Instant) -> Option<Fault> {
        self.coming
            .pop_if(|(at, _)| *at <= now)
            .map(|(_, fault)| fault)
    }
}

fn add(
    coming: &mut Vec<(Instant, Fault)>,
    chance: &mut Chance,
    kind: usize,
    (at, over): (Instant, Instant),
    servers: usize,
    sites: usize,
) {
    let server = chance.below(servers);
    let site = chance.below(sites);
    let mut lasting = |begin, end| coming.extend([(at, begin), (over, end)]);
    match kind {
        0 => lasting(Fault::Weather, Fault::Fair),
        1 => lasting(Fault::Partition, Fault::Together),
        2 => {
            let any = |chance: &mut Chance| {
                if chance.per_mille(500) {
                    Host::Server(chance.below(servers))
                } else {
                    Host::Site(chance.below(sites))
                }
            };
            let (one, other) = (any(chance), any(chance));
            if one != other {
                lasting(Fault::Cut(one, other), Fault::Mend(one, other));
            }
        }
        CRASH => lasting(Fault::Crash(server), Fault::Restart(server)),
        DISK => coming.push((at, Fault::LoseDisk(server))),
        5 => coming.push((at, Fault::FreezeServer(server, over - at))),
        CLOCK => coming.push((at, Fault::Clock(server, chance.next() % 7_200_000))),
        7 => coming.push((at, Fault::RestartMember(site))),
        8 => coming.push((at, Fault::FreezeMember(site, over - at))),
        9 => coming.push((at, Fault::StandStill(over - at, chance.per_mille(500)))),
        RESTORE => {
            if chance.per_mille(400) {
                coming.push((at, Fault::Backup));
            }
            let (first, count) = (server, [1, 2, servers][chance.below(3)].min(servers));
            if count < servers && chance.per_mille(400) {
                // Freeze the next key server, so that it cannot send the restored key servers their
                // missing entries.
                let next = (first + count) % servers;
                let frozen = chance.millis(LASTING_MS.0, LASTING_MS.1);
                coming.push((over, Fault::FreezeServer(next, frozen)));
                coming.push((at + (over - at) / 2, Fault::Evict(site)));
            }
            coming.push((over, Fault::Restore { first, count }));
        }
        _ if chance.per_mille(150) => coming.push((at, Fault::Evict(site))),
        _ => {
            let replace = chance.per_mille(300);
            coming.push((at, Fault::Rekey { replace }));
        }
    }
}
