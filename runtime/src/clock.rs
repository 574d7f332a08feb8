//! Access to the system clocks.
//!
//! Timers use the monotonic clock, which never jumps. It stops while the machine is suspended; see
//! the `suspend_detection` module. Certificate checks and displayed times use the wall clock.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Returns the current monotonic time, for timers. Follows tokio's clock, which tests can pause.
pub fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// Returns the wall-clock time since the Unix epoch, or zero if the clock is set to before 1970.
pub fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn now_follows_a_paused_clock() {
        let started = now();
        let hour = Duration::from_secs(3600);
        tokio::time::advance(hour).await;
        assert_eq!(now(), started + hour);
    }
}
