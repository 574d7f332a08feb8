//! Runs the benchmark: each round applies every load to every data path.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use anyhow::{Context, Result};
use runtime::shutdown::Shutdown;
use testbed::progress::Progress;

use super::child::go_on;
use super::install::Installed;
use super::link::{Link, Turn};
use super::measure::{Effort, LARGE, Load, Measure, SMALL, Sample};
use super::quiet::{DISTURBS, Others};
use super::stream::Streams;
use super::tunnel::{DataPath, Tunnel};
use super::{DESTINATIONS, ENDS, FAR, MANY, datagrams, round_trip, stream};
use crate::load::process::Usage;
use crate::load::stats::Times;

pub use super::statistics::{Ratio, Round, Rounds, Spread};

/// The configuration of a benchmark run.
#[derive(Debug, Clone)]
pub struct Plan {
    /// The data paths in measurement order, each with its installation if it is a third-party VPN.
    pub paths: Vec<(DataPath, Option<Installed>)>,
    pub rounds: u32,
    /// The durations and iteration counts of the loads.
    pub effort: Effort,
    /// The directory containing the getvpn binaries.
    pub programs: PathBuf,
}

/// Runs all rounds. If a data path fails, the failure is reported and the run continues.
///
/// Fails if another benchmark is running, the namespaces cannot be created, or the user interrupts
/// the run.
pub fn run(plan: &Plan, progress: &mut Progress, shutdown: &Shutdown) -> Result<Rounds> {
    let _turn = Turn::take()?;
    let mut rounds = Rounds::default();
    for number in 1..=plan.rounds {
        for (path, installed) in &plan.paths {
            go_on(shutdown)?;
            progress.begin(&format!("round {number} of {}: {path}", plan.rounds));
            let mut round = Round {
                path: *path,
                number,
                samples: Vec::new(),
                failure: None,
            };
            let outcome = measure(plan, installed.as_ref(), &mut round, progress, shutdown);
            go_on(shutdown)?;
            match outcome {
                Ok(()) => progress.done(&told(&round)),
                Err(error) => {
                    progress.failed();
                    progress.line(&format!("      {error:#}"));
                    round.failure = Some(format!("{error:#}"));
                }
            }
            rounds.all.push(round);
        }
    }
    Ok(rounds)
}

/// Sets up one data path, measures it under every load and tears it down.
fn measure(
    plan: &Plan,
    installed: Option<&Installed>,
    round: &mut Round,
    progress: &Progress,
    shutdown: &Shutdown,
) -> Result<()> {
    // Locals drop in reverse order, so the tunnel is torn down before the link.
    let _link = Link::lay(shutdown)?;
    let tunnel = Tunnel::up(round.path, &plan.programs, installed, shutdown)?;
    for load in Load::ALL {
        go_on(shutdown)?;
        progress.update(&format!("({})", load.title()));
        let sample = steady(&plan.effort, &tunnel, load, shutdown)?;
        round.samples.push(sample);
    }
    Ok(())
}

/// Waits for the machine to be idle and takes a sample. Retries once if background CPU usage was
/// too high.
fn steady(effort: &Effort, tunnel: &Tunnel, load: Load, shutdown: &Shutdown) -> Result<Sample> {
    let others = Others::than(&tunnel.daemons());
    let mut repeated = false;
    loop {
        others.wait_for_quiet(effort.quiet, shutdown)?;
        let mark = others.mark();
        let values = sample(effort, tunnel, load, shutdown)?;
        let share = others.share_since(&mark);
        if share > DISTURBS && !repeated && !effort.quiet.is_zero() {
            repeated = true;
            continue;
        }
        return Ok(Sample {
            load,
            values,
            others: share,
            repeated,
        });
    }
}

fn sample(
    effort: &Effort,
    tunnel: &Tunnel,
    load: Load,
    shutdown: &Shutdown,
) -> Result<Vec<(Measure, f64)>> {
    let to = tunnel.destination();
    let daemons = tunnel.daemons();
    let streams = |streams| stream::measure(to, streams, effort.stream_seconds, &daemons, shutdown);
    match load {
        Load::Idle => {
            let mut values = Vec::new();
            if let Tunnel::Ours(members) = tunnel
                && let Some(time) = members.first_packet
            {
                values.push((Measure::FirstPacket, time.as_secs_f64() * 1e3));
            }
            if !daemons.is_empty() {
                let resident = Usage::of(&daemons)?.resident as f64 / ENDS.len() as f64;
                values.push((Measure::Memory, resident / f64::from(1 << 20)));
            }
            Ok(values)
        }
        Load::RoundTrip => {
            let times = round_trip::measure(to, effort.round_trips)?;
            let figures = [Measure::RoundTrip, Measure::RoundTripSlow];
            Ok(percentiles(&times, figures))
        }
        Load::RoundTripLoaded => {
            let times = stream::beside(to, shutdown, || {
                round_trip::measure(to, effort.round_trips / 2)
            })?;
            let figures = [Measure::RoundTripLoaded, Measure::RoundTripLoadedSlow];
            Ok(percentiles(&times, figures))
        }
        Load::Tcp(count) => {
            let flow = streams(Streams::There(count))?;
            let (rate, processor) = match count {
                1 => (Measure::TcpOne, Some(Measure::ProcessorOne)),
                4 => (Measure::TcpFour, Some(Measure::ProcessorFour)),
                _ => (Measure::TcpEight, None),
            };
            let mut values = vec![(rate, flow.rate)];
            values.extend(processor.zip(flow.processor));
            Ok(values)
        }
        Load::TcpBoth => Ok(vec![(Measure::TcpBoth, streams(Streams::Both)?.rate)]),
        Load::WithoutLoss(size) => {
            let measure = if size == LARGE {
                Measure::LargeWithoutLoss
            } else {
                Measure::SmallWithoutLoss
            };
            let rate = datagrams::without_loss(to, size, effort.trial, effort.trials, shutdown)?;
            Ok(vec![(measure, rate)])
        }
        Load::Flood => {
            let trial = datagrams::send(&[to], SMALL, effort.flood, None)?;
            Ok(vec![(Measure::Flood, trial.received)])
        }
        // Skip data paths with overlay addresses, because they do not route the fan-out subnet.
        Load::FloodToMany if to != FAR.outer => Ok(Vec::new()),
        Load::FloodToMany => {
            let (network, _) = MANY
                .split_once('/')
                .context("fan-out subnet is not in CIDR notation")?;
            let first = u32::from(network.parse::<Ipv4Addr>()?) + 1;
            let all: Vec<_> = (first..first + DESTINATIONS).map(Ipv4Addr::from).collect();
            let trial = datagrams::send(&all, SMALL, effort.flood, None)?;
            Ok(vec![(Measure::FloodToMany, trial.received)])
        }
    }
}

/// Returns the median and the 99th percentile in microseconds.
fn percentiles(times: &Times, [median, slow]: [Measure; 2]) -> Vec<(Measure, f64)> {
    let of =
        |(measure, per_mille)| Some((measure, times.percentile(per_mille)?.as_secs_f64() * 1e6));
    let figures = [(median, 500), (slow, 990)];
    figures.into_iter().filter_map(of).collect()
}

/// Formats a one-line summary of `round` for the progress output.
fn told(round: &Round) -> String {
    let value = |measure: Measure| match round.value(measure) {
        Some(value) => measure.shown(value),
        None => "–".to_owned(),
    };
    format!(
        "TCP {} and {} Gbit/s, UDP {} and {} packets/s, round trip {} µs",
        value(Measure::TcpOne),
        value(Measure::TcpFour),
        value(Measure::SmallWithoutLoss),
        value(Measure::LargeWithoutLoss),
        value(Measure::RoundTrip),
    )
}
