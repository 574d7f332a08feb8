//! Transmit fast path that lets raw ESP bypass the IP stack.
//!
//! A raw socket passes each packet through routing, firewall rules and neighbour lookup. That costs
//! more than encryption. This module therefore captures one outgoing frame and caches its interface
//! and destination MAC address. Later packets go directly to that next hop through a packet socket.
//! A cache entry expires after one second, or when netlink reports a network change.
//!
//! The following always use the IP stack: IPv6, multicast, packets without DF, NATed packets, and
//! non-Ethernet links.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsRawFd, RawFd};
use std::time::{Duration, Instant};

use gm_core::esp::Encapsulation;
use gm_core::ip::header::IPV4_HEADER_LEN;
use gm_core::ip::protocol;
use gm_core::sad::Route;
use nix::errno::Errno;
use nix::sys::socket::{LinkAddr, MsgFlags, recv, recvfrom};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use super::socket_filter::{JUMP_UNLESS_EQUAL, LOAD_16_BITS, LOAD_BYTE, build_filter};
use super::sockets::set_send_buffer;
use super::sys;

/// Lifetime of a cached next hop. Changes to neighbours, the path MTU and third-party firewall
/// rules take effect within this time.
const ENTRY_TTL: Duration = Duration::from_secs(1);
/// Lifetime of a negative cache entry. Such an entry means that the next hop could not be learned,
/// for example because ARP was still pending.
const NEGATIVE_ENTRY_TTL: Duration = Duration::from_millis(50);
/// Maximum number of cached next hops.
const MAX_ENTRIES: usize = 4096;
/// Length of an Ethernet header, which starts with the next hop's MAC address.
const ETHERNET_HEADER_LEN: usize = 14;
/// Netlink multicast groups for links, neighbours, and IPv4 addresses, routes and rules
/// (`RTNLGRP_*` in `linux/rtnetlink.h`).
const RTNETLINK_GROUPS: [u32; 5] = [1, 3, 5, 7, 8];

/// Next-hop cache of one send thread.
#[derive(Default)]
pub(super) struct NextHopCache {
    /// Sockets for bypassing the IP stack, opened on first use. `Some(None)` means that opening
    /// them failed.
    sockets: Option<Option<Sockets>>,
    entries: HashMap<(Ipv4Addr, Ipv4Addr), CacheEntry>,
}

struct Sockets {
    sender: Socket,
    /// Packet socket that captures an outgoing frame to learn the next hop's MAC address.
    capture: Socket,
    changes: netlink_sys::Socket,
}

/// Cached next hop for a source and destination address pair.
struct CacheEntry {
    created_at: Instant,
    /// Link-layer destination, or `None` if no usable frame was captured.
    next_hop: Option<libc::sockaddr_ll>,
}

impl CacheEntry {
    fn is_fresh(&self, now: Instant) -> bool {
        let ttl = if self.next_hop.is_some() { ENTRY_TTL } else { NEGATIVE_ENTRY_TTL };
        now.saturating_duration_since(self.created_at) < ttl
    }
}

/// Returns the source and destination of `route` if it is eligible for the fast path.
fn cache_key(route: &Route) -> Option<(Ipv4Addr, Ipv4Addr)> {
    match (route.source, route.destination) {
        (IpAddr::V4(source), IpAddr::V4(destination))
            if route.encapsulation == Encapsulation::Raw
                && route.dont_fragment
                && !destination.is_multicast() =>
        {
            Some((source, destination))
        }
        _ => None,
    }
}

impl NextHopCache {
    /// Sends a batch of ESP packets directly to the cached next hop. Falls back to `through_stack`,
    /// which sends packets through the normal IP stack.
    pub(super) fn send(
        &mut self,
        route: &Route,
        batch: &[u8],
        segment: usize,
        through_stack: impl FnOnce(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let Some(key) = cache_key(route) else {
            return through_stack(batch);
        };
        let sockets = self.sockets.get_or_insert_with(|| Sockets::open().ok());
        let Some(sockets) = sockets else {
            return through_stack(batch);
        };
        if sockets.drain_netlink_events() {
            self.entries.clear();
        }
        let now = Instant::now();
        let cached = self.entries.get(&key).filter(|entry| entry.is_fresh(now));
        let Some(entry) = cached else {
            if self.entries.len() >= MAX_ENTRIES {
                self.entries.clear();
            }
            sockets.set_frame_capture_enabled(true)?;
            let sent = through_stack(batch);
            let to = sockets.read_captured_next_hop(route);
            sockets.set_frame_capture_enabled(false)?;
            self.entries.insert(key, CacheEntry { created_at: now, next_hop: to });
            return sent;
        };
        let sent_bytes = entry.next_hop.as_ref().map_or(0, |to| {
            let header = |length| route.ipv4_header(length);
            sys::send_frames(sockets.sender.as_raw_fd(), to, batch, segment, header)
        });
        match batch.get(sent_bytes..) {
            Some(rest) if !rest.is_empty() => through_stack(rest),
            _ => Ok(()),
        }
    }
}

impl Sockets {
    fn open() -> io::Result<Self> {
        // Open a send-only packet socket. With protocol 0, it receives nothing.
        let sender = Socket::new(Domain::PACKET, Type::DGRAM, None)?;
        set_send_buffer(&sender)?;
        // Do not block when the send buffer is full. Packets that do not fit are sent through the
        // IP stack instead. The packet thread detects the congestion on that path.
        sender.set_nonblocking(true)?;
        let all = i32::from((libc::ETH_P_ALL as u16).to_be());
        let capture = Socket::new(Domain::PACKET, Type::RAW, Some(Protocol::from(all)))?;
        capture.attach_filter(&outgoing_esp_filter())?;
        capture.set_nonblocking(true)?;
        let mut changes = netlink_sys::Socket::new(netlink_sys::protocols::NETLINK_ROUTE)?;
        changes.bind_auto()?;
        for group in RTNETLINK_GROUPS {
            changes.add_membership(group)?;
        }
        let sockets = Self { sender, capture, changes };
        sockets.set_frame_capture_enabled(false)?;
        Ok(sockets)
    }

    /// Drains the netlink socket and returns whether it reported any change since the last call.
    fn drain_netlink_events(&self) -> bool {
        let socket = self.changes.as_raw_fd();
        let mut any = false;
        // Drain the netlink notifications. Count `ENOBUFS` as a network change, because it means
        // that notifications were lost.
        while let Ok(_) | Err(Errno::ENOBUFS) = recv(socket, &mut [0; 1], MsgFlags::MSG_DONTWAIT) {
            any = true;
        }
        any
    }

    /// Enables or disables the capture of outgoing frames. Capturing costs a copy per frame.
    fn set_frame_capture_enabled(&self, on: bool) -> io::Result<()> {
        sys::set_option(
            self.capture.as_raw_fd(),
            libc::SOL_PACKET,
            libc::PACKET_IGNORE_OUTGOING,
            (!on).into(),
        )
    }

    /// Drains the captured frames and returns the next hop that the kernel used for `route`.
    fn read_captured_next_hop(&self, route: &Route) -> Option<libc::sockaddr_ll> {
        let mut seen = None;
        while let Some((frame, link)) = next_frame(self.capture.as_raw_fd()) {
            // Use the first frame that matches the route. With stacked devices, such as a VLAN on a
            // NIC, that frame comes from the upper device.
            seen = seen.or_else(|| next_hop_from_frame(route, &frame, &link));
        }
        seen
    }
}

/// Reads the Ethernet and IPv4 headers of the next captured frame.
fn next_frame(socket: RawFd) -> Option<([u8; ETHERNET_HEADER_LEN + IPV4_HEADER_LEN], LinkAddr)> {
    let mut frame = [0; _];
    let (_, link) = recvfrom::<LinkAddr>(socket, &mut frame).ok()?;
    Some((frame, link?))
}

/// Extracts the next hop's link-layer address from a captured Ethernet frame. Returns `None` if the
/// frame's IP header does not match `route`.
fn next_hop_from_frame(
    route: &Route,
    frame: &[u8; ETHERNET_HEADER_LEN + IPV4_HEADER_LEN],
    link: &LinkAddr,
) -> Option<libc::sockaddr_ll> {
    let (ethernet, packet) = frame.split_at(ETHERNET_HEADER_LEN);
    let length = usize::from(u16::from_be_bytes([packet[2], packet[3]]));
    let expected = route.ipv4_header(length.checked_sub(IPV4_HEADER_LEN)?);
    // Compare all header fields except the identification and the checksum.
    let same = [0..4, 6..10, 12..20]
        .into_iter()
        .all(|range| expected.get(range.clone()) == packet.get(range));
    if link.hatype() != libc::ARPHRD_ETHER || !same {
        return None;
    }
    let address = *ethernet.first_chunk()?;
    Some(sys::ethernet_sockaddr(u32::try_from(link.ifindex()).ok()?, address))
}

/// Returns a filter that accepts outgoing ESP over IPv4.
fn outgoing_esp_filter() -> Vec<SockFilter> {
    let packet_type = (libc::SKF_AD_OFF + libc::SKF_AD_PKTTYPE).cast_unsigned();
    let protocol_offset = (ETHERNET_HEADER_LEN + 9) as u32;
    build_filter(&[
        (LOAD_BYTE, packet_type, 0),
        (JUMP_UNLESS_EQUAL, libc::PACKET_OUTGOING.into(), 5),
        (LOAD_16_BITS, 12, 0),
        (JUMP_UNLESS_EQUAL, libc::ETH_P_IP.cast_unsigned(), 3),
        (LOAD_BYTE, protocol_offset, 0),
        (JUMP_UNLESS_EQUAL, protocol::ESP.into(), 1),
    ])
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use gm_core::ip::Family;

    use super::*;
    use crate::datapath::Config;
    use crate::datapath::sockets::Sockets as EspSockets;
    use crate::test_support::test_netns::{in_new_netns, ip, nft};

    const ROUTE: Route = Route {
        family: Family::V4,
        source: IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
        destination: IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2)),
        encapsulation: Encapsulation::Raw,
        group_id: 1,
        traffic_class: 0x2e,
        hop_limit: 61,
        source_port_index: 0,
        dont_fragment: true,
        fragment_outer: false,
    };

    /// Sends three packets. Returns whether they used the IP stack, and the frames received by the
    /// veth peer with their IP identification and checksum zeroed.
    fn exchange(
        cache: &mut NextHopCache,
        esp: &EspSockets,
        mut arrived: &Socket,
    ) -> (bool, Vec<Vec<u8>>) {
        let socket = esp.socket_for_sending(Family::V4, Encapsulation::Raw, 0);
        let socket = socket.expect("a socket").as_raw_fd();
        let marks = sys::SendOptions {
            source: ROUTE.source,
            traffic_class: ROUTE.traffic_class,
            hop_limit: ROUTE.hop_limit,
            segment_size: None,
            interface: 0,
        };
        let mut used_stack = false;
        let through_stack = |rest: &[u8]| {
            used_stack = true;
            sys::send_without_gso(socket, (ROUTE.destination, 0).into(), &marks, rest, 100)
        };
        let batch: Vec<u8> = (0..=255).collect();
        let sent = cache.send(&ROUTE, &batch, 100, through_stack);
        sent.expect("it is sent");
        let mut frames = Vec::new();
        let mut frame = [0; 2000];
        while let Ok(length) = arrived.read(&mut frame) {
            for range in [18..20, 24..26] {
                frame[range].fill(0);
            }
            frames.push(frame[..length].to_vec());
        }
        (used_stack, frames)
    }

    #[test]
    #[ignore = "needs root"]
    fn uses_cached_next_hop_until_network_changes() {
        in_new_netns(|| {
            ip("link add eth0 type veth peer name far");
            ip("link set far up");
            ip("link set eth0 up");
            ip("address add 192.0.2.1/24 dev eth0");
            ip("neighbour add 192.0.2.2 lladdr 02:00:00:00:00:02 dev eth0");
            let arrived = open_peer_capture();
            let esp = EspSockets::open(&Config { udp: false, raw: true, ..Config::default() });
            let esp = esp.expect("sockets");
            let mut cache = NextHopCache::default();
            let mut exchange = || exchange(&mut cache, &esp, &arrived);

            let (used_stack, by_stack) = exchange();
            assert!(used_stack);
            let lengths: Vec<usize> = by_stack.iter().map(Vec::len).collect();
            assert_eq!(lengths, [134, 134, 90]);
            assert_eq!(exchange(), (false, by_stack.clone()));

            ip("neighbour replace 192.0.2.2 lladdr 02:00:00:00:00:03 dev eth0");
            let (used_stack, moved) = exchange();
            assert!(used_stack);
            assert_eq!(moved[0][..6], [2, 0, 0, 0, 0, 3]);
            assert_eq!(exchange(), (false, moved));

            // Packets that third-party rules modify must keep using the IP stack.
            let rules = "table ip t { chain c { type filter hook postrouting priority 0; ip ttl set 9; }; }";
            nft(rules);
            ip("route add 198.51.100.0/24 dev eth0");
            for _ in 0..2 {
                let (used_stack, changed) = exchange();
                assert!(used_stack);
                assert_eq!(changed[0][22], 9);
            }
        });
    }

    /// Opens a socket that captures ESP frames arriving at the veth peer.
    fn open_peer_capture() -> Socket {
        let all = i32::from((libc::ETH_P_ALL as u16).to_be());
        let socket = Socket::new(Domain::PACKET, Type::RAW, Some(Protocol::from(all)));
        let socket = socket.expect("a socket");
        let kind = (libc::SKF_AD_OFF + libc::SKF_AD_PKTTYPE).cast_unsigned();
        let filter = build_filter(&[
            (LOAD_BYTE, kind, 0),
            (JUMP_UNLESS_EQUAL, libc::PACKET_OTHERHOST.into(), 3),
            (LOAD_BYTE, 23, 0),
            (JUMP_UNLESS_EQUAL, protocol::ESP.into(), 1),
        ]);
        socket.attach_filter(&filter).expect("a filter");
        socket.set_nonblocking(true).expect("an option");
        // Discard frames that were queued before the filter was attached.
        while (&socket).read(&mut [0]).is_ok() {}
        socket
    }
}
