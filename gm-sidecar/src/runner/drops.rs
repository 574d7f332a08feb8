//! Limits logging of dropped packets to one line per reason per minute.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use gm_core::DropReason;

/// Minimum interval between log lines for the same drop reason.
const PAUSE: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Drops {
    /// Counter value and time of the last log line, by drop reason.
    told: BTreeMap<DropReason, (u64, Instant)>,
}

impl Drops {
    /// Returns the drop reasons that should be logged now, each with its number of new drops.
    pub(super) fn news(
        &mut self,
        now: Instant,
        counters: &[(DropReason, u64)],
    ) -> Vec<(DropReason, u64)> {
        let mut news = Vec::new();
        for &(reason, count) in counters
            .iter()
            .filter(|(reason, _)| deserves_a_look(*reason))
        {
            let told = self.told.get(&reason);
            let new = count.saturating_sub(told.map_or(0, |(count, _)| *count));
            let due = told.is_none_or(|(_, at)| now.saturating_duration_since(*at) >= PAUSE);
            if new > 0 && due {
                self.told.insert(reason, (count, now));
                news.push((reason, new));
            }
        }
        news
    }
}

/// Returns whether drops for `reason` are unexpected in normal operation.
fn deserves_a_look(reason: DropReason) -> bool {
    !matches!(
        reason,
        DropReason::Dummy | DropReason::IkeDatagram | DropReason::OwnPacket | DropReason::TooBig
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_is_told_at_once_and_then_once_a_minute_with_what_came_since() {
        let start = runtime::clock::now();
        let mut drops = Drops::default();
        let mut look = |seconds: u64, replayed: u64, dummies: u64| {
            let counters = [
                (DropReason::Replayed, replayed),
                (DropReason::Dummy, dummies),
            ];
            drops.news(start + Duration::from_secs(seconds), &counters)
        };
        assert_eq!(look(0, 0, 5), []);
        assert_eq!(look(1, 2, 5), [(DropReason::Replayed, 2)]);
        assert_eq!(look(60, 9, 5), []);
        assert_eq!(look(61, 10, 5), [(DropReason::Replayed, 8)]);
        assert_eq!(look(200, 10, 5), []);
    }
}
