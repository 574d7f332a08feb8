//! Sends sequence-numbered UDP packets between network namespaces and measures loss and gaps.
//!
//! The sender and receiver are threads of this process with sockets in those namespaces. Their
//! packets traverse the kernel, the members' data path and the lab's links like those of any
//! application.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use nix::sys::socket::{setsockopt, sockopt};
use socket2::SockRef;

use crate::namespace;
use crate::wait::wait_for;

/// A marker included in every test packet. If it appears in a capture, traffic was sent
/// unencrypted.
pub const CANARY: &[u8] = b"getvpn-end-to-end-canary";

/// The socket receive buffer size. It holds several seconds of traffic, so that the test harness
/// itself drops no packets.
const RECEIVE_BUFFER_SIZE: usize = 64 << 20;
/// The interval at which the sender wakes up to send the packets that are due.
const SEND_INTERVAL: Duration = Duration::from_millis(2);
/// The receiver's read timeout, after which it checks whether the sender has finished.
const READ_TIMEOUT: Duration = Duration::from_millis(100);
/// The number of consecutive read timeouts after which outstanding packets count as lost. A
/// deadline is not used, because a stall of the machine would make in-flight packets appear lost.
const MAX_IDLE_READS: u32 = 30;
/// The maximum number of packets sent to catch up after a late wake-up. The kernel's queue between
/// two namespaces holds 1,000 packets, so an unlimited burst after a stall would itself cause loss.
const MAX_BURST: u128 = 256;
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// The endpoints, rate and packet size of a test stream.
#[derive(Debug, Clone)]
pub struct TrafficConfig {
    /// Namespace and address of the sender.
    pub from: (String, IpAddr),
    /// Namespace and address of the receiver; a group address for multicast.
    pub to: (String, IpAddr),
    /// UDP port of the receiver.
    pub port: u16,
    /// The send rate in packets per second.
    pub rate: u32,
    /// The UDP payload size in bytes. It is increased if necessary to fit the canary and the
    /// sequence number.
    pub size: usize,
}

/// Delivery statistics of a test stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrafficReport {
    pub sent: u64,
    pub received: u64,
    /// Packets that failed to send because the member or its firewall dropped them locally.
    pub rejected: u64,
    /// Packets received more than once.
    pub duplicates: u64,
    /// The longest interval between two consecutively received packets.
    pub max_gap: Duration,
}

impl TrafficReport {
    /// Returns the number of packets that were sent but never received.
    pub fn lost(&self) -> u64 {
        self.sent.saturating_sub(self.received)
    }
}

/// A test stream that runs until [`Traffic::stop`] is called.
pub struct Traffic {
    progress: Arc<Progress>,
    /// The sender thread, which returns the number of locally rejected packets.
    sender: JoinHandle<io::Result<u64>>,
    receiver: JoinHandle<io::Result<ReceiveStats>>,
}

#[derive(Default)]
struct Progress {
    sent: AtomicU64,
    received: AtomicU64,
    stop: AtomicBool,
    finished: AtomicBool,
}

#[derive(Default)]
struct ReceiveStats {
    seen: Vec<u64>,
    duplicates: u64,
    max_gap: Duration,
}

impl Traffic {
    /// Starts the stream. The receiver is bound before the first packet is sent.
    pub fn start(config: &TrafficConfig) -> Result<Self> {
        let to = SocketAddr::new(config.to.1, config.port);
        let receiving = bind_in_namespace(&config.to.0, listen_address(to))?;
        if config.to.1.is_multicast() {
            join_multicast(&receiving, config.to.1)?;
        }
        // For multicast, bind to the wildcard address so that the routing table is used. A socket
        // bound to a specific address sends directly through that address's interface, and the
        // firewall then drops the packets.
        let from =
            if config.to.1.is_multicast() { unspecified_like(config.to.1) } else { config.from.1 };
        let sending = bind_in_namespace(&config.from.0, SocketAddr::new(from, 0))?;
        if config.to.1.is_multicast() {
            SockRef::from(&sending)
                .set_multicast_ttl_v4(16)
                .context("failed to set the multicast TTL")?;
        }
        receiving.set_read_timeout(Some(READ_TIMEOUT))?;
        let progress = Arc::new(Progress::default());
        let receiver = {
            let progress = Arc::clone(&progress);
            std::thread::spawn(move || receive(&receiving, &progress))
        };
        let sender = {
            let progress = Arc::clone(&progress);
            let config = config.clone();
            std::thread::spawn(move || {
                let rejected = send(&sending, to, &config, &progress);
                progress.finished.store(true, Ordering::Release);
                rejected
            })
        };
        Ok(Self { progress, sender, receiver })
    }

    /// Returns the number of packets sent so far.
    pub fn sent(&self) -> u64 {
        self.progress.sent.load(Ordering::Relaxed)
    }

    /// Returns the number of packets received so far.
    pub fn received(&self) -> u64 {
        self.progress.received.load(Ordering::Relaxed)
    }

    /// Returns the number of packets sent but not yet received, which are either lost or in flight.
    pub fn missing(&self) -> u64 {
        // Read `received` before `sent`, so that a packet arriving between the two reads is not
        // counted as received but unsent.
        let received = self.received();
        self.sent().saturating_sub(received)
    }

    /// Waits until `count` more packets have arrived.
    pub fn wait_for_packets(&self, count: u64) -> Result<()> {
        let total = self.received() + count;
        wait_for(&format!("{count} packets"), WAIT_TIMEOUT, READ_TIMEOUT, || {
            Ok((self.received() >= total).then_some(()))
        })
    }

    /// Stops sending, waits for in-flight packets and returns the statistics.
    pub fn stop(self) -> Result<TrafficReport> {
        self.progress.stop.store(true, Ordering::Release);
        let rejected = self.sender.join();
        let rejected = rejected.map_err(|_| anyhow!("the sender panicked"))??;
        let received = self.receiver.join();
        let received = received.map_err(|_| anyhow!("the receiver panicked"))??;
        Ok(TrafficReport {
            sent: self.progress.sent.load(Ordering::Relaxed),
            rejected,
            received: self.progress.received.load(Ordering::Relaxed),
            duplicates: received.duplicates,
            max_gap: received.max_gap,
        })
    }
}

/// Binds a UDP socket in network namespace `name`, using a short-lived thread that enters the
/// namespace.
fn bind_in_namespace(name: &str, address: SocketAddr) -> Result<UdpSocket> {
    let socket = namespace::run_in(name, || Ok(UdpSocket::bind(address)))?;
    let socket = socket.with_context(|| format!("failed to bind {address} in {name}"))?;
    // Try `SO_RCVBUFFORCE` first. It requires root, but unlike `SO_RCVBUF` it is not capped by the
    // system limit.
    setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER_SIZE)
        .or_else(|_| SockRef::from(&socket).set_recv_buffer_size(RECEIVE_BUFFER_SIZE))
        .context("failed to set the receive buffer size")?;
    Ok(socket)
}

fn listen_address(to: SocketAddr) -> SocketAddr {
    match to.ip() {
        address if address.is_multicast() => SocketAddr::new(unspecified_like(address), to.port()),
        _ => to,
    }
}

fn unspecified_like(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => IpAddr::from([0, 0, 0, 0]),
        IpAddr::V6(_) => IpAddr::from([0_u16; 8]),
    }
}

fn join_multicast(socket: &UdpSocket, group: IpAddr) -> Result<()> {
    match group {
        IpAddr::V4(group) => socket.join_multicast_v4(&group, &std::net::Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(group) => socket.join_multicast_v6(&group, 0),
    }
    .with_context(|| format!("failed to join multicast group {group}"))
}

/// Sends packets at the configured rate until stopped. After a late wake-up, it catches up by at
/// most [`MAX_BURST`] packets.
fn send(
    socket: &UdpSocket,
    to: SocketAddr,
    config: &TrafficConfig,
    progress: &Progress,
) -> io::Result<u64> {
    let mut packet = vec![0; config.size.max(CANARY.len() + 8)];
    packet[..CANARY.len()].copy_from_slice(CANARY);
    let start = Instant::now();
    let mut next = 0_u64;
    let mut rejected = 0_u64;
    let mut skipped = 0_u128;
    while !progress.stop.load(Ordering::Acquire) {
        let due = start.elapsed().as_micros() * u128::from(config.rate) / 1_000_000;
        let behind = due.saturating_sub(skipped + u128::from(next));
        skipped += behind.saturating_sub(MAX_BURST);
        for _ in 0..behind.min(MAX_BURST) {
            // Count the packet before sending it, so that the received count never exceeds the sent
            // count.
            progress.sent.store(next + 1, Ordering::Relaxed);
            packet[CANARY.len()..CANARY.len() + 8].copy_from_slice(&next.to_be_bytes());
            match socket.send_to(&packet, to) {
                Ok(_) => {}
                // The member's firewall causes these errors. The packet counts as sent and lost.
                Err(error) if is_rejection(&error) => rejected += 1,
                Err(error) => return Err(error),
            }
            next += 1;
        }
        std::thread::sleep(SEND_INTERVAL);
    }
    Ok(rejected)
}

/// Returns whether `error` is a read timeout.
pub fn is_timeout(error: &io::Error) -> bool {
    use io::ErrorKind::{TimedOut, WouldBlock};
    matches!(error.kind(), WouldBlock | TimedOut)
}

fn is_rejection(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::PermissionDenied
            | io::ErrorKind::NetworkUnreachable
            | io::ErrorKind::HostUnreachable
            | io::ErrorKind::ConnectionRefused
            | io::ErrorKind::NetworkDown
    ) || error.raw_os_error() == Some(nix::errno::Errno::ENOBUFS as i32)
}

fn receive(socket: &UdpSocket, progress: &Progress) -> io::Result<ReceiveStats> {
    let mut packet = vec![0; 65_536];
    let mut received = ReceiveStats::default();
    let mut last: Option<Instant> = None;
    let mut distinct = 0;
    let mut idle_reads = 0;
    loop {
        match socket.recv(&mut packet) {
            Ok(length) => {
                let now = Instant::now();
                if let Some(last) = last {
                    received.max_gap = received.max_gap.max(now - last);
                }
                last = Some(now);
                idle_reads = 0;
                if let Some(number) = parse_sequence_number(&packet[..length]) {
                    if mark_seen(&mut received.seen, number) {
                        distinct += 1;
                        progress.received.store(distinct, Ordering::Relaxed);
                    } else {
                        received.duplicates += 1;
                    }
                }
            }
            Err(error) if is_timeout(&error) => {
                idle_reads += u32::from(progress.finished.load(Ordering::Acquire));
            }
            // Ignore an ICMP error caused by an earlier packet and keep reading.
            Err(error) if is_rejection(&error) => {}
            Err(error) => return Err(error),
        }
        if progress.finished.load(Ordering::Acquire) {
            let complete = distinct >= progress.sent.load(Ordering::Relaxed);
            if complete || idle_reads >= MAX_IDLE_READS {
                return Ok(received);
            }
        }
    }
}

fn parse_sequence_number(packet: &[u8]) -> Option<u64> {
    let rest = packet.strip_prefix(CANARY)?;
    Some(u64::from_be_bytes(rest.get(..8)?.try_into().ok()?))
}

/// Marks a sequence number in the `seen` bitmap. Returns `false` if it was already marked.
fn mark_seen(seen: &mut Vec<u64>, number: u64) -> bool {
    let Ok(word) = usize::try_from(number / 64) else {
        return false;
    };
    if word >= seen.len() {
        seen.resize(word + 1, 0);
    }
    let bit = 1 << (number % 64);
    let new = seen[word] & bit == 0;
    seen[word] |= bit;
    new
}
