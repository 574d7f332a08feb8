//! Measures TCP throughput with `iperf3` and the CPU time of the data path's daemons. Always uses
//! CUBIC congestion control.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use processes::{Daemon, build_netns_command};
use runtime::shutdown::Shutdown;
use serde_json::Value;

use super::child::{check_interrupted, run};
use super::{CLIENT, SERVER};
use crate::load::process::ResourceUsage;

/// TCP port of `iperf3`.
const PORT: u16 = 5300;
/// TCP state codes as shown in `/proc/net/tcp`.
const LISTENING: &str = "0A";
const ESTABLISHED: &str = "01";
/// The time that an `iperf3` run may take beyond its traffic duration.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(12);
/// The timeout for the `iperf3` server to start listening or to accept connections.
const SERVER_READY_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of one `iperf3` run.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct TcpResult {
    /// Received throughput in Gbit/s, summed over all streams and directions.
    pub rate: f64,
    /// CPU seconds that the daemons used per Gbit, or `None` if the data path has no daemons.
    pub cpu_per_gbit: Option<f64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Streams {
    /// The given number of streams from client to server.
    OneWay(u8),
    /// One stream in each direction simultaneously.
    Bidirectional,
}

/// Measures TCP throughput to `destination` for `seconds`.
pub(super) fn measure(
    destination: Ipv4Addr,
    streams: Streams,
    seconds: u8,
    daemons: &[u32],
    shutdown: &Shutdown,
) -> Result<TcpResult> {
    let directory = create_temp_dir()?;
    let _server = start_server(directory.path(), shutdown)?;
    let mut command = client_command(destination, seconds.into());
    match streams {
        Streams::OneWay(count) => command.args(["-J", "-P", &count.to_string()]),
        Streams::Bidirectional => command.args(["-J", "-P", "1", "--bidir"]),
    };
    let timeout = Duration::from_secs(seconds.into()) + TIMEOUT_MARGIN;
    let before = ResourceUsage::from_pids(daemons)?;
    let report = run(&mut command, timeout, shutdown)?;
    let cpu_time = ResourceUsage::from_pids(daemons)?.cpu_time - before.cpu_time;
    let report = serde_json::from_str(&report).context("failed to parse the iperf3 report")?;
    let (rate, gigabits) =
        parse_throughput(&report, streams).context("iperf3 reports no received bytes")?;
    ensure!(gigabits > 0.0, "iperf3 transferred no data");
    Ok(TcpResult {
        rate,
        cpu_per_gbit: (!daemons.is_empty()).then(|| cpu_time.as_secs_f64() / gigabits),
    })
}

/// Runs `action` while one TCP stream to `destination` loads the path, and returns its result.
pub(super) fn with_background_stream<T>(
    destination: Ipv4Addr,
    shutdown: &Shutdown,
    action: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let directory = create_temp_dir()?;
    let server = start_server(directory.path(), shutdown)?;
    // A 600 s stream outlasts any measurement. The client is stopped when this function returns.
    let mut client =
        Daemon::start(&mut client_command(destination, 600), &directory.path().join("client"))?;
    // Wait for two connections: the `iperf3` control connection and the data stream.
    wait_for_sockets(&server, ESTABLISHED, 2, shutdown)?;
    let outcome = action()?;
    ensure!(!client.has_exited(), "iperf3 exited early: {}", client.log_tail());
    Ok(outcome)
}

fn client_command(destination: Ipv4Addr, seconds: u16) -> Command {
    let mut command = build_netns_command(CLIENT.namespace, "iperf3");
    command.args(["-c", &destination.to_string(), "-p", &PORT.to_string()]);
    command.args(["-t", &seconds.to_string()]);
    command.args(["-C", "cubic", "--connect-timeout", "3000"]);
    command
}

fn create_temp_dir() -> Result<tempfile::TempDir> {
    let mut builder = tempfile::Builder::new();
    Ok(builder.prefix("getvpn-bench-iperf3-").tempdir()?)
}

/// Starts a one-shot `iperf3` server and waits until it listens. Polls `/proc`, because a probe
/// connection would use up the server's only session.
fn start_server(directory: &Path, shutdown: &Shutdown) -> Result<Daemon> {
    let mut command = build_netns_command(SERVER.namespace, "iperf3");
    command.args(["-s", "-1", "-p", &PORT.to_string()]);
    let server = Daemon::start(&mut command, &directory.join("log"))?;
    wait_for_sockets(&server, LISTENING, 1, shutdown)?;
    Ok(server)
}

/// Extracts the receive rate in Gbit/s and the received volume in Gbit from an `iperf3` report.
fn parse_throughput(report: &Value, streams: Streams) -> Option<(f64, f64)> {
    let read_sum = |key: &str| {
        let sum = report.get("end")?.get(key)?;
        let rate = sum.get("bits_per_second")?.as_f64()? / 1e9;
        Some((rate, rate * sum.get("seconds")?.as_f64()?))
    };
    let forward = read_sum("sum_received")?;
    match streams {
        Streams::OneWay(_) => Some(forward),
        Streams::Bidirectional => {
            let reverse = read_sum("sum_received_bidir_reverse")?;
            Some((forward.0 + reverse.0, forward.1 + reverse.1))
        }
    }
}

/// Waits until the server has at least `count` sockets in TCP state `state`.
fn wait_for_sockets(server: &Daemon, state: &str, count: usize, shutdown: &Shutdown) -> Result<()> {
    let deadline = Instant::now() + SERVER_READY_TIMEOUT;
    while count_sockets(server.id(), state) < count {
        check_interrupted(shutdown)?;
        ensure!(Instant::now() < deadline, "iperf3 is not ready: {}", server.log_tail());
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

/// Counts the `iperf3` server sockets in `state` in the network namespace of process `pid`.
fn count_sockets(pid: u32, state: &str) -> usize {
    let tables = ["tcp", "tcp6"].into_iter().filter_map(|table| {
        fs::read_to_string(Path::new("/proc").join(format!("{pid}/net/{table}"))).ok()
    });
    tables.map(|table| count_rows_in_state(&table, state)).sum()
}

/// Counts the rows of a `/proc/net/tcp` table that have the `iperf3` port as local port and are in
/// `state`.
fn count_rows_in_state(table: &str, state: &str) -> usize {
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
        assert_eq!(parse_throughput(&report, Streams::OneWay(4)), Some((2.0, 8.0)));
        assert_eq!(parse_throughput(&report, Streams::Bidirectional), Some((3.0, 12.0)));
        assert_eq!(parse_throughput(&json!({ "error": "no" }), Streams::OneWay(1)), None);
    }

    #[test]
    fn counts_only_sockets_with_matching_port_and_state() {
        let head = "  sl  local_address rem_address   st tx_queue\n";
        let line = |local: &str, state: &str| {
            format!("{head}   0: 00000000:{local} 00000000:0000 {state} 00000000:00000000\n")
        };
        assert_eq!(count_rows_in_state(&line("14B4", "0A"), LISTENING), 1);
        assert_eq!(count_rows_in_state(&line("14B4", "06"), LISTENING), 0);
        assert_eq!(count_rows_in_state(&line("14B5", "0A"), LISTENING), 0);
        assert_eq!(count_rows_in_state(head, LISTENING), 0);
    }
}
