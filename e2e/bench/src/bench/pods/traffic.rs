//! Runs wrk, iperf3 and pgbench in the client pod.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::Value;

use super::Pair;
use crate::bench::pod_load::PodTraffic;
use crate::bench::quiet::BackgroundLoad;
use crate::bench::requests::read_machine_cpu_seconds;

/// Time for `kubectl exec` to start the client, and to spare at the end.
const MARGIN: Duration = Duration::from_millis(400);

pub(super) struct Measurement {
    /// Requests a second, or Gbit/s for a stream.
    pub(super) rate: f64,
    /// The number of requests, including those of the warm-up.
    pub(super) requests: f64,
    /// The number of CPUs that the nodes kept busy.
    pub(super) cpus: f64,
    pub(super) background_cpu: f64,
}

pub(super) fn measure(
    pair: &Pair<'_>,
    traffic: PodTraffic,
    seconds: u8,
    background: &BackgroundLoad,
) -> Result<Measurement> {
    let host = pair.host();
    // Proxies need the time for their handshakes.
    let warm_up = match traffic {
        PodTraffic::Http { connections: 2.. } => 2,
        PodTraffic::Pgbench => 0,
        _ => 1,
    };
    let wrk = |options: &str| {
        let total = warm_up + seconds;
        format!(
            "wrk -t1 {options} -d{total} -s /tmp/wrk.lua http://{host}:8080/ -- {warm_up} {seconds}"
        )
    };
    let script = match traffic {
        PodTraffic::Http { connections } => wrk(&format!("-c{connections}")),
        PodTraffic::NewConnections => wrk("-c16 -H 'Connection: close'"),
        PodTraffic::Stream | PodTraffic::OverLink(_) => {
            format!("iperf3 --client {host} --omit {warm_up} --time {seconds} --json")
        }
        PodTraffic::Pgbench => {
            format!("pgbench -h {host} -U nonroot -n --select-only -c 8 -T {seconds} postgres")
        }
    };
    thread::scope(|scope| {
        let client = scope.spawn(|| pair.run_in_client(&script));
        thread::sleep(Duration::from_secs(warm_up.into()) + MARGIN);
        let snapshot = background.snapshot();
        let start = Instant::now();
        let before = read_machine_cpu_seconds(start)?;
        thread::sleep(Duration::from_secs(seconds.into()).saturating_sub(MARGIN));
        let busy = (read_machine_cpu_seconds(start)? - before) / start.elapsed().as_secs_f64();
        let background_cpu = background.cpu_share_since(&snapshot);
        let output = client.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        let rate = parse(traffic, &output);
        let rate = rate.with_context(|| format!("the measurement failed: {output}"))?;
        Ok(Measurement {
            rate,
            requests: rate * f64::from(warm_up + seconds),
            cpus: busy - background_cpu * thread::available_parallelism()?.get() as f64,
            background_cpu,
        })
    })
}

fn parse(traffic: PodTraffic, output: &str) -> Option<f64> {
    let number_after = |prefix| {
        let line = output.lines().find_map(|it| it.strip_prefix(prefix))?;
        line.split(' ').next()?.parse().ok()
    };
    let value = match traffic {
        PodTraffic::Http { .. } | PodTraffic::NewConnections => number_after("rate = ")?,
        PodTraffic::Pgbench => number_after("tps = ")?,
        PodTraffic::Stream | PodTraffic::OverLink(_) => {
            let report: Value = serde_json::from_str(output).ok()?;
            report["end"]["sum_received"]["bits_per_second"].as_f64()? / 1e9
        }
    };
    (value > 0.0).then_some(value)
}

/// Starts four TCP streams.
pub(super) fn start_flood(pair: &Pair<'_>) -> Result<String> {
    let host = pair.host();
    pair.run_in_client(&format!(
        "iperf3 --client {host} --parallel 4 --time 600 </dev/null >/dev/null 2>&1 &"
    ))
}

/// Fails if the streams have stopped already.
pub(super) fn stop_flood(pair: &Pair<'_>) -> Result<String> {
    let running = pair.run_in_client("kill $(pidof iperf3)");
    running.context("the neighbour's streams have stopped")
}
