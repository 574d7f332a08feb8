//! A simulated clock with drift.

use std::time::{Duration, Instant};

/// The rate of a clock without drift, in microseconds per second.
const RIGHT: u64 = 1_000_000;

/// A host's drifting clock, which is exact at the start of the simulation.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    start: Instant,
    /// The clock's rate in microseconds per simulated second. Must not be 0.
    pub(super) rate: u64,
}

impl Clock {
    /// Creates a clock without drift.
    pub(super) fn new(start: Instant) -> Self {
        Self { start, rate: RIGHT }
    }

    /// Returns this clock's reading at simulation time `now`.
    pub(super) fn shows(&self, now: Instant) -> Instant {
        self.start + scale(now - self.start, self.rate, RIGHT)
    }

    /// Returns the earliest simulation time at which this clock reads `time`.
    pub(super) fn when(&self, time: Instant) -> Instant {
        self.start + scale(time - self.start, RIGHT, self.rate)
    }
}

/// Returns `span * numerator / denominator`, rounded up to whole nanoseconds.
fn scale(span: Duration, by: u64, through: u64) -> Duration {
    let nanoseconds = (span.as_nanos() * u128::from(by)).div_ceil(u128::from(through));
    Duration::from_nanos(u64::try_from(nanoseconds).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fast_clock_is_ahead_and_a_slow_one_behind_by_what_they_drift() {
        let start = Instant::now();
        let day = start + Duration::from_secs(86_400);
        let mut clock = Clock::new(start);
        assert_eq!(clock.shows(day), day);
        clock.rate = RIGHT + 100;
        assert_eq!(clock.shows(day), day + Duration::from_millis(8_640));
        clock.rate = RIGHT - 100;
        assert_eq!(clock.shows(day), day - Duration::from_millis(8_640));
        // Rounding must not make a timer fire before its local deadline.
        assert!(clock.shows(clock.when(day)) >= day);
    }
}
