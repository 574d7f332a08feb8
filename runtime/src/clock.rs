//! Access to the system clocks.
//!
//! Timers use the monotonic clock, which never jumps. It stops while the machine is suspended; see
//! the `suspend_detection` module. Certificate checks and displayed times use the wall clock.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Returns the current monotonic time, for timers.
pub fn now() -> Instant {
    Instant::now()
}

/// Returns the wall-clock time since the Unix epoch, or zero if the clock is set to before 1970.
pub fn since_epoch() -> Duration {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or(Duration::ZERO)
}
