//! A 24-hour scenario with production-scale key lifetimes and typical failures. The group encrypts
//! all traffic except an explicit deny.

use std::time::Duration;

use super::World;
use crate::sim::audit::{Broken, Violation};
use crate::sim::faults::Schedule;
use crate::sim::injected_bug::Plant;
use crate::sim::policy::everything;
use crate::sim::{HOUR, Report};

/// The simulated duration of the scenario.
const DAY: Duration = HOUR.saturating_mul(24);
/// The number of key servers in the scenario.
const SERVERS: usize = 3;
/// The interval between a member's application packets.
const PAUSE: Duration = Duration::from_secs(3);
/// The members' clock rates in microseconds per second. Real clocks rarely differ by more.
const CLOCKS: [u64; 4] = [1_000_000, 1_000_060, 999_950, 1_000_100];

impl World {
    /// Runs the 24-hour scenario for `seed`.
    pub(in crate::sim) fn day(seed: u64, plant: Option<Plant>) -> Result<Report, Violation> {
        let mut world = Self::calm(seed, plant, SERVERS, CLOCKS.len());
        world.schedule = Schedule::day(world.start, SERVERS);
        world.pause = PAUSE;
        for (site, rate) in world.sites.iter_mut().zip(CLOCKS) {
            site.clock.rate = rate;
        }
        world.play(Self::pass_day)
    }

    fn pass_day(&mut self) -> Result<(), Broken> {
        let policy = everything(&mut self.chance);
        self.set_up(policy)?;
        self.run_until(self.start + DAY)
    }
}
