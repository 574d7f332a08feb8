//! Limits logging of dropped packets to one line per reason per minute.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use gm_core::DropReason;

/// Minimum interval between log lines for the same drop reason.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct DropLogLimiter {
    /// Counter value and time of the last log line, by drop reason.
    last_logged: BTreeMap<DropReason, (u64, Instant)>,
}

impl DropLogLimiter {
    /// Returns the drop reasons that should be logged now, each with its number of new drops.
    pub(super) fn take_drop_counts_to_log(
        &mut self,
        now: Instant,
        counters: &[(DropReason, u64)],
    ) -> Vec<(DropReason, u64)> {
        let mut to_log = Vec::new();
        for &(reason, count) in counters
            .iter()
            .filter(|(reason, _)| !reason.is_routine() && *reason != DropReason::TooBig)
        {
            let last_logged = self.last_logged.get(&reason);
            let new = count.saturating_sub(last_logged.map_or(0, |(count, _)| *count));
            let due = last_logged
                .is_none_or(|(_, at)| now.saturating_duration_since(*at) >= LOG_INTERVAL);
            if new > 0 && due {
                self.last_logged.insert(reason, (count, now));
                to_log.push((reason, new));
            }
        }
        to_log
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_first_drop_immediately_then_once_a_minute() {
        let start = runtime::clock::now();
        let mut drops = DropLogLimiter::default();
        let mut poll = |seconds: u64, replayed: u64, dummies: u64| {
            let counters = [(DropReason::Replayed, replayed), (DropReason::Dummy, dummies)];
            drops.take_drop_counts_to_log(start + Duration::from_secs(seconds), &counters)
        };
        assert_eq!(poll(0, 0, 5), []);
        assert_eq!(poll(1, 2, 5), [(DropReason::Replayed, 2)]);
        assert_eq!(poll(60, 9, 5), []);
        assert_eq!(poll(61, 10, 5), [(DropReason::Replayed, 8)]);
        assert_eq!(poll(200, 10, 5), []);
    }
}
