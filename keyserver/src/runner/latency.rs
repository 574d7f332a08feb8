//! Tracks the start times of registrations and rekeys for metrics and traces.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Maximum number of tracked start times.
const MAX_TRACKED_OPERATIONS: usize = 4096;
/// Age at which the start time of an unfinished operation may be discarded.
const MAX_OPERATION_AGE: Duration = Duration::from_secs(60);
/// Minimum interval between cleanups of a full `StartTimes` map.
///
/// An attacker can fill the map by spoofing source addresses. Without this limit, every datagram
/// would then trigger a scan for expired entries.
const MIN_CLEANUP_INTERVAL: Duration = Duration::from_secs(1);

/// A bounded map of start times for operations that may never finish.
pub(super) struct StartTimes<K, V = ()> {
    entries: BTreeMap<K, (Instant, V)>,
    last_sweep: Option<Instant>,
}

impl<K, V> Default for StartTimes<K, V> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), last_sweep: None }
    }
}

impl<K: Ord, V> StartTimes<K, V> {
    /// Records an operation's start time and an associated value. Does nothing if the key already
    /// has an unexpired entry.
    pub(super) fn start(&mut self, now: Instant, key: K, value: V) {
        if self.elapsed(now, &key).is_some_and(|age| age >= MAX_OPERATION_AGE) {
            self.entries.remove(&key);
        }
        let due = |swept| now.duration_since(swept) >= MIN_CLEANUP_INTERVAL;
        if self.entries.len() >= MAX_TRACKED_OPERATIONS && self.last_sweep.is_none_or(due) {
            self.last_sweep = Some(now);
            self.entries.retain(|_, (at, _)| now.duration_since(*at) < MAX_OPERATION_AGE);
        }
        if self.entries.len() < MAX_TRACKED_OPERATIONS {
            self.entries.entry(key).or_insert((now, value));
        }
    }

    /// Returns how long ago the given operation started.
    pub(super) fn elapsed(&self, now: Instant, key: &K) -> Option<Duration> {
        self.entries.get(key).map(|(at, _)| now.duration_since(*at))
    }

    /// Stops tracking an operation. Returns its start time and associated value.
    pub(super) fn finish(&mut self, key: &K) -> Option<(Instant, V)> {
        self.entries.remove(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_expire_and_are_bounded() {
        let start = runtime::clock::now();
        let mut start_times = StartTimes::default();
        for key in 0..MAX_TRACKED_OPERATIONS {
            start_times.start(start, key, ());
        }
        start_times.start(start, MAX_TRACKED_OPERATIONS, ());
        assert_eq!(start_times.elapsed(start, &MAX_TRACKED_OPERATIONS), None);
        let later = start + MAX_OPERATION_AGE;
        start_times.start(later - MIN_CLEANUP_INTERVAL / 2, MAX_TRACKED_OPERATIONS, ());
        start_times.start(later, MAX_TRACKED_OPERATIONS, ());
        assert_eq!(
            start_times.entries.len(),
            MAX_TRACKED_OPERATIONS,
            "no second sweep within the interval"
        );
        start_times.start(later + MIN_CLEANUP_INTERVAL, MAX_TRACKED_OPERATIONS, ());
        assert_eq!(start_times.entries.len(), 1);
    }

    #[test]
    fn repeated_start_keeps_first_time_until_expiry() {
        let start = runtime::clock::now();
        let mut start_times = StartTimes::default();
        start_times.start(start, 7, ());
        let later = start + MAX_OPERATION_AGE / 2;
        start_times.start(later, 7, ());
        assert_eq!(start_times.elapsed(later, &7), Some(MAX_OPERATION_AGE / 2));
        start_times.start(start + MAX_OPERATION_AGE, 7, ());
        assert_eq!(start_times.elapsed(start + MAX_OPERATION_AGE, &7), Some(Duration::ZERO));
    }
}
