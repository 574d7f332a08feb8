//! The member's estimate of the group's pseudotime. Pseudotime is a millisecond clock that the key
//! server includes in every message.
//!
//! A registration sets the estimate. A rekey can only increase it, because the rekey might have
//! been sent some time ago. Between rekeys, the periodic registration checks correct clock drift.
//!
//! A rekey timestamp below the estimate has two possible causes. The estimate might be too high. Or
//! the network, retransmission or an attacker might have delayed the rekey. The member queries a
//! key server to find out. It accepts a response only within [`TIME_QUERY_TIMEOUT`]. An attacker
//! who delays or drops datagrams can thus skew the estimate by at most half that timeout.
//!
//! Until the response arrives, the member assumes that the rekey was delayed. It counts activation
//! delays and lifetimes from the rekey's timestamp. All members then switch keys together, even
//! those that received a late retransmission.

use std::time::{Duration, Instant};

use crate::data_plane::Pseudotime;

/// Maximum message age that counts as normal network delay.
const MAX_NORMAL_NETWORK_DELAY: Duration = Duration::from_millis(250);

/// Timeout for a pseudotime query. A slower response is too imprecise to use.
pub(super) const TIME_QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Tolerance for the clock skew that the member measures by polling a key server. The member does
/// not correct a skew within this tolerance. It also treats two measurements as equal if their
/// difference is within the tolerance.
const SKEW_TOLERANCE_MS: i128 = 500;
/// Largest amount by which a member sets its clock back after polling a key server.
///
/// Members poll at different times, so their clocks disagree until all have polled. This limit
/// keeps the disagreement within the default anti-replay window. A long suspend of the key servers
/// can cause a larger skew. For any skew above the limit, a rekey corrects all members at once.
const MAX_CORRECTABLE_SKEW_MS: i128 = 4_000;

/// The shift to apply to deadlines that were computed from a wrong pseudotime estimate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClockCorrection {
    /// The local clock was fast compared with the key server. Deadlines move later by this amount.
    Later(Duration),
    /// The local clock was slow compared with the key server. Deadlines move earlier by this
    /// amount.
    Earlier(Duration),
}

impl ClockCorrection {
    /// Applies this clock correction to a deadline. Deadlines in the past are left unchanged.
    pub(super) fn apply(self, at: &mut Instant, now: Instant) {
        if *at > now {
            *at = match self {
                Self::Later(by) => *at + by,
                Self::Earlier(by) => at.checked_sub(by).map_or(now, |at| at.max(now)),
            };
        }
    }
}

/// The local estimate of a group's pseudotime. Empty until the first timestamp arrives.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct PseudotimeEstimate {
    current: Option<Pseudotime>,
    /// Clock skew measured by the last periodic registration check. Positive if the local
    /// pseudotime is ahead of the key server's.
    last_skew_ms: i128,
}

impl PseudotimeEstimate {
    /// Returns the current estimate, if any.
    pub(super) fn get(&self) -> Option<Pseudotime> {
        self.current
    }

    /// Sets the estimate to the pseudotime received in a registration.
    pub(super) fn set(&mut self, now: Instant, milliseconds: u64) {
        self.last_skew_ms = 0;
        self.current = Some(Pseudotime { at: now, milliseconds });
    }

    /// Moves the local pseudotime forward to a rekey's timestamp if the timestamp is later. Returns
    /// the estimated age of the rekey.
    pub(super) fn advance_to_timestamp(&mut self, now: Instant, milliseconds: u64) -> Duration {
        let ours = self.current.map(|estimate| estimate.milliseconds_at(now));
        match ours.and_then(|ours| ours.checked_sub(milliseconds)) {
            Some(behind) => Duration::from_millis(behind),
            None => {
                self.set(now, milliseconds);
                Duration::ZERO
            }
        }
    }

    /// Records the key server's pseudotime from a periodic registration check.
    ///
    /// Corrects the local pseudotime only if two consecutive checks show the same skew. One check
    /// is not enough, because a key server's clock can be wrong for a few seconds after a failover.
    pub(super) fn correct_clock_drift(
        &mut self,
        sent_at: Instant,
        now: Instant,
        milliseconds: u64,
    ) -> Option<ClockCorrection> {
        let lead = i128::from(self.current?.milliseconds_at(now)) - i128::from(milliseconds);
        let previous = std::mem::replace(&mut self.last_skew_ms, lead);
        let is_confirmed = (lead - previous).abs() <= SKEW_TOLERANCE_MS;
        if !is_confirmed || lead.abs() <= SKEW_TOLERANCE_MS || lead > MAX_CORRECTABLE_SKEW_MS {
            return None;
        }
        self.apply_time_response(sent_at, now, milliseconds)
    }

    /// Returns whether the local pseudotime is too far ahead for this member to correct alone. A
    /// rekey must then correct all members at once.
    pub(super) fn is_clock_too_far_ahead(&self) -> bool {
        self.last_skew_ms > MAX_CORRECTABLE_SKEW_MS
    }

    /// Corrects the local pseudotime with a key server's response. `sent_at` is the time at which
    /// the query was sent. Returns `None` if no correction was made.
    pub(super) fn apply_time_response(
        &mut self,
        sent_at: Instant,
        now: Instant,
        milliseconds: u64,
    ) -> Option<ClockCorrection> {
        let rtt = now.saturating_duration_since(sent_at);
        let ours = self.current?.milliseconds_at(now);
        // Add half the round-trip time to the key server's timestamp. The exact one-way delay is
        // unknown.
        let half_rtt = u64::try_from(rtt.as_millis() / 2).ok()?;
        let theirs = milliseconds.saturating_add(half_rtt);
        if rtt > TIME_QUERY_TIMEOUT || ours.abs_diff(theirs) <= half_rtt {
            return None;
        }
        self.set(now, theirs);
        let offset = Duration::from_millis(ours.abs_diff(theirs));
        Some(if ours > theirs {
            ClockCorrection::Later(offset)
        } else {
            ClockCorrection::Earlier(offset)
        })
    }
}

/// Returns whether a message's estimated `age` is more than normal network delay can explain. If
/// so, the member should query a key server for the current pseudotime.
pub(super) fn exceeds_normal_network_delay(age: Duration) -> bool {
    age > MAX_NORMAL_NETWORK_DELAY
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_equal_samples_correct_a_lag_or_a_small_lead() {
        let now = Instant::now();
        for (samples, expected) in [
            ([60_000, 60_100], 60_100),
            ([8_000, 8_000], 8_000),
            ([10_000, 12_000], 10_000),
            ([10_400, 10_400], 10_000),
            ([5_000, 5_000], 10_000),
        ] {
            let mut estimate = PseudotimeEstimate::default();
            estimate.set(now, 10_000);
            for sample in samples {
                estimate.correct_clock_drift(now, now, sample);
            }
            assert_eq!(estimate.get().map(|it| it.milliseconds), Some(expected), "{samples:?}");
        }
    }

    fn estimate_at(estimate: &PseudotimeEstimate, now: Instant) -> Option<u64> {
        estimate.get().map(|value| value.milliseconds_at(now))
    }

    #[test]
    fn rekey_only_advances_estimate_and_returns_age() {
        let start = Instant::now();
        let mut estimate = PseudotimeEstimate::default();
        assert_eq!(estimate.advance_to_timestamp(start, 5_000), Duration::ZERO);
        let later = start + Duration::from_secs(10);
        // The estimate has reached 15,000 ms.
        assert_eq!(estimate.advance_to_timestamp(later, 12_000), Duration::from_secs(3));
        assert_eq!(estimate_at(&estimate, later), Some(15_000));
        assert_eq!(estimate.advance_to_timestamp(later, 15_500), Duration::ZERO);
        assert_eq!(estimate_at(&estimate, later), Some(15_500));
        estimate.set(later, 100);
        assert_eq!(estimate_at(&estimate, later), Some(100));
    }

    #[test]
    fn only_timely_response_corrects_estimate() {
        let start = Instant::now();
        let after = |milliseconds: u64| start + Duration::from_millis(milliseconds);
        let mut estimate = PseudotimeEstimate::default();
        estimate.set(start, 20_000);
        let early = estimate.apply_time_response(start, after(100), 15_050);
        assert_eq!(early, Some(ClockCorrection::Later(Duration::from_secs(5))));
        assert_eq!(estimate_at(&estimate, after(100)), Some(15_100));
        let late = estimate.apply_time_response(after(100), after(200), 18_000);
        let by = Duration::from_millis(2_850);
        assert_eq!(late, Some(ClockCorrection::Earlier(by)));
        assert_eq!(estimate_at(&estimate, after(200)), Some(18_050));
        assert_eq!(estimate.apply_time_response(after(200), after(1_201), 10_000), None);
        // An error within half the round-trip time needs no correction.
        assert_eq!(estimate.apply_time_response(after(200), after(400), 18_100), None);
        assert_eq!(estimate_at(&estimate, after(200)), Some(18_050));
    }
}
