//! Computes medians, ranges and ratios across benchmark rounds.

use super::measure::{BenchMetric, Sample};
use super::tunnel::DataPath;
use crate::load::stats::median;

/// The results of one data path in one round.
#[derive(Debug, Clone)]
pub struct Round {
    pub path: DataPath,
    /// The round number, starting at 1.
    pub number: u32,
    /// One sample for each completed load.
    pub samples: Vec<Sample>,
    /// The error that aborted this round, if any.
    pub failure: Option<String>,
}

impl Round {
    pub(super) fn value(&self, metric: BenchMetric) -> Option<f64> {
        self.samples
            .iter()
            .flat_map(|sample| &sample.values)
            .find_map(|(sampled, value)| (*sampled == metric).then_some(*value))
    }
}

/// The median and range of a metric across all rounds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct MetricSummary {
    pub median: f64,
    pub min: f64,
    pub max: f64,
    /// The number of rounds that produced a value.
    pub rounds: usize,
}

/// The ratio of a metric between two data paths. Above 1, the first path has the higher value,
/// which is better or worse depending on the metric.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Ratio {
    pub medians: f64,
    /// The ratio in the round least favourable to the first data path.
    pub worst: f64,
}

#[derive(Debug, Clone, Default)]
pub struct Rounds {
    /// All rounds, in measurement order.
    pub all: Vec<Round>,
}

impl Rounds {
    /// Returns the data paths that produced at least one sample, in measurement order.
    pub fn paths(&self) -> Vec<DataPath> {
        let mut paths: Vec<DataPath> = Vec::new();
        for round in &self.all {
            if !round.samples.is_empty() && !paths.contains(&round.path) {
                paths.push(round.path);
            }
        }
        paths
    }

    /// Returns the metrics that any round measured.
    pub(super) fn metrics(&self) -> impl Iterator<Item = BenchMetric> {
        BenchMetric::all()
            .filter(|metric| self.all.iter().any(|round| round.value(*metric).is_some()))
    }

    /// Returns the median and range of `metric` for `path`, or `None` if no round measured it.
    pub fn summary(&self, path: DataPath, metric: BenchMetric) -> Option<MetricSummary> {
        let mut values: Vec<f64> = self
            .all
            .iter()
            .filter(|round| round.path == path)
            .filter_map(|round| round.value(metric))
            .collect();
        values.sort_by(f64::total_cmp);
        Some(MetricSummary {
            median: median(&values)?,
            min: *values.first()?,
            max: *values.last()?,
            rounds: values.len(),
        })
    }

    /// Returns the ratio of `first` to `second` for `metric`, or `None` if no round measured both.
    pub fn ratio(&self, first: DataPath, second: DataPath, metric: BenchMetric) -> Option<Ratio> {
        let value_in_round = |path: DataPath, number: u32| {
            self.all
                .iter()
                .find(|round| round.path == path && round.number == number)?
                .value(metric)
        };
        let rounds = self.all.iter().filter(|round| round.path == first);
        let ratios = rounds.filter_map(|round| {
            let numerator = round.value(metric)?;
            let denominator = value_in_round(second, round.number)?;
            (denominator > 0.0).then(|| numerator / denominator)
        });
        let worst = if metric.higher_is_better() {
            ratios.reduce(f64::min)
        } else {
            ratios.reduce(f64::max)
        };
        let denominator = self.summary(second, metric)?.median;
        if denominator <= 0.0 {
            return None;
        }
        Some(Ratio { medians: self.summary(first, metric)?.median / denominator, worst: worst? })
    }

    /// Returns the peak background CPU share, the number of noisy samples and the total number of
    /// samples. Discarded attempts are not counted.
    pub fn background_load_stats(&self) -> (f64, usize, usize) {
        let samples = || self.all.iter().flat_map(|round| &round.samples);
        let largest = samples().map(|sample| sample.background_cpu).fold(0.0, f64::max);
        let noisy =
            samples().filter(|sample| sample.background_cpu > super::quiet::MAX_BACKGROUND_CPU);
        (largest, noisy.count(), samples().count())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::install::ThirdPartyVpn;
    use super::super::measure::Load;
    use super::*;

    pub(in super::super) const WIREGUARD: DataPath =
        DataPath::ThirdParty(ThirdPartyVpn::WireguardGo);

    /// Builds rounds for getvpn and WireGuard from pairs of throughput and round-trip time.
    pub(in super::super) fn rounds(getvpn: &[(f64, f64)], wireguard: &[(f64, f64)]) -> Rounds {
        let mut all = Vec::new();
        for (path, values) in [(DataPath::Getvpn, getvpn), (WIREGUARD, wireguard)] {
            for (number, (rate, time)) in (1..).zip(values) {
                all.push(Round {
                    path,
                    number,
                    samples: vec![Sample {
                        title: Load::Tcp(1).title(),
                        values: vec![
                            (BenchMetric::TcpOneStream, *rate),
                            (BenchMetric::RttMedian, *time),
                        ],
                        background_cpu: 0.01,
                        retried: false,
                    }],
                    failure: None,
                });
            }
        }
        Rounds { all }
    }

    #[test]
    fn computes_median_and_range_across_rounds() {
        assert_eq!(median(&[]), None);
        assert_eq!(median(&[3.0]), Some(3.0));
        assert_eq!(median(&[1.0, 3.0]), Some(2.0));
        assert_eq!(median(&[9.0, 1.0, 2.0]), Some(2.0));
        let rounds = rounds(&[(9.0, 1.0), (1.0, 1.0), (2.0, 1.0)], &[]);
        let spread = rounds.summary(DataPath::Getvpn, BenchMetric::TcpOneStream);
        let expected = MetricSummary { median: 2.0, min: 1.0, max: 9.0, rounds: 3 };
        assert_eq!(spread, Some(expected));
        assert_eq!(rounds.summary(WIREGUARD, BenchMetric::TcpOneStream), None);
    }

    #[test]
    fn worst_ratio_depends_on_whether_higher_is_better() {
        let rounds = rounds(
            &[(8.0, 100.0), (9.0, 150.0), (6.0, 90.0)],
            &[(4.0, 200.0), (3.0, 100.0), (4.0, 180.0)],
        );
        let ratio_for = |metric| rounds.ratio(DataPath::Getvpn, WIREGUARD, metric);
        let expected = Ratio { medians: 2.0, worst: 1.5 };
        assert_eq!(ratio_for(BenchMetric::TcpOneStream), Some(expected));
        let rtt = ratio_for(BenchMetric::RttMedian).expect("both paths measured the RTT");
        assert_eq!(rtt.worst, 1.5);
        assert!((rtt.medians - 100.0 / 180.0).abs() < 1e-9);
    }

    #[test]
    fn only_rounds_that_both_finished_are_compared() {
        let rounds = rounds(&[(8.0, 1.0), (1.0, 1.0)], &[(4.0, 1.0)]);
        let ratio = rounds.ratio(DataPath::Getvpn, WIREGUARD, BenchMetric::TcpOneStream);
        assert_eq!(ratio.map(|it| it.worst), Some(2.0));
        assert_eq!(rounds.ratio(DataPath::Getvpn, WIREGUARD, BenchMetric::Flood), None);
        assert_eq!(rounds.ratio(DataPath::Getvpn, DataPath::Veth, BenchMetric::TcpOneStream), None);
    }
}
