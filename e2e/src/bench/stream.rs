//! Measures TCP throughput with `iperf3` and the CPU time of the data path's daemons. Always uses
//! CUBIC congestion control.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use processes::{Daemon, inside};
use runtime::shutdown::Shutdown;
use serde_json::Value;

use super::child::{go_on, run};
use super::{FAR, NEAR};
use crate::load::process::Usage;

/// TCP port of `iperf3`.
const PORT: u16 = 5300;
/// TCP state codes as shown in `/proc/net/tcp`.
const LISTENING: &str = "0A";
const ESTABLISHED: &str = "01";
/// The time that an `iperf3` run may take beyond its traffic duration.
const SLACK: Duration = Duration::from_secs(12);
/// The timeout for the `iperf3` server to start listening or to accept connections.
const PATIENCE: Duration = Duration::from_secs(5);

/// The result of one `iperf3` run.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Flow {
    /// Received throughput in Gbit/s, summed over all streams and directions.
    pub rate: f64,
    /// CPU seconds that the daemons used per Gbit, or `None` if the data path has no daemons.
    pub processor: Option<f64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Streams {
    /// The given number of streams from client to server.
    There(u8),
    /// One stream in each direction simultaneously.
    Both,
}

/// Measures TCP throughput to `destination` for `seconds`.
pub(super) fn measure(
    to: Ipv4Addr,
    streams: Streams,
    seconds: u8,
    daemons: &[u32],
    shutdown: &Shutdown,
) -> Result<Flow> {
    let directory = directory()?;
    let _server = serve(directory.path(), shutdown)?;
    let mut command = client(to, seconds.into());
    match streams {
        Streams::There(count) => command.args(["-J", "-P", &count.to_string()]),
        Streams::Both => command.args(["-J", "-P", "1", "--bidir"]),
    };
    let limit = Duration::from_secs(seconds.into()) + SLACK;
    let before = Usage::of(daemons)?;
    let told = run(&mut command, limit, shutdown)?;
    let spent = Usage::of(daemons)?.processor - before.processor;
    let told = serde_json::from_str(&told).context("failed to parse the iperf3 report")?;
    let (rate, gigabits) = carried(&told, streams).context("iperf3 reports no received bytes")?;
    ensure!(gigabits > 0.0, "iperf3 transferred no data");
    Ok(Flow {
        rate,
        processor: (!daemons.is_empty()).then(|| spent.as_secs_f64() / gigabits),
    })
}

/// Runs `action` while one TCP stream to `destination` loads the path, and returns its result.
pub(super) fn beside<T>(
    to: Ipv4Addr,
    shutdown: &Shutdown,
    act: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let directory = directory()?;
    let server = serve(directory.path(), shutdown)?;
    // A 600 s stream outlasts any measurement. The client is stopped when this function returns.
    let mut client = Daemon::start(&mut client(to, 600), &directory.path().join("client"))?;
    // Wait for two connections: the `iperf3` control connection and the data stream.
    wait_for_sockets(&server, ESTABLISHED, 2, shutdown)?;
    let outcome = act()?;
    ensure!(
        !client.has_ended(),
        "iperf3 exited early: {}",
        client.said()
    );
    Ok(outcome)
}

fn client(to: Ipv4Addr, seconds: u16) -> Command {
    let mut command = inside(NEAR.namespace, "iperf3");
    command.args(["-c", &to.to_string(), "-p", &PORT.to_string()]);
    command.args(["-t", &seconds.to_string()]);
    command.args(["-C", "cubic", "--connect-timeout", "3000"]);
    command
}

fn directory() -> Result<tempfile::TempDir> {
    let mut builder = tempfile::Builder::new();
    Ok(builder.prefix("getvpn-bench-iperf3-").tempdir()?)
}

/// Starts a one-shot `iperf3` server and waits until it listens. Polls `/proc`, because a probe
/// connection would use up the server's only session.
fn serve(directory: &Path, shutdown: &Shutdown) -> Result<Daemon> {
    let mut command = inside(FAR.namespace, "iperf3");
    command.args(["-s", "-1", "-p", &PORT.to_string()]);
    let server = Daemon::start(&mut command, &directory.join("log"))?;
    wait_for_sockets(&server, LISTENING, 1, shutdown)?;
    Ok(server)
}

/// Extracts the receive rate in Gbit/s and the received volume in Gbit from an `iperf3` report.
fn carried(report: &Value, streams: Streams) -> Option<(f64, f64)> {
    let one = |key: &str| {
        let sum = report.get("end")?.get(key)?;
        let rate = sum.get("bits_per_second")?.as_f64()? / 1e9;
        Some((rate, rate * sum.get("seconds")?.as_f64()?))
    };
    let there = one("sum_received")?;
    match streams {
        Streams::There(_) => Some(there),
        Streams::Both => {
            let back = one("sum_received_bidir_reverse")?;
            Some((there.0 + back.0, there.1 + back.1))
        }
    }
}

/// Waits until the server has at least `count` sockets in TCP state `state`.
fn wait_for_sockets(server: &Daemon, state: &str, count: usize, shutdown: &Shutdown) -> Result<()> {
    let deadline = Instant::now() + PATIENCE;
    while sockets(server.id(), state) < count {
        go_on(shutdown)?;
        ensure!(
            Instant::now() < deadline,
            "iperf3 is not ready: {}",
            server.said()
        );
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

/// Counts the `iperf3` server sockets in `state` in the network namespace of process `pid`.
fn sockets(process: u32, state: &str) -> usize {
    let tables = ["tcp", "tcp6"].into_iter().filter_map(|table| {
        fs::read_to_string(Path::new("/proc").join(format!("{process}/net/{table}"))).ok()
    });
    tables.map(|table| in_state(&table, state)).sum()
}

/// Counts the rows of a `/proc/net/tcp` table that have the `iperf3` port as local port and are in
/// `state`.
fn in_state(table: &str, state: &str) -> usize {
    let port = format!(":{PORT:04X}");
    let lines = table.lines().filter(|line| {
        let mut words = line.split_whitespace().skip(1);
        words.next().is_some_and(|local| local.ends_with(&port)) && words.nth(1) == Some(state)
    });
    lines.count()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn both_directions_are_added_up() {
        let report = json!({ "end": {
            "sum_received": { "bits_per_second": 2e9, "seconds": 4.0 },
            "sum_received_bidir_reverse": { "bits_per_second": 1e9, "seconds": 4.0 },
        }});
        assert_eq!(carried(&report, Streams::There(4)), Some((2.0, 8.0)));
        assert_eq!(carried(&report, Streams::Both), Some((3.0, 12.0)));
        assert_eq!(carried(&json!({ "error": "no" }), Streams::There(1)), None);
    }

    #[test]
    fn only_a_socket_on_the_port_in_that_state_counts() {
        let head = "  sl  local_address rem_address   st tx_queue\n";
        let line = |local: &str, state: &str| {
            format!("{head}   0: 00000000:{local} 00000000:0000 {state} 00000000:00000000\n")
        };
        assert_eq!(in_state(&line("14B4", "0A"), LISTENING), 1);
        assert_eq!(in_state(&line("14B4", "06"), LISTENING), 0);
        assert_eq!(in_state(&line("14B5", "0A"), LISTENING), 0);
        assert_eq!(in_state(head, LISTENING), 0);
    }
}
