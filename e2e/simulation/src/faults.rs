//! Faults and their schedule.
//!
//! Each seed enables a random subset of the fault kinds (swarm testing). With all kinds enabled the
//! system makes no progress, and a few frequent kinds expose bugs that other faults would mask.

use std::time::{Duration, Instant};

use super::HOUR;
use super::network::Host;
use super::rng::Rng;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The network starts to drop, duplicate and delay datagrams.
    DegradeNetwork,
    /// The network stops dropping, duplicating and delaying datagrams.
    RepairNetwork,
    /// A random subset of the hosts is partitioned from the rest.
    Partition,
    HealPartition,
    /// All traffic from the first host to the second is dropped.
    BlockLink(Host, Host),
    UnblockLink(Host, Host),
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
    Suspend(Duration, bool),
    /// A key server's wall clock is set to this offset from the true time, in milliseconds.
    ClockJump(usize, i64),
    /// An administrator removes a key server from the Raft cluster. It joins again when it restarts.
    RemoveServer(usize),
    /// A member's host and its clock are suspended. With a zero duration, only its wall clock jumps.
    SuspendMember(usize, Duration),
    /// A member nearly reaches the volume limit of its keys.
    UseVolume(usize),
    ChangePolicy,
    RotateSigningKey,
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

/// The number of fault kinds that a seed can enable.
const FAULT_KIND_COUNT: usize = 17;
/// The minimum and maximum time between faults, in milliseconds.
const FAULT_INTERVAL_MS: (u64, u64) = (500, 7_000);
/// The minimum and maximum duration of a fault, in milliseconds.
const FAULT_DURATION_MS: (u64, u64) = (500, 20_000);

/// The faults that have yet to be injected.
#[derive(Default)]
pub(super) struct FaultSchedule {
    pending: Vec<(Instant, Fault)>,
}

impl FaultSchedule {
    /// Generates a random schedule of faults between `from` and `until`.
    pub(super) fn new(
        rng: &mut Rng,
        from: Instant,
        until: Instant,
        servers: usize,
        sites: usize,
    ) -> Self {
        let enabled: Vec<bool> = (0..FAULT_KIND_COUNT).map(|_| rng.chance_per_mille(550)).collect();
        let mut pending = vec![(from, Fault::Backup)];
        let mut at = from;
        loop {
            at += rng.millis_between(FAULT_INTERVAL_MS.0, FAULT_INTERVAL_MS.1);
            if at >= until {
                break;
            }
            let kind = rng.below(FAULT_KIND_COUNT);
            if enabled.get(kind) == Some(&true) {
                let ends_at =
                    (at + rng.millis_between(FAULT_DURATION_MS.0, FAULT_DURATION_MS.1)).min(until);
                schedule_fault(&mut pending, rng, kind, (at, ends_at), servers, sites);
            }
        }
        pending.sort_by_key(|(at, _)| *at);
        pending.reverse();
        Self { pending }
    }

    /// Returns the fixed schedule for the 24-hour simulation.
    ///
    /// The key servers' wall clocks drift apart. Each key server, including the primary, is down
    /// for an hour. The network is degraded for an hour. Two members restart, one of them while it
    /// cannot reach any key server.
    pub(super) fn for_day(start: Instant, servers: usize) -> Self {
        let at = |hour: u32, minute: u64| start + HOUR * hour + Duration::from_secs(60 * minute);
        let mut pending = Vec::new();
        for hour in 1..24 {
            let ahead = i64::from(hour) * 250;
            pending.push((at(hour, 5), Fault::ClockJump(0, ahead)));
        }
        for (server, hour) in (0..servers).zip([5, 10, 15]) {
            pending.push((at(hour, 0), Fault::Crash(server)));
            pending.push((at(hour + 1, 0), Fault::Restart(server)));
            let site = Host::Site(1);
            let server = Host::Server(server);
            pending.push((at(2, 0), Fault::BlockLink(site, server)));
            pending.push((at(2, 20), Fault::UnblockLink(site, server)));
        }
        pending.push((at(2, 10), Fault::RestartMember(1)));
        pending.push((at(8, 30), Fault::RestartMember(0)));
        pending.push((at(12, 0), Fault::DegradeNetwork));
        pending.push((at(13, 0), Fault::RepairNetwork));
        pending.push((at(18, 0), Fault::Rekey { replace: true }));
        pending.sort_by_key(|(at, _)| std::cmp::Reverse(*at));
        Self { pending }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.pending.last().map(|(at, _)| *at)
    }

    /// Removes and returns the next fault that is due at `now`.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<Fault> {
        self.pending.pop_if(|(at, _)| *at <= now).map(|(_, fault)| fault)
    }
}

fn schedule_fault(
    pending: &mut Vec<(Instant, Fault)>,
    rng: &mut Rng,
    kind: usize,
    (at, ends_at): (Instant, Instant),
    servers: usize,
    sites: usize,
) {
    let server = rng.below(servers);
    let site = rng.below(sites);
    let mut add_with_recovery = |begin, end| pending.extend([(at, begin), (ends_at, end)]);
    match kind {
        0 => add_with_recovery(Fault::DegradeNetwork, Fault::RepairNetwork),
        1 => add_with_recovery(Fault::Partition, Fault::HealPartition),
        2 => {
            let any = |rng: &mut Rng| {
                if rng.chance_per_mille(500) {
                    Host::Server(rng.below(servers))
                } else {
                    Host::Site(rng.below(sites))
                }
            };
            let source = any(rng);
            let target = any(rng);
            if source != target {
                add_with_recovery(
                    Fault::BlockLink(source, target),
                    Fault::UnblockLink(source, target),
                );
            }
        }
        3 => add_with_recovery(Fault::Crash(server), Fault::Restart(server)),
        4 => {
            let count = [1, 1, 1, 2, servers][rng.below(5)];
            let mut lost_at = at;
            if count > 1 && rng.chance_per_mille(400) {
                // The survivor, if any, misses an eviction, and the evicted member tries again.
                lost_at = ends_at;
                pending.extend([
                    (at, Fault::FreezeServer((server + count) % servers, ends_at - at)),
                    (at + (ends_at - at) / 2, Fault::Evict(site)),
                    (ends_at, Fault::RestartMember(site)),
                ]);
            }
            pending.extend(
                (server..server + count).map(|it| (lost_at, Fault::LoseDisk(it % servers))),
            );
        }
        5 => pending.push((at, Fault::FreezeServer(server, ends_at - at))),
        6 => {
            let limit = [20_000, 7_200_000][rng.below(2)];
            pending.push((at, Fault::ClockJump(server, rng.next_u64().cast_signed() % limit)));
        }
        7 => pending.push((at, Fault::RestartMember(site))),
        8 => pending.push((at, Fault::FreezeMember(site, ends_at - at))),
        9 => pending.push((at, Fault::Suspend(ends_at - at, rng.chance_per_mille(500)))),
        10 => {
            if rng.chance_per_mille(400) {
                pending.push((at, Fault::Backup));
            }
            let first = server;
            let count = [1, 2, servers][rng.below(3)].min(servers);
            if count < servers && rng.chance_per_mille(400) {
                // Freeze the next key server, so that it cannot send the restored key servers their
                // missing entries.
                let next = (first + count) % servers;
                let frozen = rng.millis_between(FAULT_DURATION_MS.0, FAULT_DURATION_MS.1);
                pending.push((ends_at, Fault::FreezeServer(next, frozen)));
                pending.push((at + (ends_at - at) / 2, Fault::Evict(site)));
            }
            pending.push((ends_at, Fault::Restore { first, count }));
        }
        11 => add_with_recovery(Fault::RemoveServer(server), Fault::Restart(server)),
        12 => pending.push((
            at,
            Fault::SuspendMember(site, (ends_at - at) * u32::from(rng.chance_per_mille(700))),
        )),
        13 => pending.push((at, Fault::UseVolume(site))),
        14 => pending.push((at, Fault::ChangePolicy)),
        15 => pending.push((at, Fault::RotateSigningKey)),
        _ if rng.chance_per_mille(150) => pending.push((at, Fault::Evict(site))),
        _ => {
            let replace = rng.chance_per_mille(300);
            pending.push((at, Fault::Rekey { replace }));
        }
    }
}
