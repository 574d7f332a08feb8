//! Runs wrk, iperf3 and pgbench in the client pod.

use anyhow::{Context, Result};
use serde_json::Value;

use super::Pair;
use crate::bench::measure::PodTraffic;

/// Returns requests a second, or Gbit/s for a stream.
pub(super) fn measure(pair: &Pair<'_>, traffic: PodTraffic, seconds: u8) -> Result<f64> {
    let host = &pair.host;
    let output = pair.run_in_client(&match traffic {
        PodTraffic::Http { connections } => {
            let warm_up = if connections > 1 { 2 } else { 1 };
            format!(
                "wrk -t1 -c{connections} -d{} -s /tmp/wrk.lua http://{host}:8080/ -- {warm_up} {seconds}",
                warm_up + seconds
            )
        }
        PodTraffic::Stream => format!("iperf3 --client {host} --omit 1 --time {seconds} --json"),
        PodTraffic::Pgbench => {
            format!("pgbench -h {host} -U nonroot -n --select-only -c 8 -T {seconds} postgres")
        }
    })?;
    parse(traffic, &output).with_context(|| format!("the measurement failed: {output}"))
}

fn parse(traffic: PodTraffic, output: &str) -> Option<f64> {
    let number_after = |prefix| {
        let line = output.lines().find_map(|it| it.strip_prefix(prefix))?;
        line.split(' ').next()?.parse().ok()
    };
    let value = match traffic {
        PodTraffic::Http { .. } => number_after("rate = ")?,
        PodTraffic::Pgbench => number_after("tps = ")?,
        PodTraffic::Stream => {
            let report: Value = serde_json::from_str(output).ok()?;
            report["end"]["sum_received"]["bits_per_second"].as_f64()? / 1e9
        }
    };
    (value > 0.0).then_some(value)
}

/// Starts four TCP streams, which run until the pods are deleted.
pub(super) fn start_flood(pair: &Pair<'_>) -> Result<String> {
    let host = &pair.host;
    pair.run_in_client(&format!(
        "iperf3 --client {host} --parallel 4 --time 600 </dev/null >/dev/null 2>&1 &"
    ))
}

/// Fails if the streams have stopped.
pub(super) fn check_flood(pair: &Pair<'_>) -> Result<String> {
    let running = pair.run_in_client("pidof iperf3");
    running.context("the neighbour's streams have stopped")
}
