//! Deterministic simulation: whole worlds of key servers and members, from one seed.
//!
//! The deciding parts of the product run as they are: `keyserver_core` with its replicated state, `gm_core` with the
//! member's state machine and its packet path, `gikev2` at both ends, real ciphers. What surrounds them is simulated:
//! a network that loses, delays, repeats and reorders datagrams and falls apart; a consensus that orders commands,
//! forgets to say what became of them and changes its leader; disks that keep what was acknowledged and lose the rest;
//! wall clocks that jump; processes that stop, freeze and start again. Time is virtual and jumps from event to event.
//!
//! A run has two phases. While faults happen, only safety is asked for ([`Rule`]). Then everything heals, and the world
//! must come to one set of keys and lose no packet. The same seed gives the same run, event by event, which the hash of
//! its trace shows. [`Plant`] puts a defect into a world on purpose, to see that the rules find it.

mod audit;
mod chance;
mod clock;
mod consensus;
mod faults;
mod network;
mod plant;
mod policy;
pub mod roster;
mod server;
mod site;
mod world;

use std::time::Duration;

pub use audit::{Rule, Violation};
pub use plant::Plant;

const HOUR: Duration = Duration::from_secs(3_600);

/// What became of a world in which no rule was broken.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// SHA-256 over everything that happened, in its order.
    pub trace: [u8; 32],
    pub simulated: Duration,
    /// How often things happened that a set of runs must have seen.
    pub seen: Seen,
}

/// Counts of rare things: a set of runs without one of them has not tested it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// Datagrams that were carried.
    pub datagrams: u64,
    /// Datagrams that were lost.
    pub lost: u64,
    /// Datagrams that came twice.
    pub repeated: u64,
    pub committed: u64,
    /// Commands committed whose proposer was not told.
    pub unknown: u64,
    /// Commands that came to the log twice.
    pub proposed_twice: u64,
    /// Changes of the leader.
    pub elections: u64,
    /// Rekeys sent by another key server than the first that sent them.
    pub resent_by_another: u64,
    /// Key servers started again from their disk.
    pub restarts: u64,
    /// Key servers that lost their disk.
    pub disks_lost: u64,
    /// Restores of one key server, of two, and of all of them from an old backup.
    pub one_restored: u64,
    pub two_restored: u64,
    pub all_restored: u64,
    /// Key servers that discarded their log because restored ones had continued without it.
    pub diverged: u64,
    /// Times that a primary replaced all keys because its state may have been old.
    pub resets: u64,
    /// Evictions that a key server repeated after the others had lost them.
    pub evictions_repeated: u64,
    /// How often all key servers stood still together.
    pub standstills: u64,
    pub member_restarts: u64,
    /// Rekeys accepted by members.
    pub rekeys_accepted: u64,
    pub registrations: u64,
    /// Registrations in a partition or at a failed key server that went on to another.
    pub failed_registrations: u64,
    /// Registrations with a key server that reached no quorum.
    pub without_quorum: u64,
    pub evictions: u64,
    /// Packets that left unencrypted because an explicit deny names them.
    pub clear: u64,
    pub sealed: u64,
    /// Packets opened by their receiver.
    pub opened: u64,
    /// Packets that a member dropped because it had no keys.
    pub held_back: u64,
    /// Packets refused as repeated.
    pub replays_refused: u64,
}

impl Seen {
    /// Names and counts, for tables and to find what never happened.
    pub fn counts(mut self) -> [(&'static str, u64); 28] {
        self.table().map(|(name, count)| (name, *count))
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        for ((_, sum), (_, count)) in self.table().into_iter().zip(other.counts()) {
            *sum += count;
        }
    }

    fn table(&mut self) -> [(&'static str, &mut u64); 28] {
        [
            ("datagrams carried", &mut self.datagrams),
            ("datagrams lost", &mut self.lost),
            ("datagrams repeated", &mut self.repeated),
            ("commands committed", &mut self.committed),
            ("commands of unknown fate committed", &mut self.unknown),
            ("commands committed twice", &mut self.proposed_twice),
            ("elections", &mut self.elections),
            (
                "rekeys resent by another key server",
                &mut self.resent_by_another,
            ),
            ("key servers restarted", &mut self.restarts),
            ("disks lost", &mut self.disks_lost),
            ("one key server restored", &mut self.one_restored),
            ("two key servers restored", &mut self.two_restored),
            ("all key servers restored", &mut self.all_restored),
            ("logs discarded", &mut self.diverged),
            ("keys reset", &mut self.resets),
            ("lost evictions repeated", &mut self.evictions_repeated),
            ("all key servers stood still", &mut self.standstills),
            ("members restarted", &mut self.member_restarts),
            ("rekeys accepted", &mut self.rekeys_accepted),
            ("registrations", &mut self.registrations),
            ("registrations failed", &mut self.failed_registrations),
            ("registrations without a quorum", &mut self.without_quorum),
            ("evictions", &mut self.evictions),
            ("unencrypted packets by a deny", &mut self.clear),
            ("packets sealed", &mut self.sealed),
            ("packets opened", &mut self.opened),
            ("packets held back", &mut self.held_back),
            ("replayed packets refused", &mut self.replays_refused),
        ]
    }
}

/// Runs the world of a seed, with a defect when one is planted.
/// Errors: The first rule that was broken, with when and how.
pub fn run(seed: u64, plant: Option<Plant>) -> Result<Report, Violation> {
    world::World::new(seed, plant).run()
}

/// Runs a day of a group that encrypts everything but what an explicit deny names, with a defect when one is planted.
/// Every datagram that leaves a machine is judged.
pub fn run_day(seed: u64, plant: Option<Plant>) -> Result<Report, Violation> {
    world::World::day(seed, plant)
}

/// How key servers lose their quorum in [`run_outage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// Of five key servers, the last two are apart from the others, together with the last two of five members.
    TwoOfFive,
    /// Of two key servers, the primary dies.
    OneOfTwo,
}

/// What was seen of an outage in which no rule was broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Survived {
    /// Rekeys that were committed while it lasted.
    pub rekeys: u64,
    /// Members that registered without a quorum.
    pub registered: u64,
    /// From its end until everything was in order again.
    pub healed_after: Duration,
}

/// Runs a world in which nothing goes wrong but one outage, which lasts for three lives of a key. Members start again
/// meanwhile. Key servers without a quorum must say so and change nothing, and nobody else may lead beside the primary.
pub fn run_outage(seed: u64, outage: Outage) -> Result<Survived, Violation> {
    world::World::survive(seed, outage)
}

/// What happens in [`run_event`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The machines of all key servers stand still for so long, and their clocks with them. Then a member starts again.
    StandStill {
        time: Duration,
        /// Whether their wall clocks are set right afterwards.
        corrected: bool,
    },
    /// An administrator changes how many bits a Sender-ID has: everybody has to register again.
    NewEpoch,
    /// All key servers start from a backup that lacks the last registration of a member.
    Restore,
}

/// Runs a world whose keys live for an hour, in which nothing happens but `event`, and answers how long it took until
/// everything was in order. Without a fault no packet may be lost meanwhile.
pub fn run_event(seed: u64, event: Event) -> Result<Duration, Violation> {
    world::World::meet(seed, event)
}

/// As [`run`], and tells `listener` what happens, and when: for people who look for the cause of a violation.
pub fn run_told(
    seed: u64,
    plant: Option<Plant>,
    listener: impl FnMut(Duration, &str) + 'static,
) -> Result<Report, Violation> {
    let mut world = world::World::new(seed, plant);
    world.listener = Some(Box::new(listener));
    world.run()
}
