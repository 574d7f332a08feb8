//! Exponential backoff with jitter.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use runtime::lock;

/// Delay after the first failure, before jitter.
const INITIAL_DELAY: Duration = Duration::from_secs(1);
/// Upper limit of the retry delay.
const MAX_DELAY: Duration = Duration::from_secs(120);

/// Per-object backoff state: the number of consecutive failures.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    failures: Mutex<HashMap<u64, u32>>,
}

impl Backoff {
    /// Records a failure and returns the delay before the next attempt.
    pub(crate) fn record_failure(&self, object: &u64) -> Duration {
        let mut failures = lock(&self.failures);
        let count = failures.entry(*object).or_default();
        *count = count.saturating_add(1);
        retry_delay(*count, u8::from_le_bytes(runtime::entropy::bytes()))
    }

    pub(crate) fn reset(&self, object: &u64) {
        lock(&self.failures).remove(object);
    }
}

/// Returns `period` with up to ±10% of random jitter.
pub(crate) fn with_jitter(period: Duration) -> Duration {
    let random = u32::from(u8::from_le_bytes(runtime::entropy::bytes()));
    period * 9 / 10 + period * random / 1275
}

/// Returns the exponential backoff delay after a number of consecutive failures. For jitter,
/// `random` scales the delay to between 50% and 100%.
fn retry_delay(failures: u32, random: u8) -> Duration {
    let doublings = failures.saturating_sub(1).min(16);
    let full = INITIAL_DELAY.saturating_mul(1_u32 << doublings).min(MAX_DELAY);
    full / 2 + full * u32::from(random) / 510
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_limit_with_jitter() {
        assert_eq!(retry_delay(1, 0), Duration::from_millis(500));
        assert_eq!(retry_delay(1, 255), Duration::from_secs(1));
        assert_eq!(retry_delay(3, 255), Duration::from_secs(4));
        assert_eq!(retry_delay(1000, 255), MAX_DELAY);
        assert_eq!(retry_delay(u32::MAX, 0), MAX_DELAY / 2);
    }

    #[test]
    fn success_resets_backoff() {
        let backoff = Backoff::default();
        for _ in 0..10 {
            backoff.record_failure(&7);
        }
        assert!(backoff.record_failure(&7) > Duration::from_secs(50));
        backoff.reset(&7);
        assert!(backoff.record_failure(&7) <= Duration::from_secs(1));
    }

    #[test]
    fn jitter_is_within_ten_percent() {
        let period = Duration::from_secs(100);
        for _ in 0..200 {
            let jittered = with_jitter(period);
            assert!(jittered >= period * 9 / 10 && jittered <= period * 11 / 10, "{jittered:?}");
        }
    }
}
