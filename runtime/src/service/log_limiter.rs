//! Limits log messages that remote clients can trigger to one per second.

use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Minimum interval between two log messages.
const PAUSE: Duration = Duration::from_secs(1);

/// A rate limiter for one kind of log message, which counts the suppressed messages.
#[derive(Debug, Default)]
pub struct Seldom(Mutex<Lines>);

#[derive(Debug, Default)]
struct Lines {
    last: Option<Instant>,
    left_out: u64,
}

impl Seldom {
    /// Returns `None` if a message at `now` must be suppressed. Otherwise returns the number of
    /// messages suppressed since the last logged message.
    pub fn admit(&self, now: Instant) -> Option<u64> {
        let mut lines = crate::lock(&self.0);
        let soon = |last: Instant| now.saturating_duration_since(last) < PAUSE;
        if lines.last.is_some_and(soon) {
            lines.left_out = lines.left_out.saturating_add(1);
            return None;
        }
        lines.last = Some(now);
        Some(std::mem::take(&mut lines.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_line_a_second_is_written_and_says_how_many_were_left_out() {
        let start = crate::clock::now();
        let lines = Seldom::default();
        let ask = |milliseconds| lines.admit(start + Duration::from_millis(milliseconds));
        let answers = [0, 1, 999, 1000, 1001, 5000, 9000].map(ask);
        let expected = [Some(0), None, None, Some(2), None, Some(1), Some(0)];
        assert_eq!(answers, expected);
    }
}
