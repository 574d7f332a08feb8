//! Jitter and exponential backoff, so that members hit by the same failure do not retry in
//! lockstep. The caller provides the randomness.

use std::time::Duration;

use gikev2::Entropy;

/// Returns a uniformly random duration between zero and `max`.
pub fn random_delay(max: Duration, entropy: &mut dyn Entropy) -> Duration {
    let mut random = [0; 4];
    entropy.fill(&mut random);
    let fraction = u64::from(u32::from_be_bytes(random));
    let nanoseconds = u64::try_from(max.as_nanos()).unwrap_or(u64::MAX);
    let product = u128::from(nanoseconds) * u128::from(fraction) / u128::from(u32::MAX);
    Duration::from_nanos(u64::try_from(product).unwrap_or(u64::MAX))
}

/// Capped exponential backoff. Each delay is jittered to between 0.5 and 1.5 times its nominal
/// value.
#[derive(Debug, Clone)]
pub struct BackOff {
    initial: Duration,
    max: Duration,
    next: Duration,
}

impl BackOff {
    /// Creates a backoff whose nominal delay grows from `initial` to `max`.
    pub fn new(initial: Duration, max: Duration) -> Self {
        Self { initial, max, next: initial }
    }

    /// Returns the next jittered delay and doubles the nominal delay.
    pub fn next_delay(&mut self, entropy: &mut dyn Entropy) -> Duration {
        let wait = self.next / 2 + random_delay(self.next, entropy);
        self.next = self.next.saturating_mul(2).min(self.max);
        wait
    }

    /// Resets the backoff to its initial delay.
    pub fn reset(&mut self) {
        self.next = self.initial;
    }
}

#[cfg(test)]
mod tests {
    use test_support::constant_entropy;

    use super::*;

    #[test]
    fn backoff_doubles_up_to_max_with_jitter() {
        let mut low = BackOff::new(Duration::from_secs(1), Duration::from_secs(3));
        let mut high = low.clone();
        let waits = |back_off: &mut BackOff, fill| -> Vec<u128> {
            (0..4).map(|_| back_off.next_delay(&mut constant_entropy(fill)).as_millis()).collect()
        };
        assert_eq!(waits(&mut low, 0x00), [500, 1000, 1500, 1500]);
        assert_eq!(waits(&mut high, 0xff), [1500, 3000, 4500, 4500]);
        low.reset();
        assert_eq!(waits(&mut low, 0x00)[0], 500);
    }

    #[test]
    fn a_delay_lies_between_zero_and_its_limit() {
        let limit = Duration::from_secs(10);
        assert_eq!(random_delay(limit, &mut constant_entropy(0)), Duration::ZERO);
        assert_eq!(random_delay(limit, &mut constant_entropy(0xff)), limit);
    }
}
