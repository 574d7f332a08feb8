//! A simulated clock that drifts, and stops while its host is suspended.

use std::time::{Duration, Instant};

/// The wall-clock time at which the simulation starts: 2026-07-01 00:00 UTC.
pub(super) const START_UNIX_MS: u64 = 1_782_864_000_000;

/// The rate of a clock without drift, in microseconds per second.
const NOMINAL_RATE: u64 = 1_000_000;

/// A host's drifting clock, which is exact at the start of the simulation.
#[derive(Clone, Debug)]
pub(super) struct Clock {
    start: Instant,
    /// The clock's rate in microseconds per simulated second. Must not be 0.
    pub(super) rate: u64,
    /// The start and duration of each suspension.
    suspensions: Vec<(Instant, Duration)>,
}

impl Clock {
    /// Creates a clock without drift.
    pub(super) fn new(start: Instant) -> Self {
        Self { start, rate: NOMINAL_RATE, suspensions: Vec::new() }
    }

    /// Returns this clock's reading at simulation time `now`.
    pub(super) fn local_time(&self, now: Instant) -> Instant {
        self.start + scale(now - self.start - self.suspended_time(now), self.rate, NOMINAL_RATE)
    }

    /// Returns the earliest simulation time at which this clock reads `time`, assuming no
    /// suspension after `now`.
    pub(super) fn simulation_time(&self, now: Instant, time: Instant) -> Instant {
        self.start + scale(time - self.start, NOMINAL_RATE, self.rate) + self.suspended_time(now)
    }

    pub(super) fn suspend(&mut self, now: Instant, duration: Duration) {
        self.suspensions.push((now, duration));
    }

    /// Ends the current suspension early.
    pub(super) fn resume(&mut self, now: Instant) {
        if let Some((from, duration)) = self.suspensions.last_mut() {
            *duration = (now - *from).min(*duration);
        }
    }

    fn suspended_time(&self, now: Instant) -> Duration {
        self.suspensions.iter().map(|(from, duration)| (now - *from).min(*duration)).sum()
    }
}

/// Returns `span * numerator / denominator`, rounded up to whole nanoseconds.
fn scale(span: Duration, numerator: u64, denominator: u64) -> Duration {
    let nanoseconds = (span.as_nanos() * u128::from(numerator)).div_ceil(u128::from(denominator));
    Duration::from_nanos(u64::try_from(nanoseconds).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_drifts_according_to_its_rate() {
        let start = Instant::now();
        let day = start + Duration::from_secs(86_400);
        let mut clock = Clock::new(start);
        assert_eq!(clock.local_time(day), day);
        clock.rate = NOMINAL_RATE + 100;
        assert_eq!(clock.local_time(day), day + Duration::from_millis(8_640));
        clock.rate = NOMINAL_RATE - 100;
        assert_eq!(clock.local_time(day), day - Duration::from_millis(8_640));
        // Rounding must not make a timer fire before its local deadline.
        assert!(clock.local_time(clock.simulation_time(start, day)) >= day);
    }
}
