//! Measures UDP round-trip time with one datagram in flight.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use e2e::traffic::is_timeout;
use runtime::shutdown::Shutdown;

use super::child::check_interrupted;
use super::datagrams::{bind_in_namespace, with_server_thread};
use super::measure::SMALL_PAYLOAD;
use super::{CLIENT, SERVER};
use crate::load::stats::Latencies;

/// The UDP port of the echo server.
const PORT: u16 = 9901;
/// The number of initial round trips excluded from the results.
const WARM_UP_ROUND_TRIPS: usize = 50;
/// The time after which an echo counts as lost.
const ECHO_TIMEOUT: Duration = Duration::from_millis(200);
/// The interval between probes while waiting for the path to come up.
const RETRY_INTERVAL: Duration = Duration::from_millis(2);
/// The time after which a measurement starts no more round trips.
const MAX_DURATION: Duration = Duration::from_secs(5);

/// Measures `count` round trips to `destination`, stopping early after 5 s.
pub(super) fn measure(destination: Ipv4Addr, count: usize) -> Result<Latencies> {
    let times = with_echo_server(ECHO_TIMEOUT, |client| {
        connect(client, destination)?;
        time_round_trips(client, count)
    })?;
    ensure!(!times.is_empty(), "no UDP echo received from {destination}");
    Ok(Latencies::new(times))
}

/// Sends a datagram to `destination` every 2 ms and returns the time at which the first echo
/// arrives.
pub(super) fn wait_for_first_echo(
    destination: Ipv4Addr,
    timeout: Duration,
    shutdown: &Shutdown,
) -> Result<SystemTime> {
    let start = Instant::now();
    with_echo_server(RETRY_INTERVAL, |client| {
        loop {
            check_interrupted(shutdown)?;
            ensure!(start.elapsed() < timeout, "no UDP echo received from {destination}");
            // Until the path is up, connecting or sending may fail, and datagrams may be lost.
            let sent =
                connect(client, destination).is_ok() && client.send(&[0; SMALL_PAYLOAD]).is_ok();
            if sent && client.recv(&mut [0; SMALL_PAYLOAD]).is_ok() {
                return Ok(SystemTime::now());
            }
            if !sent {
                std::thread::sleep(RETRY_INTERVAL);
            }
        }
    })
}

fn connect(client: &UdpSocket, destination: Ipv4Addr) -> Result<()> {
    let connected = client.connect(SocketAddr::from((destination, PORT)));
    connected.with_context(|| format!("failed to connect to {destination}"))
}

/// Runs an echo server at the server endpoint and calls `run_client` with a client socket whose
/// read timeout is `timeout`.
fn with_echo_server<T>(
    timeout: Duration,
    run_client: impl FnOnce(&UdpSocket) -> Result<T>,
) -> Result<T> {
    let server = bind_in_namespace(SERVER.namespace, PORT)?;
    server.set_read_timeout(Some(Duration::from_millis(100)))?;
    let client = bind_in_namespace(CLIENT.namespace, 0)?;
    client.set_read_timeout(Some(timeout))?;
    let serve = |stop: &AtomicBool| serve_echo(&server, stop);
    with_server_thread("the echo server", serve, || run_client(&client))
}

fn serve_echo(socket: &UdpSocket, stop: &AtomicBool) -> Result<()> {
    let mut datagram = [0; 2048];
    while !stop.load(Ordering::Relaxed) {
        match socket.recv_from(&mut datagram) {
            Ok((length, from)) => {
                socket.send_to(&datagram[..length], from)?;
            }
            Err(error) if is_timeout(&error) => {}
            Err(error) => return Err(error).context("echo server failed to receive"),
        }
    }
    Ok(())
}

fn time_round_trips(socket: &UdpSocket, count: usize) -> Result<Vec<Duration>> {
    let start = Instant::now();
    let mut times = Vec::with_capacity(count);
    for number in 0..WARM_UP_ROUND_TRIPS + count {
        if start.elapsed() > MAX_DURATION {
            break;
        }
        let mut datagram = [0; SMALL_PAYLOAD];
        datagram[..8].copy_from_slice(&(number as u64).to_be_bytes());
        let sent_at = Instant::now();
        socket.send(&datagram)?;
        if receive_echo(socket, &datagram)? && number >= WARM_UP_ROUND_TRIPS {
            times.push(sent_at.elapsed());
        }
    }
    Ok(times)
}

/// Waits for the echo of `datagram` and returns whether it arrived in time. Skips late echoes of
/// earlier datagrams.
fn receive_echo(socket: &UdpSocket, datagram: &[u8]) -> Result<bool> {
    let mut response = [0; 2048];
    loop {
        match socket.recv(&mut response) {
            Ok(length) if response[..length] == *datagram => return Ok(true),
            Ok(_) => {}
            Err(error) if is_timeout(&error) => return Ok(false),
            Err(error) => return Err(error).context("echo client failed to receive"),
        }
    }
}
