//! UDP load generator: sends datagrams at a fixed or unlimited rate and counts how many arrive.
//!
//! Like a performance-oriented application, the sender passes eight datagrams per `sendmmsg` call.
//! It paces these batches by the clock. The receiver reads up to 64 datagrams per call from a
//! socket buffer much larger than a burst. Each socket is created by a short-lived thread inside
//! the network namespace and stays in that namespace.

use std::io::{IoSlice, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use nix::errno::Errno;
use nix::sys::socket::{
    MsgFlags, MultiHeaders, SockaddrIn, recvmmsg, sendmmsg, setsockopt, sockopt,
};
use runtime::shutdown::Shutdown;
use testbed::namespace;

use super::child::check_interrupted;
use super::search::{RateSearch, Trial};
use super::{CLIENT, SERVER};

/// UDP port of the receiver.
const PORT: u16 = 9900;
/// The size of the socket receive buffer in bytes.
const RECEIVE_BUFFER_SIZE: usize = 16 << 20;
/// The size of the socket send buffer in bytes.
const SEND_BUFFER_SIZE: usize = 4 << 20;
/// The number of datagrams per `sendmmsg` call at rates below [`LARGE_BATCH_MIN_RATE`].
const SMALL_BATCH_SIZE: usize = 8;
const LARGE_BATCH_SIZE: usize = 32;
/// The rate, in datagrams per second, at which the sender switches to large batches.
const LARGE_BATCH_MIN_RATE: f64 = 400_000.0;
/// The maximum number of datagrams per `recvmmsg` call.
const RECEIVE_BATCH_SIZE: usize = 64;
const DATAGRAM_BUFFER_SIZE: usize = 2048;
/// The time the sender busy-waits before a batch is due. It sleeps only through longer waits and
/// wakes up this much early.
const SPIN_DURATION: Duration = Duration::from_micros(100);
/// The poll interval and maximum number of polls while waiting for queued datagrams to arrive.
const DRAIN_POLLING: (Duration, u32) = (Duration::from_millis(40), 20);

/// Sends `size`-byte datagrams round-robin to `destinations` for `duration`, at `rate` per second
/// or unpaced if `rate` is `None`.
pub(super) fn send(
    destinations: &[Ipv4Addr],
    size: usize,
    duration: Duration,
    rate: Option<f64>,
) -> Result<Trial> {
    let receiver = bind_in_namespace(SERVER.namespace, PORT)?;
    setsockopt(&receiver, sockopt::RcvBufForce, &RECEIVE_BUFFER_SIZE)
        .context("failed to set the receive buffer size")?;
    receiver.set_read_timeout(Some(Duration::from_millis(50)))?;
    let socket = bind_in_namespace(CLIENT.namespace, 0)?;
    setsockopt(&socket, sockopt::SndBufForce, &SEND_BUFFER_SIZE)
        .context("failed to set the send buffer size")?;
    if let [only] = destinations {
        socket
            .connect(SocketAddr::from((*only, PORT)))
            .with_context(|| format!("failed to connect to {only}"))?;
    }
    let received = AtomicU64::new(0);
    let receive = |stop: &AtomicBool| count_received(&receiver, &received, stop);
    let (sent, elapsed) = with_server_thread("the receiver", receive, || {
        send_paced(&socket, destinations, size, duration, rate).inspect(|_| drain(&received))
    })?;
    let seconds = elapsed.as_secs_f64();
    Ok(Trial { sent: sent as f64 / seconds, received: received.into_inner() as f64 / seconds })
}

/// Finds the highest lossless rate in datagrams per second. Runs one unpaced trial, then up to
/// `trials` paced trials of `duration` each.
pub(super) fn max_lossless_rate(
    destination: Ipv4Addr,
    size: usize,
    duration: Duration,
    trials: u32,
    shutdown: &Shutdown,
) -> Result<f64> {
    let mut search = RateSearch::from_flood(send(&[destination], size, duration, None)?, trials);
    while let Some(rate) = search.next_rate() {
        check_interrupted(shutdown)?;
        search.record(send(&[destination], size, duration, Some(rate))?);
    }
    Ok(search.best_rate())
}

/// Binds a UDP socket to the wildcard address in network namespace `name`. Port 0 selects an
/// ephemeral port.
pub(super) fn bind_in_namespace(name: &str, port: u16) -> Result<UdpSocket> {
    let bound = namespace::run_in(name, || Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))))?;
    bound.with_context(|| format!("failed to bind UDP port {port} in {name}"))
}

fn send_paced(
    socket: &UdpSocket,
    destinations: &[Ipv4Addr],
    size: usize,
    duration: Duration,
    rate: Option<f64>,
) -> Result<(u64, Duration)> {
    let batch = match rate {
        Some(rate) if rate < LARGE_BATCH_MIN_RATE => SMALL_BATCH_SIZE,
        _ => LARGE_BATCH_SIZE,
    };
    let payload = vec![0x5a; size];
    let slices = vec![[IoSlice::new(&payload)]; batch];
    // With a single destination the socket is connected, so no address is passed.
    let target = |address: &Ipv4Addr| {
        let target = SocketAddrV4::new(*address, PORT);
        (destinations.len() > 1).then(|| SockaddrIn::from(target))
    };
    let mut targets = destinations.iter().map(target).cycle();
    let mut headers = MultiHeaders::<SockaddrIn>::preallocate(batch, None);
    let start = Instant::now();
    let mut sent = 0_u64;
    loop {
        let elapsed = start.elapsed();
        if elapsed >= duration {
            return Ok((sent, elapsed));
        }
        if let Some(rate) = rate {
            // Compute when the last datagram of the next batch is due.
            let due = Duration::from_secs_f64((sent + batch as u64) as f64 / rate);
            let early = due.saturating_sub(elapsed);
            if !early.is_zero() {
                if early > SPIN_DURATION * 2 {
                    std::thread::sleep(early - SPIN_DURATION);
                }
                continue;
            }
        }
        let socket = socket.as_raw_fd();
        let flags = MsgFlags::empty();
        let next: [Option<SockaddrIn>; LARGE_BATCH_SIZE] =
            std::array::from_fn(|_| targets.next()?);
        let next = next.get(..batch).unwrap_or_default();
        match sendmmsg(socket, &mut headers, &slices, next, [], flags) {
            Ok(accepted) => sent += accepted.count() as u64,
            // The batch was not sent, because the queue is full or an earlier datagram caused an
            // ICMP error. Retry.
            Err(Errno::ENOBUFS | Errno::EAGAIN | Errno::EINTR | Errno::ECONNREFUSED) => {}
            Err(error) => return Err(error).context("sendmmsg failed"),
        }
    }
}

/// Runs `serve` on a background thread while `run_client` runs, then sets the stop flag and joins
/// the thread.
pub(super) fn with_server_thread<T>(
    name: &str,
    serve: impl FnOnce(&AtomicBool) -> Result<()> + Send,
    run_client: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let server = scope.spawn(|| serve(&stop));
        let outcome = run_client();
        stop.store(true, Ordering::Relaxed);
        server.join().map_err(|_| anyhow!("{name} panicked"))??;
        outcome
    })
}

/// Waits until the count of received datagrams stops increasing.
fn drain(received: &AtomicU64) {
    for _ in 0..DRAIN_POLLING.1 {
        let before = received.load(Ordering::Relaxed);
        std::thread::sleep(DRAIN_POLLING.0);
        if received.load(Ordering::Relaxed) == before {
            break;
        }
    }
}

fn count_received(socket: &UdpSocket, received: &AtomicU64, stop: &AtomicBool) -> Result<()> {
    let mut buffer = Box::new([[0_u8; DATAGRAM_BUFFER_SIZE]; RECEIVE_BATCH_SIZE]);
    // The kernel writes source addresses into these headers, so they need space for an address.
    let mut headers = MultiHeaders::<SockaddrIn>::preallocate(RECEIVE_BATCH_SIZE, None);
    while !stop.load(Ordering::Relaxed) {
        let mut slices = buffer.each_mut().map(|buffer| [IoSliceMut::new(buffer)]);
        let socket = socket.as_raw_fd();
        let flags = MsgFlags::MSG_WAITFORONE;
        match recvmmsg(socket, &mut headers, &mut slices, flags, None) {
            Ok(messages) => {
                received.fetch_add(messages.count() as u64, Ordering::Relaxed);
            }
            Err(Errno::EAGAIN | Errno::EINTR) => {}
            Err(error) => return Err(error).context("recvmmsg failed"),
        }
    }
    Ok(())
}
