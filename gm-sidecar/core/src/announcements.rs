//! The packets that announce a flow to the network, and when to send them (ADR 31).
//!
//! TCP is announced with a SYN that has the connection's sequence number, so that an ICMP error
//! about it reaches the socket. A RST follows the handshake, and makes conntrack forget the SYN.
//! Each direction of a UDP flow is announced with an empty datagram, and again every second.

mod hold_queue;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crds::pod::{HELLO_PORT, PROBE_PORT};

use crate::ip::flow::{Flow, SocketPair};
use crate::ip::header::Header;
use crate::ip::{checksum, protocol};

pub use hold_queue::HoldQueue;

/// The value that tells an announcement from an application's packet: the window of TCP, and for
/// UDP the IPv4 identification or the IPv6 flow label.
pub const MAGIC: u16 = 0x4756;
/// Time for which a receiver remembers an announcement. It outlasts a few lost repetitions.
pub const LIFETIME: Duration = Duration::from_secs(5);
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of flows in each table of a packet thread.
const MAX_FLOWS: usize = 16_384;

const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;

/// One direction of a TCP or UDP flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AnnouncedFlow {
    pub protocol: u8,
    pub sockets: SocketPair,
}

/// A packet of a flow that needs announcements.
#[derive(Clone, Copy)]
struct Packet {
    flow: AnnouncedFlow,
    key: Flow,
    traffic_class: u8,
    hop_limit: u8,
    /// The sequence number, if this is the first packet of a TCP connection.
    syn: Option<u32>,
}

impl Packet {
    /// Returns `None` for other protocols, multicast, later fragments and members' own probes.
    #[inline]
    fn parse(bytes: &[u8]) -> Option<Self> {
        let header = Header::parse(bytes).ok()?;
        let (source_port, destination_port) = header.ports.filter(|_| !header.is_multicast())?;
        let syn = match (header.protocol, source_port, destination_port) {
            (protocol::UDP, _, HELLO_PORT) | (protocol::TCP, PROBE_PORT, PROBE_PORT) => {
                return None;
            }
            (protocol::UDP, ..) => None,
            (protocol::TCP, ..) => {
                let tcp: &[u8; 14] = bytes.get(header.header_length..)?.first_chunk()?;
                let sequence = u32::from_be_bytes([tcp[4], tcp[5], tcp[6], tcp[7]]);
                (tcp[13] & (SYN | ACK) == SYN).then_some(sequence)
            }
            _ => return None,
        };
        let sockets = SocketPair {
            source: SocketAddr::new(header.source, source_port),
            destination: SocketAddr::new(header.destination, destination_port),
        };
        Some(Self {
            flow: AnnouncedFlow { protocol: header.protocol, sockets },
            key: Flow::from_header(&header),
            traffic_class: header.traffic_class,
            hop_limit: header.hop_limit,
            syn,
        })
    }

    fn is_udp(&self) -> bool {
        self.flow.protocol == protocol::UDP
    }

    fn build_announcement(&self) -> Vec<u8> {
        match self.syn {
            Some(sequence) => self.build_tcp(sequence, SYN),
            None => self.build(&[0, 8, 0, 0], 6),
        }
    }

    fn build_reset(&self) -> Vec<u8> {
        self.build_tcp(self.syn.unwrap_or_default().wrapping_add(1), RST)
    }

    fn build_tcp(&self, sequence: u32, flags: u8) -> Vec<u8> {
        let mut rest = [0; 16];
        rest[..4].copy_from_slice(&sequence.to_be_bytes());
        rest[8..10].copy_from_slice(&[5 << 4, flags]);
        rest[10..12].copy_from_slice(&MAGIC.to_be_bytes());
        self.build(&rest, 16)
    }

    /// Builds an IP packet whose transport header has `rest` after the ports.
    fn build(&self, rest: &[u8], checksum_offset: usize) -> Vec<u8> {
        let AnnouncedFlow { protocol, sockets } = self.flow;
        let ends = [sockets.source, sockets.destination];
        let ports = ends.map(|end| end.port().to_be_bytes());
        let mut transport = [ports.as_flattened(), rest].concat();
        let addresses = ends.map(|end| match end.ip() {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        });
        let addresses = addresses.concat();
        let is_ipv4 = sockets.source.is_ipv4();
        // Applications' datagrams have a checksum, so its absence is part of the magic.
        if !(is_ipv4 && self.is_udp()) {
            let pseudo_header = checksum::pseudo_header_sum(&addresses, protocol, transport.len());
            let sum = match checksum::finish(pseudo_header + checksum::sum(&transport)) {
                [0, 0] if self.is_udp() => [0xff; 2],
                sum => sum,
            };
            transport[checksum_offset..][..2].copy_from_slice(&sum);
        }
        let length = transport.len() as u8;
        let [high, low] = MAGIC.to_be_bytes();
        let Self { traffic_class: class, hop_limit, .. } = *self;
        // A raw socket fills in the checksum of the IPv4 header.
        #[rustfmt::skip]
        let header: &[u8] = if is_ipv4 { &[0x45, class, 0, 20 + length, high, low, 0x40, 0, hop_limit, protocol, 0, 0] } else { &[0x60 | class >> 4, class << 4, high, low, 0, length, protocol, hop_limit] };
        [header, &addresses, &transport].concat()
    }
}

/// Hashes of flows, which are all forgotten after each period or when there are too many.
struct RecentFlows {
    period: Duration,
    hashes: HashSet<u64>,
    expires_at: Option<Instant>,
}

impl RecentFlows {
    fn new(period: Duration) -> Self {
        Self { period, hashes: HashSet::new(), expires_at: None }
    }

    #[inline]
    fn contains(&self, hash: u64, now: Instant) -> bool {
        self.expires_at.is_some_and(|at| now < at) && self.hashes.contains(&hash)
    }

    fn insert(&mut self, hash: u64, now: Instant) {
        if self.expires_at.is_none_or(|at| now >= at) || self.hashes.len() >= MAX_FLOWS {
            self.hashes.clear();
            self.expires_at = Some(now + self.period);
        }
        self.hashes.insert(hash);
    }
}

/// Announces the flows that one thread encrypts.
pub struct Announcer {
    datagram_flows: RecentFlows,
    /// The SYNs that no RST has followed yet. An earlier RST would make the network drop an ICMP
    /// error about the SYN.
    handshakes: HashMap<u64, (Packet, Instant)>,
    next_sweep: Option<Instant>,
}

impl Default for Announcer {
    fn default() -> Self {
        Self {
            datagram_flows: RecentFlows::new(REPEAT_INTERVAL),
            handshakes: HashMap::new(),
            next_sweep: None,
        }
    }
}

impl Announcer {
    /// Calls `send` with the destination and the bytes of each announcement that `packet` causes.
    #[inline]
    pub fn handle_packet(
        &mut self,
        packet: &[u8],
        now: Instant,
        mut send: impl FnMut(IpAddr, &[u8]),
    ) {
        let Some(packet) = Packet::parse(packet) else {
            return;
        };
        if !packet.is_udp() && packet.syn.is_none() && self.handshakes.is_empty() {
            return;
        }
        let hash = packet.key.hash();
        let mut send = |about: &Packet, bytes: Vec<u8>| {
            send(about.flow.sockets.destination.ip(), &bytes);
        };
        // Some connections are refused, or continue on another thread.
        if !self.handshakes.is_empty() && self.next_sweep.is_none_or(|at| now >= at) {
            self.next_sweep = Some(now + REPEAT_INTERVAL);
            self.handshakes.retain(|_, (syn, sent_at)| {
                let is_recent = now < *sent_at + REPEAT_INTERVAL;
                if !is_recent {
                    send(syn, syn.build_reset());
                }
                is_recent
            });
        }
        if packet.is_udp() {
            if !self.datagram_flows.contains(hash, now) {
                self.datagram_flows.insert(hash, now);
                send(&packet, packet.build_announcement());
            }
        } else if packet.syn.is_some() {
            send(&packet, packet.build_announcement());
            if self.handshakes.len() < MAX_FLOWS {
                self.handshakes.insert(hash, (packet, now));
            } else {
                send(&packet, packet.build_reset());
            }
        } else if let Some((syn, _)) = self.handshakes.remove(&hash) {
            send(&syn, syn.build_reset());
        }
    }
}
