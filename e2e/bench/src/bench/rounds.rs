//! Runs the benchmark: each round applies every load to every data path.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use anyhow::{Context, Result};
use runtime::shutdown::Shutdown;
use testbed::progress::Progress;

use super::child::check_interrupted;
use super::install::InstalledVpn;
use super::link::{BenchLock, VethLink};
use super::measure::{BenchMetric, LARGE_PAYLOAD, Load, SMALL_PAYLOAD, Sample, SampleSettings};
use super::quiet::{BackgroundLoad, MAX_BACKGROUND_CPU};
use super::requests::Servers;
use super::stream::Streams;
use super::tunnel::{DataPath, Tunnel};
use super::{
    ENDPOINT_PAIRS, FAN_OUT_DESTINATIONS, FAN_OUT_SUBNET, SERVER, datagrams, round_trip, stream,
};
use crate::load::process::ResourceUsage;
use crate::load::stats::Latencies;

pub use super::statistics::{MetricSummary, Ratio, Round, Rounds};

/// The configuration of a benchmark run.
#[derive(Debug, Clone)]
pub struct BenchPlan {
    /// The data paths in measurement order, each with its installation if it is a third-party VPN.
    pub paths: Vec<(DataPath, Option<InstalledVpn>)>,
    pub rounds: u32,
    pub loads: Vec<Load>,
    /// The durations and iteration counts of the loads.
    pub settings: SampleSettings,
    /// The directory containing the getvpn binaries.
    pub bin_dir: PathBuf,
}

/// Runs all rounds. If a data path fails, the failure is reported and the run continues.
///
/// Fails if another benchmark is running, the namespaces cannot be created, or the user interrupts
/// the run.
pub fn run(plan: &BenchPlan, progress: &mut Progress, shutdown: &Shutdown) -> Result<Rounds> {
    let _lock = BenchLock::acquire()?;
    let paths: Vec<_> = plan.paths.iter().map(|(path, _)| *path).collect();
    alternate(&paths, plan.rounds, progress, shutdown, |index, round, progress| {
        let installed = plan.paths[index].1.as_ref();
        measure_data_path(plan, installed, round, progress, shutdown)
    })
}

/// Calls `measure` with the index of each path in turn, `count` times.
pub(super) fn alternate(
    paths: &[DataPath],
    count: u32,
    progress: &mut Progress,
    shutdown: &Shutdown,
    measure: impl Fn(usize, &mut Round, &Progress) -> Result<()>,
) -> Result<Rounds> {
    let mut rounds = Rounds::default();
    for number in 1..=count {
        for (index, path) in paths.iter().enumerate() {
            check_interrupted(shutdown)?;
            progress.begin_step(&format!("round {number} of {count}: {path}"));
            let mut round = Round { path: *path, number, samples: Vec::new(), failure: None };
            let outcome = measure(index, &mut round, progress);
            check_interrupted(shutdown)?;
            match outcome {
                Ok(()) => progress.finish_step(&format_summary(&round)),
                Err(error) => {
                    progress.fail_step();
                    progress.print_line(&format!("      {error:#}"));
                    round.failure = Some(format!("{error:#}"));
                }
            }
            rounds.all.push(round);
        }
    }
    Ok(rounds)
}

/// Sets up one data path, measures it under every load and tears it down.
fn measure_data_path(
    plan: &BenchPlan,
    installed: Option<&InstalledVpn>,
    round: &mut Round,
    progress: &Progress,
    shutdown: &Shutdown,
) -> Result<()> {
    // Locals drop in reverse order, so the tunnel is torn down before the link.
    let _link = VethLink::create(shutdown)?;
    let tunnel = Tunnel::start(round.path, &plan.bin_dir, installed, shutdown)?;
    for &load in &plan.loads {
        check_interrupted(shutdown)?;
        progress.update_step_text(&format!("({})", load.title()));
        let sample = sample_when_idle(&plan.settings, &tunnel, load, shutdown)?;
        round.samples.push(sample);
    }
    Ok(())
}

/// Takes a sample. If background CPU usage was too high, waits for the machine to be idle and
/// retries once.
fn sample_when_idle(
    settings: &SampleSettings,
    tunnel: &Tunnel,
    load: Load,
    shutdown: &Shutdown,
) -> Result<Sample> {
    let background = BackgroundLoad::excluding(&tunnel.daemon_pids());
    let mut retried = false;
    loop {
        let snapshot = background.snapshot();
        let values = apply_load(settings, tunnel, load, shutdown)?;
        let share = background.cpu_share_since(&snapshot);
        if share > MAX_BACKGROUND_CPU && !retried && !settings.idle_timeout.is_zero() {
            retried = true;
            background.wait_until_idle(settings.idle_timeout, shutdown)?;
            continue;
        }
        return Ok(Sample { title: load.title(), values, background_cpu: share, retried });
    }
}

fn apply_load(
    settings: &SampleSettings,
    tunnel: &Tunnel,
    load: Load,
    shutdown: &Shutdown,
) -> Result<Vec<(BenchMetric, f64)>> {
    let destination = tunnel.destination();
    let daemons = tunnel.daemon_pids();
    let streams = |streams| {
        stream::measure(destination, streams, settings.stream_seconds, &daemons, shutdown)
    };
    match load {
        Load::Requests(load) => Servers::start(destination, daemons, shutdown)?.measure(load),
        Load::Idle => {
            let mut values = Vec::new();
            if let Tunnel::Getvpn(members) = tunnel
                && let Some(time) = members.time_to_first_packet
            {
                values.push((BenchMetric::TimeToFirstPacket, time.as_secs_f64() * 1e3));
            }
            if !daemons.is_empty() {
                let resident = ResourceUsage::from_pids(&daemons)?.rss_bytes as f64
                    / ENDPOINT_PAIRS.len() as f64;
                values.push((BenchMetric::Memory, resident / f64::from(1 << 20)));
            }
            Ok(values)
        }
        Load::RoundTrip => {
            let times = round_trip::measure(destination, settings.round_trips)?;
            let metrics = [BenchMetric::RttMedian, BenchMetric::RttP99];
            Ok(percentiles(&times, metrics))
        }
        Load::RoundTripLoaded => {
            let times = stream::with_background_stream(destination, shutdown, || {
                round_trip::measure(destination, settings.round_trips / 2)
            })?;
            let metrics = [BenchMetric::LoadedRttMedian, BenchMetric::LoadedRttP99];
            Ok(percentiles(&times, metrics))
        }
        Load::Tcp(count) => {
            let flow = streams(Streams::OneWay(count))?;
            let (rate, cpu_metric) = match count {
                1 => (BenchMetric::TcpOneStream, Some(BenchMetric::CpuOneStream)),
                4 => (BenchMetric::TcpFourStreams, Some(BenchMetric::CpuFourStreams)),
                _ => (BenchMetric::TcpEightStreams, None),
            };
            let mut values = vec![(rate, flow.rate)];
            values.extend(cpu_metric.zip(flow.cpu_per_gbit));
            Ok(values)
        }
        Load::TcpBidirectional => {
            Ok(vec![(BenchMetric::TcpBidirectional, streams(Streams::Bidirectional)?.rate)])
        }
        Load::LosslessUdp(size) => {
            let metric = if size == LARGE_PAYLOAD {
                BenchMetric::LosslessRateLarge
            } else {
                BenchMetric::LosslessRateSmall
            };
            let rate = datagrams::max_lossless_rate(
                destination,
                size,
                settings.trial_duration,
                settings.max_trials,
                shutdown,
            )?;
            Ok(vec![(metric, rate)])
        }
        Load::Flood => {
            let trial =
                datagrams::send(&[destination], SMALL_PAYLOAD, settings.flood_duration, None)?;
            Ok(vec![(BenchMetric::Flood, trial.received)])
        }
        // Skip data paths with overlay addresses, because they do not route the fan-out subnet.
        Load::FanOutFlood if destination != SERVER.outer => Ok(Vec::new()),
        Load::FanOutFlood => {
            let (network, _) =
                FAN_OUT_SUBNET.split_once('/').context("fan-out subnet is not in CIDR notation")?;
            let first = u32::from(network.parse::<Ipv4Addr>()?) + 1;
            let all: Vec<_> = (first..first + FAN_OUT_DESTINATIONS).map(Ipv4Addr::from).collect();
            let trial = datagrams::send(&all, SMALL_PAYLOAD, settings.flood_duration, None)?;
            Ok(vec![(BenchMetric::FanOutFlood, trial.received)])
        }
    }
}

/// Returns the median and the 99th percentile in microseconds.
fn percentiles(times: &Latencies, [median, p99]: [BenchMetric; 2]) -> Vec<(BenchMetric, f64)> {
    let to_value =
        |(metric, per_mille)| Some((metric, times.percentile(per_mille)?.as_secs_f64() * 1e6));
    let metrics = [(median, 500), (p99, 990)];
    metrics.into_iter().filter_map(to_value).collect()
}

/// Formats a one-line summary of `round` for the progress output.
fn format_summary(round: &Round) -> String {
    let results = BenchMetric::all().filter_map(|metric| {
        Some(format!(
            "{}: {} {}",
            metric.title(),
            metric.format_value(round.value(metric)?),
            metric.unit()
        ))
    });
    results.take(2).collect::<Vec<_>>().join("; ")
}
