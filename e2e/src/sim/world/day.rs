//! A day of a group that encrypts everything but what an explicit deny names, with keys that live as long as usual and
//! the accidents of a day.

use std::time::Duration;

use super::World;
use crate::sim::audit::{Broken, Violation};
use crate::sim::faults::Schedule;
use crate::sim::plant::Plant;
use crate::sim::policy::everything;
use crate::sim::{HOUR, Report};

/// How long it takes.
const DAY: Duration = HOUR.saturating_mul(24);
/// Key servers.
const SERVERS: usize = 3;
/// Time between two packets of a member.
const PAUSE: Duration = Duration::from_secs(3);
/// How fast the clocks of the members run, in microseconds a second. The clocks of two machines are seldom further
/// apart.
const CLOCKS: [u64; 4] = [1_000_000, 1_000_060, 999_950, 1_000_100];

impl World {
    /// A world that sees one day.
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
