//! A 24-hour scenario with production-scale key lifetimes and typical failures. The group encrypts
//! all traffic except an explicit deny.

use std::time::Duration;

use super::World;
use crate::audit::{CheckFailure, Violation};
use crate::faults::FaultSchedule;
use crate::injected_bug::InjectedBug;
use crate::policy::encrypt_all_policy;
use crate::{HOUR, Report};

/// The simulated duration of the scenario.
const DAY: Duration = HOUR.saturating_mul(24);
/// The number of key servers in the scenario.
const KEY_SERVER_COUNT: usize = 3;
/// The interval between a member's application packets.
const TRAFFIC_INTERVAL: Duration = Duration::from_secs(3);
/// The members' clock rates in microseconds per second. Real clocks rarely differ by more.
const CLOCK_RATES: [u64; 4] = [1_000_000, 1_000_060, 999_950, 1_000_100];

impl World {
    /// Runs the 24-hour scenario for `seed`.
    pub(crate) fn run_day(seed: u64, bug: Option<InjectedBug>) -> Result<Report, Violation> {
        let mut world = Self::without_faults(seed, bug, KEY_SERVER_COUNT, CLOCK_RATES.len());
        world.schedule = FaultSchedule::for_day(world.start, KEY_SERVER_COUNT);
        world.traffic_interval = TRAFFIC_INTERVAL;
        for (site, rate) in world.sites.iter_mut().zip(CLOCK_RATES) {
            site.clock.rate = rate;
        }
        world.run_scenario(Self::day_scenario)
    }

    fn day_scenario(&mut self) -> Result<(), CheckFailure> {
        let policy = encrypt_all_policy(&mut self.rng);
        self.set_up(policy)?;
        self.run_until(self.start + DAY)?;
        self.check_steady_state()
    }
}
