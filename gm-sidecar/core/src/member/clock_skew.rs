//! Detects when this member's copy of the group's anti-replay clock (pseudotime) is wrong.
//!
//! With a wrong clock, authentic packets fail the time-based anti-replay check. The member's
//! reaction depends on how many packets fail:
//!
//! * If a few fail, they might be replays, or one sender's clock might be wrong. The member just
//!   queries a key server for the time. These queries are rate-limited.
//! * If most fail for several seconds, the member re-registers to reset its clock.

/// Number of one-second samples that must contain anti-replay failures before clock skew is
/// reported.
const MIN_SAMPLES_TO_REPORT_SKEW: u8 = 3;

/// Minimum interval between time queries to a key server, counted in one-second samples. Without
/// this limit, one sender with a wrong clock would make all members query constantly.
const MIN_TIME_QUERY_INTERVAL_SECS: u8 = 60;

/// How many senders disagree with this member's anti-replay clock (pseudotime).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClockSkew {
    None,
    /// The local pseudotime differs from that of at least one sender.
    Minority,
    /// The local pseudotime differs from that of most senders.
    Majority,
}

/// Detects pseudotime skew by comparing successive samples of the packet counters.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct SkewDetector {
    rejected: u64,
    accepted: u64,
    majority_streak: u8,
    /// Number of one-second intervals in which packets were rejected. Reset when clock skew is
    /// reported.
    skewed_samples: u8,
    cooldown: u8,
}

impl SkewDetector {
    /// Returns whether the rate limit allows a pseudotime query now. If so, starts the cooldown.
    pub(super) fn try_start_time_query(&mut self) -> bool {
        let allowed = self.cooldown == 0;
        if allowed {
            self.cooldown = MIN_TIME_QUERY_INTERVAL_SECS;
        }
        allowed
    }

    /// Records the cumulative packet counts and returns the detected clock skew.
    ///
    /// `rejected` is the number of packets that failed the time-based anti-replay check. The
    /// detector starts over after it reports skew.
    pub(super) fn record_sample(&mut self, rejected: u64, accepted: u64) -> ClockSkew {
        let newly_rejected = rejected.saturating_sub(self.rejected);
        let newly_accepted = accepted.saturating_sub(self.accepted);
        (self.rejected, self.accepted) = (rejected, accepted);
        self.cooldown = self.cooldown.saturating_sub(1);
        if newly_rejected > 0 {
            self.skewed_samples = self.skewed_samples.saturating_add(1);
        }
        if newly_rejected > newly_accepted {
            self.majority_streak += 1;
        } else if newly_accepted > 0 {
            self.majority_streak = 0;
        }
        let is_majority = self.majority_streak >= MIN_SAMPLES_TO_REPORT_SKEW;
        if !is_majority && (self.skewed_samples < MIN_SAMPLES_TO_REPORT_SKEW || self.cooldown > 0) {
            return ClockSkew::None;
        }
        (self.skewed_samples, self.cooldown) = (0, MIN_TIME_QUERY_INTERVAL_SECS);
        if is_majority {
            self.majority_streak = 0;
            return ClockSkew::Majority;
        }
        ClockSkew::Minority
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_majority_skew_after_three_samples() {
        let mut detector = SkewDetector::default();
        assert_eq!(detector.record_sample(5, 0), ClockSkew::None);
        assert_eq!(detector.record_sample(9, 1), ClockSkew::None);
        assert_eq!(detector.record_sample(12, 1), ClockSkew::Majority);
        // Detection restarts after a report.
        assert_eq!(detector.record_sample(15, 1), ClockSkew::None);
    }

    #[test]
    fn minority_skew_is_rate_limited_and_idle_samples_are_ignored() {
        let mut detector = SkewDetector::default();
        let samples = (1..=130).map(|second| detector.record_sample(second, second * 3));
        let reported: Vec<usize> = samples
            .enumerate()
            .filter(|(_, skew)| *skew != ClockSkew::None)
            .inspect(|(_, skew)| assert_eq!(*skew, ClockSkew::Minority))
            .map(|(index, _)| index)
            .collect();
        assert_eq!(reported, [2, 62, 122]);
        let mut detector = SkewDetector::default();
        assert_eq!(detector.record_sample(1, 0), ClockSkew::None);
        assert_eq!(detector.record_sample(1, 0), ClockSkew::None);
        assert_eq!(detector.record_sample(2, 0), ClockSkew::None);
        assert_eq!(detector.record_sample(3, 0), ClockSkew::Majority);
    }
}
