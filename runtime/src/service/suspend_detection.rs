//! Detects that the machine was suspended or paused, by comparing its clocks.

use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};

use crate::clock::{now, since_epoch};

/// Returns the time since boot, including time spent suspended (`CLOCK_BOOTTIME`).
///
/// Returns zero only if the kernel lacks this clock, which Linux has had since 2.6.39.
fn since_boot() -> Duration {
    clock_gettime(ClockId::CLOCK_BOOTTIME).map_or(Duration::ZERO, |time| {
        let seconds = u64::try_from(time.tv_sec()).unwrap_or(0);
        let nanoseconds = u32::try_from(time.tv_nsec()).unwrap_or(0);
        Duration::new(seconds, nanoseconds)
    })
}

/// A simultaneous reading of the monotonic, wall and boot clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockSnapshot {
    pub monotonic: Instant,
    /// Wall-clock time, as returned by [`since_epoch`].
    pub wall: Duration,
    /// Time since boot, including time spent suspended.
    pub boot: Duration,
}

impl ClockSnapshot {
    pub fn capture() -> Self {
        Self { monotonic: now(), wall: since_epoch(), boot: since_boot() }
    }

    /// Estimates how long the machine was suspended since the clock reading `earlier`.
    ///
    /// The monotonic clock stops during a suspension, so it falls behind two other clocks. The boot
    /// clock keeps running during system sleep. The wall clock jumps forward when a saved or
    /// migrated VM corrects its time. The estimate is the larger of the two differences.
    ///
    /// Setting the wall clock forward also counts as a suspension.
    pub fn estimate_suspend_duration(&self, earlier: &Self) -> Duration {
        let monotonic_elapsed = self.monotonic.saturating_duration_since(earlier.monotonic);
        let wall = self.wall.saturating_sub(earlier.wall);
        let boot = self.boot.saturating_sub(earlier.boot);
        wall.max(boot).saturating_sub(monotonic_elapsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boot_time_advances_with_the_monotonic_clock() {
        let boot = since_boot();
        let instant = now();
        while now() == instant {}
        assert!(since_boot() > boot);
        assert!(boot > Duration::ZERO);
    }

    #[test]
    fn detects_suspension_from_wall_or_boot_clock() {
        let second = Duration::from_secs(1);
        let earlier = ClockSnapshot { monotonic: now(), wall: 1_000 * second, boot: 50 * second };
        let later = |wall: u32, boot: u32| ClockSnapshot {
            monotonic: earlier.monotonic + 2 * second,
            wall: wall * second,
            boot: boot * second,
        };
        assert_eq!(later(1_002, 52).estimate_suspend_duration(&earlier), Duration::ZERO);
        assert_eq!(later(1_017, 52).estimate_suspend_duration(&earlier), 15 * second);
        assert_eq!(later(1_002, 67).estimate_suspend_duration(&earlier), 15 * second);
        assert_eq!(later(1_017, 67).estimate_suspend_duration(&earlier), 15 * second);
        // A wall clock that was stepped back does not indicate a suspension.
        assert_eq!(later(400, 52).estimate_suspend_duration(&earlier), Duration::ZERO);
    }
}
