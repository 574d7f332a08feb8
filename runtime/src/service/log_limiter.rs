//! Log rate limiting, so that remote clients cannot flood the log. The limit is one message per
//! second.

use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Minimum interval between two log messages.
const MIN_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// A rate limiter for one kind of log message, which counts the suppressed messages.
#[derive(Debug, Default)]
pub struct LogRateLimiter(Mutex<LimiterState>);

#[derive(Debug, Default)]
struct LimiterState {
    last_logged: Option<Instant>,
    suppressed: u64,
}

impl LogRateLimiter {
    /// Checks whether a message may be logged now.
    ///
    /// If so, returns how many messages were suppressed since the last logged one. Otherwise
    /// returns `None`.
    pub fn try_acquire(&self, now: Instant) -> Option<u64> {
        let mut state = crate::lock(&self.0);
        let is_too_soon = |last: Instant| now.saturating_duration_since(last) < MIN_LOG_INTERVAL;
        if state.last_logged.is_some_and(is_too_soon) {
            state.suppressed = state.suppressed.saturating_add(1);
            return None;
        }
        state.last_logged = Some(now);
        Some(std::mem::take(&mut state.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_one_message_per_second_and_counts_suppressed() {
        let start = crate::clock::now();
        let limiter = LogRateLimiter::default();
        let admit_at =
            |milliseconds| limiter.try_acquire(start + Duration::from_millis(milliseconds));
        let results = [0, 1, 999, 1000, 1001, 5000, 9000].map(admit_at);
        let expected = [Some(0), None, None, Some(2), None, Some(1), Some(0)];
        assert_eq!(results, expected);
    }
}
