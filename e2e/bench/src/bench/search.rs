//! Chooses the rates to try when searching for the highest lossless rate. Performs no I/O.

/// The maximum fraction of datagrams that a successful trial may lose.
const MAX_LOSS: f64 = 0.005;
/// The fraction of the target rate that the sender must exceed for a trial to succeed.
const MIN_SEND_RATIO: f64 = 0.9;
/// The ratio of upper to lower bound at which the search stops.
const CONVERGENCE_RATIO: f64 = 1.04;
/// The minimum rate of the first trial, in datagrams per second.
const MIN_INITIAL_RATE: f64 = 1000.0;

/// The send and receive rates of one trial, in datagrams per second.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Trial {
    pub sent: f64,
    pub received: f64,
}

impl Trial {
    /// Returns the fraction of datagrams lost, from 0 to 1.
    pub(super) fn loss(self) -> f64 {
        if self.sent <= 0.0 {
            return 1.0;
        }
        (1.0 - self.received / self.sent).max(0.0)
    }
}

/// A search for the highest lossless rate, seeded with the result of an unpaced flood.
#[derive(Debug, Clone)]
pub(super) struct RateSearch {
    lower_bound: f64,
    upper_bound: f64,
    next_rate: Option<f64>,
    trials_left: u32,
}

impl RateSearch {
    /// Starts a search of at most `trials` trials at the receive rate of `flood`.
    pub(super) fn from_flood(flood: Trial, trials: u32) -> Self {
        Self {
            lower_bound: 0.0,
            upper_bound: flood.sent,
            next_rate: (trials > 0).then(|| flood.received.max(MIN_INITIAL_RATE)),
            trials_left: trials,
        }
    }

    /// Returns the next rate to try, or `None` if the search is finished.
    pub(super) fn next_rate(&self) -> Option<f64> {
        self.next_rate
    }

    /// Records the result of a trial at the rate returned by [`RateSearch::next_rate`].
    pub(super) fn record(&mut self, trial: Trial) {
        let Some(rate) = self.next_rate else {
            return;
        };
        if trial.loss() <= MAX_LOSS && trial.sent > rate * MIN_SEND_RATIO {
            self.lower_bound = self.lower_bound.max(trial.sent);
        } else {
            self.upper_bound = self.upper_bound.min(rate);
        }
        self.trials_left = self.trials_left.saturating_sub(1);
        self.next_rate = if self.trials_left == 0
            || self.upper_bound <= self.lower_bound * CONVERGENCE_RATIO
        {
            None
        } else if self.lower_bound == 0.0 {
            Some(self.upper_bound * 0.6)
        } else {
            Some((self.lower_bound * 1.6).min(f64::midpoint(self.lower_bound, self.upper_bound)))
        };
    }

    /// Returns the highest lossless rate found, or zero if every trial failed.
    pub(super) fn best_rate(&self) -> f64 {
        self.lower_bound
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a search on a simulated path limited to `capacity`. Returns the rate found and the
    /// number of trials.
    fn simulate_search(capacity: f64, flood: Trial, trials: u32) -> (f64, u32) {
        let mut search = RateSearch::from_flood(flood, trials);
        let mut tried = 0;
        while let Some(rate) = search.next_rate() {
            tried += 1;
            search.record(Trial { sent: rate, received: rate.min(capacity) });
        }
        (search.best_rate(), tried)
    }

    #[test]
    fn the_rate_is_found_from_above_and_from_below() {
        for (capacity, carried) in
            [(100_000.0, 250_000.0), (100_000.0, 40_000.0), (9_000.0, 8_000.0)]
        {
            let flood = Trial { sent: 400_000.0, received: carried };
            let (found, tried) = simulate_search(capacity, flood, 12);
            assert!(found <= capacity * (1.0 + MAX_LOSS) + 1.0, "{found}");
            assert!(found > capacity * 0.9, "{found} of {capacity}");
            assert!(tried <= 12);
        }
    }

    #[test]
    fn trial_fails_if_sender_misses_target_rate() {
        let flood = Trial { sent: 100_000.0, received: 100_000.0 };
        let mut search = RateSearch::from_flood(flood, 3);
        let slow = Trial { sent: 50_000.0, received: 50_000.0 };
        search.record(slow);
        assert_eq!(search.best_rate(), 0.0);
        assert_eq!(search.next_rate(), Some(60_000.0));
    }

    #[test]
    fn limits_trials_and_reports_zero_for_dead_path() {
        let dead = Trial { sent: 300_000.0, received: 0.0 };
        assert_eq!(simulate_search(0.0, dead, 7), (0.0, 7));
        assert_eq!(simulate_search(1e6, dead, 0), (0.0, 0));
        assert_eq!(Trial { sent: 0.0, received: 0.0 }.loss(), 1.0);
    }
}
