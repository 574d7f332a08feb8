//! Deterministic simulation of key servers and members, driven by a seed.
//!
//! The sans-I/O production code runs unmodified: `keyserver_core` with its replicated state,
//! `gm_core` with the member state machine and packet path, `gikev2` on both sides, and real
//! ciphers.
//!
//! The environment is simulated. The network drops, delays, duplicates and reorders datagrams, and
//! can be partitioned. The consensus layer orders commands, loses responses and changes leaders.
//! Disks keep only acknowledged writes. Wall clocks jump. Processes crash, freeze and restart.
//! Virtual time advances directly to the next event.
//!
//! A run has two phases. While faults are injected, only safety is checked ([`Invariant`]). Then
//! all faults are removed, and the members must converge on one set of keys and lose no packets.
//!
//! The same seed produces the same events, as the trace hash confirms. [`InjectedBug`] adds a
//! deliberate bug to verify that the invariants detect it.

mod audit;
mod clock;
mod consensus;
mod faults;
mod injected_bug;
mod network;
mod policy;
mod rng;
pub mod roster;
mod server;
mod site;
mod world;

use std::time::Duration;

pub use self::rng::Rng;
pub use audit::{Invariant, Violation};
pub use injected_bug::InjectedBug;

const HOUR: Duration = Duration::from_secs(3_600);

/// The result of a simulation run that violated no invariant.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// A SHA-256 hash chain over all events of the run, in order.
    pub trace: [u8; 32],
    pub simulated: Duration,
    /// Counts of the scenarios that the run exercised.
    pub coverage: Coverage,
}

/// Counters for the scenarios that the simulation should exercise. A counter that stays at zero
/// across all runs reveals a coverage gap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    /// Datagrams sent on the simulated network.
    pub datagrams: u64,
    /// Datagrams dropped by the simulated network.
    pub lost: u64,
    /// Datagrams duplicated by the simulated network.
    pub duplicated: u64,
    pub committed: u64,
    /// Commands that were committed although their proposer saw a failure.
    pub unacknowledged_commits: u64,
    /// Commands that were appended to the log twice.
    pub proposed_twice: u64,
    /// Leader elections.
    pub elections: u64,
    /// Rekeys retransmitted by a key server other than the original sender.
    pub resent_by_other_server: u64,
    /// Key servers restarted from their persisted state.
    pub restarts: u64,
    /// Key servers that lost their disk.
    pub disks_lost: u64,
    /// Restores from an old backup, counted separately for one, two and all key servers.
    pub one_restored: u64,
    pub two_restored: u64,
    pub all_restored: u64,
    /// Key servers that discarded their log because it had diverged from the log of restored key
    /// servers.
    pub diverged: u64,
    /// Key resets, in which a primary replaced all keys because its state may have been stale.
    pub resets: u64,
    /// Evictions that a key server reapplied after a restore had removed them from the log.
    pub evictions_repeated: u64,
    /// Simultaneous suspensions of all key servers.
    pub suspensions: u64,
    pub member_restarts: u64,
    /// Rekeys accepted by members.
    pub rekeys_accepted: u64,
    pub registrations: u64,
    /// Registration attempts that failed because of a partition or a key server failure, so that
    /// the member tried another key server.
    pub failed_registrations: u64,
    /// Registrations served by a key server without a quorum.
    pub without_quorum: u64,
    pub evictions: u64,
    /// Packets sent unencrypted because they matched an explicit deny rule.
    pub plaintext: u64,
    pub sealed: u64,
    /// Packets successfully decrypted by their receiver.
    pub opened: u64,
    /// Packets that a member dropped because it had no keys.
    pub dropped_without_key: u64,
    /// Packets rejected by the anti-replay check.
    pub replays_rejected: u64,
}

impl Coverage {
    /// Returns each counter with its label, for printing and for finding coverage gaps.
    pub fn counts(mut self) -> [(&'static str, u64); 28] {
        self.counters_mut().map(|(name, count)| (name, *count))
    }

    /// Adds the counts of another run.
    pub fn merge(&mut self, other: &Self) {
        for ((_, sum), (_, count)) in self.counters_mut().into_iter().zip(other.counts()) {
            *sum += count;
        }
    }

    fn counters_mut(&mut self) -> [(&'static str, &mut u64); 28] {
        [
            ("datagrams sent", &mut self.datagrams),
            ("datagrams lost", &mut self.lost),
            ("datagrams duplicated", &mut self.duplicated),
            ("commands committed", &mut self.committed),
            (
                "commits reported as failed",
                &mut self.unacknowledged_commits,
            ),
            ("commands committed twice", &mut self.proposed_twice),
            ("elections", &mut self.elections),
            (
                "rekeys resent by another key server",
                &mut self.resent_by_other_server,
            ),
            ("key servers restarted", &mut self.restarts),
            ("disks lost", &mut self.disks_lost),
            ("one key server restored", &mut self.one_restored),
            ("two key servers restored", &mut self.two_restored),
            ("all key servers restored", &mut self.all_restored),
            ("logs discarded", &mut self.diverged),
            ("keys reset", &mut self.resets),
            ("lost evictions repeated", &mut self.evictions_repeated),
            ("all key servers suspended", &mut self.suspensions),
            ("members restarted", &mut self.member_restarts),
            ("rekeys accepted", &mut self.rekeys_accepted),
            ("registrations", &mut self.registrations),
            ("registrations failed", &mut self.failed_registrations),
            ("registrations without a quorum", &mut self.without_quorum),
            ("evictions", &mut self.evictions),
            (
                "unencrypted packets matching a deny rule",
                &mut self.plaintext,
            ),
            ("packets sealed", &mut self.sealed),
            ("packets opened", &mut self.opened),
            (
                "packets dropped without a key",
                &mut self.dropped_without_key,
            ),
            ("replayed packets rejected", &mut self.replays_rejected),
        ]
    }
}

/// Runs the simulation for `seed`, optionally with an injected bug. Fails with the first invariant
/// violation.
pub fn run(seed: u64, bug: Option<InjectedBug>) -> Result<Report, Violation> {
    world::World::new(seed, bug).run()
}

/// Simulates 24 hours of a group that encrypts all traffic except an explicit deny, optionally with
/// an injected bug. Every outgoing datagram is checked.
pub fn run_day(seed: u64, bug: Option<InjectedBug>) -> Result<Report, Violation> {
    world::World::run_day(seed, bug)
}

/// The quorum loss scenario for [`run_outage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// The last two of five key servers and the last two of five members are partitioned from the
    /// rest.
    TwoOfFive,
    /// The primary of two key servers crashes.
    OneOfTwo,
}

/// The result of an outage simulation that violated no invariant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutageReport {
    /// The number of rekeys committed during the outage.
    pub rekeys: u64,
    /// The number of registrations served without a quorum.
    pub registered: u64,
    /// The time from the end of the outage until the group converged.
    pub recovery_time: Duration,
}

/// Simulates a single outage that lasts three TEK lifetimes, during which some members restart.
///
/// Key servers without a quorum must report that role and leave their state unchanged. There must
/// be at most one primary.
pub fn run_outage(seed: u64, outage: Outage) -> Result<OutageReport, Violation> {
    world::World::run_outage(seed, outage)
}

/// The disruption that [`run_event`] simulates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disruption {
    /// All key server hosts and their clocks are suspended for `duration`. Afterwards, a member
    /// restarts.
    Suspend {
        duration: Duration,
        /// Whether the wall clocks are corrected after resuming.
        corrected: bool,
    },
    /// An administrator changes the Sender-ID length, which forces all members to re-register.
    NewEpoch,
    /// All key servers start from a backup that lacks the last registration of a member.
    Restore,
}

/// Simulates a single disruption in a group with one-hour keys, and returns the time until the
/// group converged. Except for a suspension, no packet may be lost in the meantime.
pub fn run_event(seed: u64, event: Disruption) -> Result<Duration, Violation> {
    world::World::run_event(seed, event)
}

/// Like [`run`], but passes each event and its time to `listener`, to help debug a violation.
pub fn run_traced(
    seed: u64,
    bug: Option<InjectedBug>,
    listener: impl FnMut(Duration, &str) + 'static,
) -> Result<Report, Violation> {
    let mut world = world::World::new(seed, bug);
    world.listener = Some(Box::new(listener));
    world.run()
}
