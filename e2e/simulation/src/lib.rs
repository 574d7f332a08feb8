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
//! A run has two phases. While faults are injected, members that are not affected by one must lose
//! no packets. Then all faults are removed, and all members must converge on one set of keys. See
//! [`Invariant`] for the other checks.
//!
//! The same seed produces the same events, as the trace hash confirms. [`InjectedBug`] adds a
//! deliberate bug to verify that the invariants detect it.

mod audit;
mod batch;
mod clock;
mod consensus;
mod coverage;
mod credentials;
mod faults;
mod injected_bug;
mod nat;
mod network;
mod policy;
mod rng;
mod scenario;
mod server;
mod site;
mod world;

use std::time::Duration;

pub use self::rng::Rng;
pub use audit::{Invariant, Violation};
pub use batch::{Summary, run_seeds};
pub use coverage::Coverage;
pub use credentials::WildcardPsk;
pub use injected_bug::InjectedBug;
pub use world::running_group::RunningGroup;

const HOUR: Duration = Duration::from_secs(3_600);

/// The result of a simulation run that violated no invariant.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// A SHA-256 hash chain over all events of the run, in order.
    pub trace: [u8; 32],
    pub simulated: Duration,
    /// The time from the end of the last fault until the group converged.
    pub recovery_time: Duration,
    /// Counts of the scenarios that the run exercised.
    pub coverage: Coverage,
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
    /// All key servers are down for one key lifetime.
    TotalOutage,
    /// A member is evicted. After `delay`, it and another member register again.
    RegistrationAfterEviction { delay: Duration },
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
