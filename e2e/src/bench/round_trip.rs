//! The time of one UDP datagram there and back, one at a time.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use runtime::shutdown::Shutdown;

use super::child::go_on;
use super::datagrams::{beside, socket_in};
use super::measure::SMALL;
use super::{FAR, NEAR};
use crate::load::figures::Times;
use crate::traffic::is_late;

/// UDP port of the end that answers.
const PORT: u16 = 9901;
/// Round trips before the first that counts.
const WARM_UP: usize = 50;
/// When an answer counts as lost.
const LOST: Duration = Duration::from_millis(200);
/// Between two tries on a path that may not be up yet.
const RETRY: Duration = Duration::from_millis(2);
/// When no further round trip begins.
const LIMIT: Duration = Duration::from_secs(5);

/// Times of `count` round trips to `to`, or of as many as 5 s allow.
pub(super) fn measure(to: Ipv4Addr, count: usize) -> Result<Times> {
    let times = with_answers(LOST, |asking| {
        connect(asking, to)?;
        ask(asking, count)
    })?;
    ensure!(!times.is_empty(), "no datagram came back from {to}");
    Ok(Times::new(times))
}

/// When the first datagram to `to` was answered; one is sent every 2 ms until then.
pub(super) fn first_answer(
    to: Ipv4Addr,
    limit: Duration,
    shutdown: &Shutdown,
) -> Result<SystemTime> {
    let start = Instant::now();
    with_answers(RETRY, |asking| {
        loop {
            go_on(shutdown)?;
            ensure!(start.elapsed() < limit, "no datagram came back from {to}");
            // A path that is not up yet may refuse datagrams as well as lose them.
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
    connected.with_context(|| format!("connect to {to}"))
}

/// Calls `act` with a socket of the near end, while the far end answers. A receive call on the socket ends after `patience`.
fn with_answers<T>(patience: Duration, act: impl FnOnce(&UdpSocket) -> Result<T>) -> Result<T> {
    let answering = socket_in(FAR.namespace, PORT)?;
    answering.set_read_timeout(Some(Duration::from_millis(100)))?;
    let asking = socket_in(NEAR.namespace, 0)?;
    asking.set_read_timeout(Some(patience))?;
    let serve = |stop: &AtomicBool| answer(&answering, stop);
    beside("the answering end", serve, || act(&asking))
}

fn answer(socket: &UdpSocket, stop: &AtomicBool) -> Result<()> {
    let mut datagram = [0; 2048];
    while !stop.load(Ordering::Relaxed) {
        match socket.recv_from(&mut datagram) {
            Ok((length, from)) => {
                socket.send_to(&datagram[..length], from)?;
            }
            Err(error) if is_late(&error) => {}
            Err(error) => return Err(error).context("the answering end"),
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

/// Waits for this datagram's answer; one that comes after its time is passed over.
fn answered(socket: &UdpSocket, datagram: &[u8]) -> Result<bool> {
    let mut answer = [0; 2048];
    loop {
        match socket.recv(&mut answer) {
            Ok(length) if answer[..length] == *datagram => return Ok(true),
            Ok(_) => {}
            Err(error) if is_late(&error) => return Ok(false),
            Err(error) => return Err(error).context("the asking end"),
        }
    }
}
