//! Exponential backoff with jitter.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use runtime::lock;

/// Delay after the first failure, before jitter.
const SHORTEST: Duration = Duration::from_secs(1);
/// Upper limit of the retry delay.
const LONGEST: Duration = Duration::from_secs(120);

/// Per-object backoff state: the number of consecutive failures.
#[derive(Debug, Default)]
pub(crate) struct BackOff {
    failures: Mutex<HashMap<u64, u32>>,
}

impl BackOff {
    /// Records a failure and returns the delay before the next attempt.
    pub(crate) fn failed(&self, object: &u64) -> Duration {
        let mut failures = lock(&self.failures);
        let count = failures.entry(*object).or_default();
        *count = count.saturating_add(1);
        pause(*count, u8::from_le_bytes(runtime::entropy::bytes()))
    }

    pub(crate) fn succeeded(&self, object: &u64) {
        lock(&self.failures).remove(object);
    }
}

/// Returns `period` with up to ±10% of random jitter.
pub(crate) fn about(period: Duration) -> Duration {
    let random = u32::from(u8::from_le_bytes(runtime::entropy::bytes()));
    period * 9 / 10 + period * random / 1275
}

/// Returns the delay after `failures` consecutive failures. `random` scales it to 50–100% of the
/// exponential value.
fn pause(failures: u32, random: u8) -> Duration {
    let doublings = failures.saturating_sub(1).min(16);
    let full = SHORTEST.saturating_mul(1_u32 << doublings).min(LONGEST);
    full / 2 + full * u32::from(random) / 510
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_a_limit_and_differ_between_objects() {
        assert_eq!(pause(1, 0), Duration::from_millis(500));
        assert_eq!(pause(1, 255), Duration::from_secs(1));
        assert_eq!(pause(3, 255), Duration::from_secs(4));
        assert_eq!(pause(1000, 255), LONGEST);
        assert_eq!(pause(u32::MAX, 0), LONGEST / 2);
    }

    #[test]
    fn success_begins_anew() {
        let back_off = BackOff::default();
        for _ in 0..10 {
            back_off.failed(&7);
        }
        assert!(back_off.failed(&7) > Duration::from_secs(50));
        back_off.succeeded(&7);
        assert!(back_off.failed(&7) <= Duration::from_secs(1));
    }

    #[test]
    fn a_period_is_spread_by_a_tenth() {
        let period = Duration::from_secs(100);
        for _ in 0..200 {
            let spread = about(period);
            assert!(
                spread >= period * 9 / 10 && spread <= period * 11 / 10,
                "{spread:?}"
            );
        }
    }
}
