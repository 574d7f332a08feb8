//! Replicated time, the clock that all key servers share. Each Raft command carries a timestamp in
//! milliseconds, and this time never decreases.
//!
//! [`LogTime`] is the only time available to the replicated state. [`LogClock`] is one key server's
//! estimate of it. The estimate starts at the last applied command and advances with the monotonic
//! clock. Wall-clock jumps therefore do not affect a running process. The wall clock is used at
//! startup, to account for cluster downtime.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// A timestamp in replicated time. It starts close to UNIX time, but the only guarantee is that it
/// never decreases.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct LogTime(u64);

impl LogTime {
    /// The earliest possible timestamp.
    pub const ZERO: Self = Self(0);
    /// A timestamp that is never reached.
    pub const NEVER: Self = Self(u64::MAX);

    pub const fn from_millis(milliseconds: u64) -> Self {
        Self(milliseconds)
    }

    /// Returns the timestamp in milliseconds.
    pub const fn as_millis(self) -> u64 {
        self.0
    }

    /// Adds `milliseconds`, saturating on overflow.
    pub const fn plus_millis(self, milliseconds: u64) -> Self {
        Self(self.0.saturating_add(milliseconds))
    }

    /// Subtracts `milliseconds`, saturating at zero.
    pub const fn minus_millis(self, milliseconds: u64) -> Self {
        Self(self.0.saturating_sub(milliseconds))
    }

    /// Returns the milliseconds elapsed since `earlier`, or zero if `earlier` is after `self`.
    pub const fn millis_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// Maximum interval between Raft commands from the primary (Raft leader). When idle, the primary
/// proposes a [`Tick`](crate::state::command::Action::Tick) to advance the replicated time.
pub const TICK_COMMAND_INTERVAL: Duration = Duration::from_secs(3);

/// Maximum plausible age of the latest command from the Raft leader. The leader proposes a command
/// at least once per [`TICK_COMMAND_INTERVAL`].
const MAX_COMMAND_AGE_MS: u64 = 5_000;

/// Maximum clock skew, in milliseconds. A secondary key server that is further ahead of the primary
/// sets its clock back.
const MAX_SECONDARY_CLOCK_SKEW_MS: u64 = 500;
/// Minimum interval between two measurements of clock skew. A Raft follower sets its clock back
/// only if both show that it is ahead of the leader.
const MIN_SKEW_SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum difference between two clock skew samples that still count as equal, in milliseconds.
const SKEW_SAMPLE_TOLERANCE_MS: u64 = 100;

/// One key server's estimate of replicated time.
///
/// The primary (Raft leader) has the authoritative clock. A secondary takes the time from the
/// primary's commands and advances it with the monotonic clock. After a restart, a secondary relies
/// on its wall clock until the first such command arrives.
#[derive(Clone, Copy, Debug)]
pub struct LogClock {
    anchor: LogTime,
    anchored_at: Instant,
    /// Whether this clock has been synchronised to the current primary (Raft leader).
    synced_to_primary: bool,
    /// Whether the key server is starting up and replaying its Raft log from disk. Startup ends
    /// with the first role update from Raft.
    starting: bool,
    /// A lower bound on the cluster-wide time, and the `Instant` at which it was computed. The
    /// bound comes from Raft command timestamps, so a wrong local wall clock cannot affect it.
    lower_bound: (LogTime, Instant),
    /// The timestamp of the last applied command, and the time at which it was applied.
    last_command: (LogTime, Instant),
    /// The previous clock skew sample: `(milliseconds ahead of the primary, time of measurement)`.
    skew_sample: Option<(u64, Instant)>,
}

impl LogClock {
    /// Creates a clock that resumes from the last applied Raft command. Adds the wall-clock time
    /// that has passed since that command.
    ///
    /// `applied` is the command's replicated time. `applied_unix_ms` is its wall-clock timestamp.
    pub fn new(now: Instant, unix_ms: u64, applied: LogTime, applied_unix_ms: u64) -> Self {
        let anchor = if applied == LogTime::ZERO {
            LogTime(unix_ms)
        } else {
            applied.plus_millis(unix_ms.saturating_sub(applied_unix_ms))
        };
        Self {
            anchor,
            anchored_at: now,
            synced_to_primary: false,
            starting: true,
            lower_bound: (applied, now),
            last_command: (applied, now),
            skew_sample: None,
        }
    }

    /// Returns the estimated replicated time at `now`.
    pub fn time_at(&self, now: Instant) -> LogTime {
        extrapolate(self.anchor, self.anchored_at, now)
    }

    /// Converts a replicated timestamp to a local `Instant`. Returns `now` for a timestamp in the
    /// past.
    pub fn local_instant_for(&self, now: Instant, at: LogTime) -> Instant {
        now + Duration::from_millis(at.millis_since(self.time_at(now)))
    }

    /// Updates the clock from the timestamp of a newly applied Raft command.
    ///
    /// Set `from_primary` if another key server proposed the command as primary (Raft leader).
    /// `age_ms` is the command's age according to the local wall clock.
    ///
    /// * During log replay at startup, the clock is set to the timestamp plus the age.
    /// * The same applies to the first command from a new primary, but an implausible age counts as
    ///   zero. The clock then lags by at most [`TICK_COMMAND_INTERVAL`] until the next command.
    /// * Any other command can only move the clock forward, because a network partition may have
    ///   delayed it.
    /// * The clock moves back if two commands from the primary show that it is steadily ahead.
    pub fn update_from_command(
        &mut self,
        now: Instant,
        applied: LogTime,
        from_primary: bool,
        age_ms: Option<u64>,
    ) {
        let first_from_primary = from_primary && !self.synced_to_primary;
        self.anchor = if self.starting {
            // During log replay, each command overwrites the clock, so the newest command
            // determines the result. Wall-clock jumps between older commands have no effect.
            applied.plus_millis(age_ms.unwrap_or(0))
        } else if first_from_primary {
            applied.plus_millis(age_ms.filter(|age| *age <= MAX_COMMAND_AGE_MS).unwrap_or(0))
        } else {
            self.time_at(now).max(applied)
        };
        self.anchored_at = now;
        self.synced_to_primary |= from_primary;
        let (time, since) = self.lower_bound;
        self.lower_bound = (extrapolate(time, since, now).max(applied), now);
        self.last_command = (applied, now);
        if from_primary && !self.starting {
            self.correct_clock_skew(now, applied);
        }
    }

    /// Sets the local clock back to the Raft leader's timestamp `applied`, if the clock is
    /// consistently ahead.
    ///
    /// A delayed command also makes the clock look ahead, so two commands must show the same skew.
    /// Commands delayed by a network partition arrive in a burst and show different skews.
    fn correct_clock_skew(&mut self, now: Instant, applied: LogTime) {
        let skew = self.anchor.millis_since(applied);
        match self.skew_sample {
            _ if skew <= MAX_SECONDARY_CLOCK_SKEW_MS => self.skew_sample = None,
            Some((earlier, at)) if earlier.abs_diff(skew) <= SKEW_SAMPLE_TOLERANCE_MS => {
                if now >= at + MIN_SKEW_SAMPLE_INTERVAL {
                    self.anchor = applied;
                    self.lower_bound = (applied, now);
                    self.skew_sample = None;
                }
            }
            _ => self.skew_sample = Some((skew, now)),
        }
    }

    /// Records that the primary (Raft leader) changed or was lost. The clock keeps running. If
    /// another key server becomes primary, its first command resynchronises the clock.
    pub fn handle_primary_change(&mut self) {
        self.synced_to_primary = false;
        self.starting = false;
    }

    /// Returns whether the key server is still starting, meaning that Raft has not yet reported a
    /// role.
    pub fn is_starting(&self) -> bool {
        self.starting
    }

    /// Returns whether this clock has been synchronised to the current primary (Raft leader).
    pub fn is_synced_to_primary(&self) -> bool {
        self.synced_to_primary
    }

    /// Synchronises the clock to the last applied Raft command. That command must have come from
    /// the current primary (Raft leader), not from log replay.
    pub fn sync_to_primary(&mut self, now: Instant) {
        // The Raft leader sends a timestamp at least once per `TICK_COMMAND_INTERVAL`.
        // `lower_bound` should thus be at most one interval ahead of the last timestamp. A larger
        // value came from a previous leader's clock and must be reset.
        let (time, since) = self.last_command;
        let plausible = extrapolate(time, since, now + TICK_COMMAND_INTERVAL);
        if extrapolate(self.lower_bound.0, self.lower_bound.1, now) > plausible {
            self.lower_bound = self.last_command;
        }
        let (time, since) = self.lower_bound;
        self.anchor = extrapolate(time, since, now);
        self.anchored_at = now;
        self.synced_to_primary = true;
    }

    /// Returns the cluster-wide time for a Raft follower to use in outgoing messages and commands.
    ///
    /// The time is derived from the timestamps in the Raft log, so a follower with a wrong wall
    /// clock cannot push the cluster's time forward.
    pub fn follower_time_at(&self, now: Instant) -> LogTime {
        if self.synced_to_primary {
            self.time_at(now)
        } else {
            let (time, since) = self.lower_bound;
            extrapolate(time, since, now)
        }
    }
}

/// Returns `time + (now - since)`.
fn extrapolate(time: LogTime, since: Instant, now: Instant) -> LogTime {
    let elapsed = now.saturating_duration_since(since).as_millis();
    time.plus_millis(u64::try_from(elapsed).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secondary_follows_a_new_primary_whose_clock_is_behind() {
        let start = Instant::now();
        let mut clock = LogClock::new(start, 0, LogTime(1_000), 0);
        clock.handle_primary_change();
        let now = start + Duration::from_secs(20);
        clock.update_from_command(now, LogTime(11_000), false, None);
        clock.sync_to_primary(now);
        assert_eq!(clock.follower_time_at(now), LogTime(11_000));
    }

    #[test]
    fn estimate_follows_monotonic_clock_and_applied_commands() {
        let start = Instant::now();
        let mut clock = LogClock::new(start, 5_000, LogTime::ZERO, 0);
        clock.handle_primary_change();
        assert_eq!(clock.time_at(start + Duration::from_millis(70)), LogTime(5_070));
        clock.update_from_command(start + Duration::from_millis(70), LogTime(9_000), false, None);
        assert_eq!(clock.time_at(start + Duration::from_millis(70)), LogTime(9_000));
        assert_eq!(
            clock.local_instant_for(start, LogTime(9_100)),
            start + Duration::from_millis(100)
        );
    }

    #[test]
    fn command_from_primary_overrides_fast_wall_clock() {
        let start = Instant::now();
        let mut clock = LogClock::new(start, 3_700_000, LogTime(100_000), 100_000);
        clock.handle_primary_change();
        assert_eq!(clock.time_at(start), LogTime(3_700_000));
        assert_eq!(clock.follower_time_at(start), LogTime(100_000));
        clock.update_from_command(start, LogTime(101_000), true, None);
        let later = start + Duration::from_secs(7);
        assert_eq!(clock.time_at(later), LogTime(108_000));
        assert_eq!(clock.follower_time_at(later), LogTime(108_000));
        // The new primary's time is behind this key server's extrapolated time.
        clock.handle_primary_change();
        assert_eq!(
            clock.follower_time_at(later),
            LogTime(108_000),
            "no command from the new primary has been applied yet"
        );
        clock.update_from_command(later, LogTime(107_500), true, None);
        assert_eq!(clock.time_at(later), LogTime(107_500));
    }

    #[test]
    fn first_command_from_primary_is_corrected_by_plausible_age() {
        let start = Instant::now();
        let estimate_for_age = |age| {
            let mut clock = LogClock::new(start, 0, LogTime(1_000), 0);
            clock.handle_primary_change();
            clock.update_from_command(start, LogTime(50_000), true, age);
            clock.time_at(start)
        };
        assert_eq!(estimate_for_age(Some(4_000)), LogTime(54_000));
        assert_eq!(estimate_for_age(Some(3_600_000)), LogTime(50_000));
        assert_eq!(estimate_for_age(None), LogTime(50_000));
    }

    #[test]
    fn old_commands_that_are_applied_late_do_not_pull_the_estimate_back() {
        let start = Instant::now();
        let minute = Duration::from_secs(60);
        // The log is replayed from disk after a minute of downtime. The wall clock jumped an hour
        // ahead before the last command was written.
        let mut clock = LogClock::new(start, 3_760_000, LogTime(90_000), 90_000);
        for (old, age) in [(91_000, 3_669_000), (100_000, 60_000)] {
            clock.update_from_command(start, LogTime(old), false, Some(age));
        }
        assert_eq!(clock.time_at(start), LogTime(160_000));
        clock.handle_primary_change();
        // After a one-minute partition from the primary, the key server receives all missed
        // commands at once.
        clock.update_from_command(start, LogTime(160_000), true, None);
        for late in [161_000, 200_000, 215_000] {
            clock.update_from_command(start + minute, LogTime(late), true, None);
        }
        assert_eq!(clock.time_at(start + minute), LogTime(220_000));
    }

    #[test]
    fn downtime_is_measured_by_wall_clock() {
        let start = Instant::now();
        let clock = LogClock::new(start, 90_000, LogTime(50_000), 60_000);
        assert_eq!(clock.time_at(start), LogTime(80_000));
        let stepped_back = LogClock::new(start, 10_000, LogTime(50_000), 60_000);
        assert_eq!(stepped_back.time_at(start), LogTime(50_000));
    }

    #[test]
    fn secondary_corrects_a_steady_lead_but_ignores_delayed_commands() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut clock = LogClock::new(start, 0, LogTime(100_000), 0);
        clock.handle_primary_change();
        // The local wall clock is 4 s fast.
        clock.update_from_command(at(0), LogTime(100_000), true, Some(4_000));
        clock.update_from_command(at(3), LogTime(103_000), true, Some(4_000));
        assert_eq!(clock.time_at(at(3)), LogTime(103_000));
        for delayed in [106_000, 106_010, 109_000] {
            clock.update_from_command(at(20), LogTime(delayed), true, None);
        }
        assert_eq!(clock.time_at(at(20)), LogTime(120_000));
    }
}
