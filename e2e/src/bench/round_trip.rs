//! Measures UDP round-trip time with one datagram in flight.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use runtime::shutdown::Shutdown;

use super::child::go_on;
use super::datagrams::{beside, socket_in};
use super::measure::SMALL;
use super::{FAR, NEAR};
use crate::load::stats::Times;
use crate::traffic::is_late;

/// The UDP port of the echo server.
const PORT: u16 = 9901;
/// The number of initial round trips excluded from the results.
const WARM_UP: usize = 50;
/// The time after which an echo counts as lost.
const LOST: Duration = Duration::from_millis(200);
/// The interval between probes while waiting for the path to come up.
const RETRY: Duration = Duration::from_millis(2);
/// The time after which a measurement starts no more round trips.
const LIMIT: Duration = Duration::from_secs(5);

/// Measures `count` round trips to `destination`, stopping early after 5 s.
pub(super) fn measure(to: Ipv4Addr, count: usize) -> Result<Times> {
    let times = with_answers(LOST, |asking| {
        connect(asking, to)?;
        ask(asking, count)
    })?;
    ensure!(!times.is_empty(), "no UDP echo received from {to}");
    Ok(Times::new(times))
}

/// Sends a datagram to `destination` every 2 ms and returns the time at which the first echo
/// arrives.
pub(super) fn first_answer(
    to: Ipv4Addr,
    limit: Duration,
    shutdown: &Shutdown,
) -> Result<SystemTime> {
    let start = Instant::now();
    with_answers(RETRY, |asking| {
        loop {
            go_on(shutdown)?;
            ensure!(start.elapsed() < limit, "no UDP echo received from {to}");
            // Until the path is up, connecting or sending may fail, and datagrams may be lost.
            let sent = connect(asking, to).is_ok() && asking.send(&[0; SMALL]).is_ok();
            if sent && asking.recv(&mut [0; SMALL]).is_ok() {
                return Ok(SystemTime::now());
            }
            if !sent {
                std::thread::sleep(RETRY);
            }
        }
    })
}

fn connect(asking: &UdpSocket, to: Ipv4Addr) -> Result<()> {
    let connected = asking.connect(SocketAddr::from((to, PORT)));
    connected.with_context(|| format!("failed to connect to {to}"))
}

/// Runs an echo server at the server endpoint and calls `run_client` with a client socket whose
/// read timeout is `timeout`.
fn with_answers<T>(patience: Duration, act: impl FnOnce(&UdpSocket) -> Result<T>) -> Result<T> {
    let answering = socket_in(FAR.namespace, PORT)?;
    answering.set_read_timeout(Some(Duration::from_millis(100)))?;
    let asking = socket_in(NEAR.namespace, 0)?;
    asking.set_read_timeout(Some(patience))?;
    let serve = |stop: &AtomicBool| answer(&answering, stop);
    beside("the echo server", serve, || act(&asking))
}

fn answer(socket: &UdpSocket, stop: &AtomicBool) -> Result<()> {
    let mut datagram = [0; 2048];
    while !stop.load(Ordering::Relaxed) {
        match socket.recv_from(&mut datagram) {
            Ok((length, from)) => {
                socket.send_to(&datagram[..length], from)?;
            }
            Err(error) if is_late(&error) => {}
            Err(error) => return Err(error).context("echo server failed to receive"),
        }
    }
    Ok(())
}

fn ask(socket: &UdpSocket, count: usize) -> Result<Vec<Duration>> {
    let start = Instant::now();
    let mut times = Vec::with_capacity(count);
    for number in 0..WARM_UP + count {
        if start.elapsed() > LIMIT {
            break;
        }
        let mut datagram = [0; SMALL];
        datagram[..8].copy_from_slice(&(number as u64).to_be_bytes());
        let begun = Instant::now();
        socket.send(&datagram)?;
        if answered(socket, &datagram)? && number >= WARM_UP {
            times.push(begun.elapsed());
        }
    }
    Ok(times)
}

/// Waits for the echo of `datagram` and returns whether it arrived in time. Skips late echoes of
/// earlier datagrams.
fn answered(socket: &UdpSocket, datagram: &[u8]) -> Result<bool> {
    let mut answer = [0; 2048];
    loop {
        match socket.recv(&mut answer) {
            Ok(length) if answer[..length] == *datagram => return Ok(true),
            Ok(_) => {}
            Err(error) if is_late(&error) => return Ok(false),
            Err(error) => return Err(error).context("echo client failed to receive"),
        }
    }
}
