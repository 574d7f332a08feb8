//! UDP datagrams at a rate, or as fast as the sender can, and a count of those that arrive.
//!
//! The sender hands over eight datagrams in one call, as a program that cares for speed does, and paces these batches by
//! the clock; the receiver takes up to 64 in one call out of a buffer that holds far more than a burst. Sockets are made
//! by a thread that enters the namespace and ends; they stay there, and so do their datagrams.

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

use super::child::go_on;
use super::search::{Search, Trial};
use super::{FAR, NEAR};

/// UDP port of the receiver.
const PORT: u16 = 9900;
/// Octets of the receiver's buffer.
const RECEIVE_BUFFER: usize = 16 << 20;
/// Octets of the sender's buffer.
const SEND_BUFFER: usize = 4 << 20;
/// Datagrams that the sender hands over at once below [`FAST`], and otherwise.
const BATCH: usize = 8;
const LARGE_BATCH: usize = 32;
/// From this rate on the batches are large.
const FAST: f64 = 400_000.0;
/// Datagrams that the receiver takes at once, and the room for each.
const TAKE: usize = 64;
const ROOM: usize = 2048;
/// The sender sleeps only when there is more time than this, and wakes up this much too early: it spins for the rest.
const SPIN: Duration = Duration::from_micros(100);
/// How often queues are looked at until nothing arrives any more, and how many times at most.
const DRAIN: (Duration, u32) = (Duration::from_millis(40), 20);

/// Sends datagrams of `size` octets to each of `to` in turn for `time`, at `rate` a second or without pacing.
pub(super) fn send(
    to: &[Ipv4Addr],
    size: usize,
    time: Duration,
    rate: Option<f64>,
) -> Result<Trial> {
    let far = socket_in(FAR.namespace, PORT)?;
    setsockopt(&far, sockopt::RcvBufForce, &RECEIVE_BUFFER).context("receive buffer")?;
    far.set_read_timeout(Some(Duration::from_millis(50)))?;
    let socket = socket_in(NEAR.namespace, 0)?;
    setsockopt(&socket, sockopt::SndBufForce, &SEND_BUFFER).context("send buffer")?;
    if let [only] = to {
        socket
            .connect(SocketAddr::from((*only, PORT)))
            .with_context(|| format!("connect to {only}"))?;
    }
    let received = AtomicU64::new(0);
    let receive = |stop: &AtomicBool| count(&far, &received, stop);
    let (sent, elapsed) = beside("the receiver", receive, || {
        pace(&socket, to, size, time, rate).inspect(|_| drain(&received))
    })?;
    let seconds = elapsed.as_secs_f64();
    Ok(Trial {
        sent: sent as f64 / seconds,
        received: received.into_inner() as f64 / seconds,
    })
}

/// The highest rate without loss, in datagrams a second, by at most `trials` trials of `time` after a flood.
pub(super) fn without_loss(
    to: Ipv4Addr,
    size: usize,
    time: Duration,
    trials: u32,
    shutdown: &Shutdown,
) -> Result<f64> {
    let mut search = Search::after(send(&[to], size, time, None)?, trials);
    while let Some(rate) = search.next() {
        go_on(shutdown)?;
        search.learn(send(&[to], size, time, Some(rate))?);
    }
    Ok(search.found())
}

/// A UDP socket of a namespace on all its addresses; port 0 means any.
pub(super) fn socket_in(name: &str, port: u16) -> Result<UdpSocket> {
    let bound = namespace::inside(name, || Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))))?;
    bound.with_context(|| format!("UDP port {port} in {name}"))
}

fn pace(
    socket: &UdpSocket,
    to: &[Ipv4Addr],
    size: usize,
    time: Duration,
    rate: Option<f64>,
) -> Result<(u64, Duration)> {
    let batch = match rate {
        Some(rate) if rate < FAST => BATCH,
        _ => LARGE_BATCH,
    };
    let payload = vec![0x5a; size];
    let slices = vec![[IoSlice::new(&payload)]; batch];
    // A connected socket knows where to.
    let place = |address: &Ipv4Addr| {
        let place = SocketAddrV4::new(*address, PORT);
        (to.len() > 1).then(|| SockaddrIn::from(place))
    };
    let mut places = to.iter().map(place).cycle();
    let mut headers = MultiHeaders::<SockaddrIn>::preallocate(batch, None);
    let start = Instant::now();
    let mut sent = 0_u64;
    loop {
        let elapsed = start.elapsed();
        if elapsed >= time {
            return Ok((sent, elapsed));
        }
        if let Some(rate) = rate {
            // When the last datagram of the next batch is due.
            let due = Duration::from_secs_f64((sent + batch as u64) as f64 / rate);
            let early = due.saturating_sub(elapsed);
            if !early.is_zero() {
                if early > SPIN * 2 {
                    std::thread::sleep(early - SPIN);
                }
                continue;
            }
        }
        let socket = socket.as_raw_fd();
        let flags = MsgFlags::empty();
        let next: [Option<SockaddrIn>; LARGE_BATCH] = std::array::from_fn(|_| places.next()?);
        let next = next.get(..batch).unwrap_or_default();
        match sendmmsg(socket, &mut headers, &slices, next, [], flags) {
            Ok(accepted) => sent += accepted.count() as u64,
            // A full queue, or the ICMP error of an earlier datagram: these were not sent.
            Err(Errno::ENOBUFS | Errno::EAGAIN | Errno::EINTR | Errno::ECONNREFUSED) => {}
            Err(error) => return Err(error).context("send"),
        }
    }
}

/// Calls `act` while a thread serves the far end, until that is told to stop.
pub(super) fn beside<T>(
    name: &str,
    serve: impl FnOnce(&AtomicBool) -> Result<()> + Send,
    act: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let serving = scope.spawn(|| serve(&stop));
        let outcome = act();
        stop.store(true, Ordering::Relaxed);
        serving.join().map_err(|_| anyhow!("{name} panicked"))??;
        outcome
    })
}

/// Waits until nothing arrives any more.
fn drain(received: &AtomicU64) {
    for _ in 0..DRAIN.1 {
        let before = received.load(Ordering::Relaxed);
        std::thread::sleep(DRAIN.0);
        if received.load(Ordering::Relaxed) == before {
            break;
        }
    }
}

fn count(socket: &UdpSocket, received: &AtomicU64, stop: &AtomicBool) -> Result<()> {
    let mut room = Box::new([[0_u8; ROOM]; TAKE]);
    // The kernel writes addresses back into these headers, so they must have room for one.
    let mut headers = MultiHeaders::<SockaddrIn>::preallocate(TAKE, None);
    while !stop.load(Ordering::Relaxed) {
        let mut slices = room.each_mut().map(|room| [IoSliceMut::new(room)]);
        let socket = socket.as_raw_fd();
        let flags = MsgFlags::MSG_WAITFORONE;
        match recvmmsg(socket, &mut headers, &mut slices, flags, None) {
            Ok(taken) => {
                received.fetch_add(taken.count() as u64, Ordering::Relaxed);
            }
            Err(Errno::EAGAIN | Errno::EINTR) => {}
            Err(error) => return Err(error).context("receive"),
        }
    }
    Ok(())
}
