//! Tracks the start times of registrations and rekeys for metrics and traces.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Maximum number of tracked start times.
const MOST_REMEMBERED: usize = 4096;
/// Age at which the start time of an unfinished operation may be discarded.
const LONGEST: Duration = Duration::from_secs(60);
/// Minimum interval between scans for expired entries while the map is full. An attacker can fill
/// the map using spoofed source addresses, and must not be able to trigger a full scan with every
/// datagram.
const SWEEP: Duration = Duration::from_secs(1);

/// A bounded map of start times for operations that may never finish.
pub(super) struct StartTimes<K, V = ()> {
    begun: BTreeMap<K, (Instant, V)>,
    swept: Option<Instant>,
}

impl<K, V> Default for StartTimes<K, V> {
    fn default() -> Self {
        Self {
            begun: BTreeMap::new(),
            swept: None,
        }
    }
}

impl<K: Ord, V> StartTimes<K, V> {
    /// Records that the operation `key` started at `now`, along with `value`. An existing unexpired
    /// entry is kept.
    pub(super) fn begin(&mut self, now: Instant, key: K, value: V) {
        if self.since(now, &key).is_some_and(|ago| ago >= LONGEST) {
            self.begun.remove(&key);
        }
        let due = |swept| now.duration_since(swept) >= SWEEP;
        if self.begun.len() >= MOST_REMEMBERED && self.swept.is_none_or(due) {
            self.swept = Some(now);
            self.begun
                .retain(|_, (at, _)| now.duration_since(*at) < LONGEST);
        }
        if self.begun.len() < MOST_REMEMBERED {
            self.begun.entry(key).or_insert((now, value));
        }
    }

    /// Returns the time since the operation `key` started.
    pub(super) fn since(&self, now: Instant, key: &K) -> Option<Duration> {
        self.begun.get(key).map(|(at, _)| now.duration_since(*at))
    }

    /// Removes the operation `key` and returns its start time and value.
    pub(super) fn end(&mut self, key: &K) -> Option<(Instant, V)> {
        self.begun.remove(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_never_ends_is_forgotten_and_memory_stays_bounded() {
        let start = runtime::clock::now();
        let mut begins = StartTimes::default();
        for key in 0..MOST_REMEMBERED {
            begins.begin(start, key, ());
        }
        begins.begin(start, MOST_REMEMBERED, ());
        assert_eq!(begins.since(start, &MOST_REMEMBERED), None);
        let later = start + LONGEST;
        begins.begin(later - SWEEP / 2, MOST_REMEMBERED, ());
        begins.begin(later, MOST_REMEMBERED, ());
        assert_eq!(
            begins.begun.len(),
            MOST_REMEMBERED,
            "no second sweep within the interval"
        );
        begins.begin(later + SWEEP, MOST_REMEMBERED, ());
        assert_eq!(begins.begun.len(), 1);
    }

    #[test]
    fn a_repeated_begin_counts_from_the_first_one_unless_that_came_to_nothing() {
        let start = runtime::clock::now();
        let mut begins = StartTimes::default();
        begins.begin(start, 7, ());
        let later = start + LONGEST / 2;
        begins.begin(later, 7, ());
        assert_eq!(begins.since(later, &7), Some(LONGEST / 2));
        begins.begin(start + LONGEST, 7, ());
        assert_eq!(begins.since(start + LONGEST, &7), Some(Duration::ZERO));
    }
}
