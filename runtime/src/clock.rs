//! The single place where system clocks are read.
//!
//! Timers use the monotonic clock, which cannot be stepped. That clock stops while the machine is
//! suspended, which the `suspension` module detects. The wall clock is used for certificate
//! validity and for displaying times.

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
