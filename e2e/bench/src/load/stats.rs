//! Statistics for load tests: latency percentiles and failure counts.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// A sorted list of measured latencies.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Latencies {
    sorted: Vec<Duration>,
}

impl Latencies {
    /// Creates the list from unsorted latencies.
    pub fn new(mut times: Vec<Duration>) -> Self {
        times.sort_unstable();
        Self { sorted: times }
    }

    pub fn len(&self) -> usize {
        self.sorted.len()
    }

    /// Returns whether no latencies were recorded.
    pub fn is_empty(&self) -> bool {
        self.sorted.is_empty()
    }

    /// Returns the time by which `per_mille` thousandths of `total` expected events had
    /// completed (nearest rank), or `None` if too few completed.
    pub fn percentile_of_total(&self, per_mille: usize, total: usize) -> Option<Duration> {
        let rank = total.saturating_mul(per_mille).div_ceil(1000).max(1);
        self.sorted.get(rank - 1).copied()
    }

    /// Returns a latency percentile, specified in thousandths (990 is the 99th percentile).
    pub fn percentile(&self, per_mille: usize) -> Option<Duration> {
        self.percentile_of_total(per_mille, self.len())
    }

    pub fn max_latency(&self) -> Option<Duration> {
        self.sorted.last().copied()
    }
}

/// Returns the median of `values`, averaging the two middle values if the length is even.
pub(crate) fn median(values: &[f64]) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    let upper = *sorted.get(middle)?;
    if sorted.len().is_multiple_of(2) {
        return Some(f64::midpoint(*sorted.get(middle.checked_sub(1)?)?, upper));
    }
    Some(upper)
}

/// Failure counts by reason.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Failures {
    by_reason: BTreeMap<String, usize>,
}

impl Failures {
    pub fn add(&mut self, reason: String) {
        *self.by_reason.entry(reason).or_default() += 1;
    }

    pub fn total(&self) -> usize {
        self.by_reason.values().sum()
    }
}

impl fmt::Display for Failures {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.by_reason.is_empty() {
            return formatter.write_str("none");
        }
        for (position, (reason, count)) in self.by_reason.iter().enumerate() {
            let separator = if position == 0 { "" } else { "; " };
            write!(formatter, "{separator}{count} × {reason}")?;
        }
        Ok(())
    }
}

/// Formats a duration in milliseconds, or a dash for `None`.
pub fn format_millis(time: Option<Duration>) -> String {
    time.map_or_else(|| "–".to_owned(), |time| format!("{:.1} ms", time.as_secs_f64() * 1e3))
}

/// Returns the rate of `count` events over `time` in events per second, or zero if `time` is zero.
pub fn per_second(count: usize, time: Duration) -> f64 {
    if time.is_zero() {
        return 0.0;
    }
    // The cast to `f64` is exact for up to 2⁵³ events.
    count as f64 / time.as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(milliseconds: impl IntoIterator<Item = u64>) -> Latencies {
        Latencies::new(milliseconds.into_iter().map(Duration::from_millis).collect())
    }

    #[test]
    fn percentiles_use_nearest_rank() {
        let hundred = times((1..=100).rev());
        assert_eq!(hundred.percentile(500), Some(Duration::from_millis(50)));
        assert_eq!(hundred.percentile(990), Some(Duration::from_millis(99)));
        assert_eq!(hundred.percentile(999), Some(Duration::from_millis(100)));
        assert_eq!(hundred.max_latency(), Some(Duration::from_millis(100)));
        assert_eq!(times([7]).percentile(500), Some(Duration::from_millis(7)));
        assert_eq!(times([]).percentile(500), None);
    }

    #[test]
    fn percentile_of_total_is_none_if_too_few_completed() {
        let nine_of_ten = times(1..=9);
        assert_eq!(nine_of_ten.percentile_of_total(500, 10), Some(Duration::from_millis(5)));
        assert_eq!(nine_of_ten.percentile_of_total(900, 10), Some(Duration::from_millis(9)));
        assert_eq!(nine_of_ten.percentile_of_total(999, 10), None);
    }

    #[test]
    fn failures_are_counted_by_reason() {
        let mut failures = Failures::default();
        assert_eq!(failures.to_string(), "none");
        for reason in ["no answer", "refused", "no answer"] {
            failures.add(reason.to_owned());
        }
        assert_eq!(failures.total(), 3);
        assert_eq!(failures.to_string(), "2 × no answer; 1 × refused");
    }

    #[test]
    fn computes_rates_and_formats_milliseconds() {
        assert!((per_second(500, Duration::from_millis(250)) - 2000.0).abs() < 1e-9);
        assert!(per_second(5, Duration::ZERO).abs() < f64::EPSILON);
        assert_eq!(format_millis(Some(Duration::from_micros(1250))), "1.2 ms".to_owned());
        assert_eq!(format_millis(None), "–");
    }
}
