//! Send fast path that lets raw ESP bypass the IP stack.
//!
//! A raw socket passes each packet through routing, firewall rules and neighbour lookup, which
//! costs more than encryption. This module captures a frame that the kernel sent, caches its
//! interface and destination MAC address, and sends later packets there through a packet socket. An
//! entry expires after a second, or when netlink reports a change.
//!
//! IPv6, multicast, packets without DF, packets rewritten by NAT and non-Ethernet links always use
//! the stack.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsRawFd, RawFd};
use std::time::{Duration, Instant};

use gm_core::esp::Encapsulation;
use gm_core::ip::header::IPV4_HEADER;
use gm_core::ip::protocol;
use gm_core::sad::Route;
use nix::errno::Errno;
use nix::sys::socket::{LinkAddr, MsgFlags, recv, recvfrom};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use super::filter::{EQUAL, LOAD_16_BITS, LOAD_OCTET, program};
use super::sockets::set_send_buffer;
use super::sys;

/// Lifetime of a cached next hop. Changes to neighbours, the path MTU and third-party firewall
/// rules take effect within this time.
const FRESH: Duration = Duration::from_secs(1);
/// Lifetime of a negative cache entry, created when no frame was captured (for example during ARP
/// resolution).
const AGAIN: Duration = Duration::from_millis(50);
/// Maximum number of cached next hops.
const MOST: usize = 4096;
/// Length of an Ethernet header, which starts with the next hop's MAC address.
const ETHERNET_HEADER: usize = 14;
/// Netlink multicast groups for links, neighbours, and IPv4 addresses, routes and rules
/// (`RTNLGRP_*` in `linux/rtnetlink.h`).
const GROUPS: [u32; 5] = [1, 3, 5, 7, 8];

/// Next-hop cache of one send thread.
#[derive(Default)]
pub(super) struct Shortcuts {
    /// Fast path sockets, opened for the first eligible packet. `Some(None)` if opening failed.
    sockets: Option<Option<Sockets>>,
    ways: HashMap<(Ipv4Addr, Ipv4Addr), Way>,
}

struct Sockets {
    sending: Socket,
    /// Packet socket that captures outgoing frames while capture is enabled.
    watching: Socket,
    changes: netlink_sys::Socket,
}

/// Cached next hop for a source and destination address pair.
struct Way {
    since: Instant,
    /// Link-layer destination, or `None` if no usable frame was captured.
    to: Option<libc::sockaddr_ll>,
}

impl Way {
    fn holds(&self, now: Instant) -> bool {
        let time = if self.to.is_some() { FRESH } else { AGAIN };
        now.saturating_duration_since(self.since) < time
    }
}

/// Returns the source and destination of `route` if it is eligible for the fast path.
fn ends(route: &Route) -> Option<(Ipv4Addr, Ipv4Addr)> {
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

impl Shortcuts {
    /// Sends a burst directly to the cached next hop, if there is one. Passes any unsent remainder
    /// to `through_stack`.
    pub(super) fn send(
        &mut self,
        route: &Route,
        burst: &[u8],
        segment: usize,
        through_stack: impl FnOnce(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let Some(ends) = ends(route) else {
            return through_stack(burst);
        };
        let sockets = self.sockets.get_or_insert_with(|| Sockets::open().ok());
        let Some(sockets) = sockets else {
            return through_stack(burst);
        };
        if sockets.tell_of_changes() {
            self.ways.clear();
        }
        let now = Instant::now();
        let known = self.ways.get(&ends).filter(|way| way.holds(now));
        let Some(way) = known else {
            if self.ways.len() >= MOST {
                self.ways.clear();
            }
            sockets.watch(true)?;
            let sent = through_stack(burst);
            let to = sockets.seen(route);
            sockets.watch(false)?;
            self.ways.insert(ends, Way { since: now, to });
            return sent;
        };
        let gone = way.to.as_ref().map_or(0, |to| {
            let header = |length| route.ipv4_header(length);
            sys::send_frames(sockets.sending.as_raw_fd(), to, burst, segment, header)
        });
        match burst.get(gone..) {
            Some(rest) if !rest.is_empty() => through_stack(rest),
            _ => Ok(()),
        }
    }
}

impl Sockets {
    fn open() -> io::Result<Self> {
        // A packet socket with protocol 0 receives nothing, so this socket is send-only.
        let sending = Socket::new(Domain::PACKET, Type::DGRAM, None)?;
        set_send_buffer(&sending)?;
        let all = i32::from((libc::ETH_P_ALL as u16).to_be());
        let watching = Socket::new(Domain::PACKET, Type::RAW, Some(Protocol::from(all)))?;
        watching.attach_filter(&outgoing_esp())?;
        watching.set_nonblocking(true)?;
        let mut changes = netlink_sys::Socket::new(netlink_sys::protocols::NETLINK_ROUTE)?;
        changes.bind_auto()?;
        for group in GROUPS {
            changes.add_membership(group)?;
        }
        let sockets = Self {
            sending,
            watching,
            changes,
        };
        sockets.watch(false)?;
        Ok(sockets)
    }

    /// Drains the netlink socket and returns whether it reported any change since the last call.
    fn tell_of_changes(&self) -> bool {
        let socket = self.changes.as_raw_fd();
        let mut any = false;
        // `ENOBUFS` means that notifications were lost, so treat it as a change.
        while let Ok(_) | Err(Errno::ENOBUFS) = recv(socket, &mut [0; 1], MsgFlags::MSG_DONTWAIT) {
            any = true;
        }
        any
    }

    /// Enables or disables the capture of outgoing frames. Capturing costs a copy per frame.
    fn watch(&self, on: bool) -> io::Result<()> {
        sys::set_option(
            self.watching.as_raw_fd(),
            libc::SOL_PACKET,
            libc::PACKET_IGNORE_OUTGOING,
            (!on).into(),
        )
    }

    /// Drains the captured frames and returns the next hop that the kernel used for `route`.
    fn seen(&self, route: &Route) -> Option<libc::sockaddr_ll> {
        let mut seen = None;
        while let Some((frame, link)) = next_frame(self.watching.as_raw_fd()) {
            // Keep the first match. With stacked devices, the upper device's frame is captured
            // first.
            seen = seen.or_else(|| next_hop(route, &frame, &link));
        }
        seen
    }
}

/// Reads the Ethernet and IPv4 headers of the next captured frame.
fn next_frame(socket: RawFd) -> Option<([u8; ETHERNET_HEADER + IPV4_HEADER], LinkAddr)> {
    let mut frame = [0; _];
    let (_, link) = recvfrom::<LinkAddr>(socket, &mut frame).ok()?;
    Some((frame, link?))
}

/// Returns the link-layer destination of an Ethernet `frame` if its IP header matches the header
/// that the fast path would build for `route`.
fn next_hop(
    route: &Route,
    frame: &[u8; ETHERNET_HEADER + IPV4_HEADER],
    link: &LinkAddr,
) -> Option<libc::sockaddr_ll> {
    let (ethernet, packet) = frame.split_at(ETHERNET_HEADER);
    let length = usize::from(u16::from_be_bytes([packet[2], packet[3]]));
    let ours = route.ipv4_header(length.checked_sub(IPV4_HEADER)?);
    // Compare all header fields except the identification and the checksum.
    let same = [0..4, 6..10, 12..20]
        .into_iter()
        .all(|place| ours.get(place.clone()) == packet.get(place));
    if link.hatype() != libc::ARPHRD_ETHER || !same {
        return None;
    }
    let address = *ethernet.first_chunk()?;
    Some(sys::ethernet(u32::try_from(link.ifindex()).ok()?, address))
}

/// Returns a filter that accepts outgoing ESP over IPv4.
fn outgoing_esp() -> Vec<SockFilter> {
    let kind = (libc::SKF_AD_OFF + libc::SKF_AD_PKTTYPE).cast_unsigned();
    let at_protocol = (ETHERNET_HEADER + 9) as u32;
    program(&[
        (LOAD_OCTET, kind, 0),
        (EQUAL, libc::PACKET_OUTGOING.into(), 5),
        (LOAD_16_BITS, 12, 0),
        (EQUAL, libc::ETH_P_IP.cast_unsigned(), 3),
        (LOAD_OCTET, at_protocol, 0),
        (EQUAL, protocol::ESP.into(), 1),
    ])
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use gm_core::ip::Family;

    use super::*;
    use crate::datapath::Config;
    use crate::datapath::sockets::Sockets as EspSockets;
    use crate::firewall::nft;
    use crate::test_netns::{in_own_network, ip};

    const ROUTE: Route = Route {
        family: Family::V4,
        source: IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
        destination: IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2)),
        encapsulation: Encapsulation::Raw,
        group_id: 1,
        traffic_class: 0x2e,
        hop_limit: 61,
        spread: 0,
        dont_fragment: true,
        in_fragments: false,
    };

    /// Sends three packets. Returns whether they used the IP stack, and the frames received by the
    /// veth peer with their IP identification and checksum zeroed.
    fn exchange(
        shortcuts: &mut Shortcuts,
        esp: &EspSockets,
        mut arrived: &Socket,
    ) -> (bool, Vec<Vec<u8>>) {
        let socket = esp.sender(Family::V4, Encapsulation::Raw, 0);
        let socket = socket.expect("a socket").as_raw_fd();
        let marks = sys::Marks {
            source: ROUTE.source,
            traffic_class: ROUTE.traffic_class,
            hop_limit: ROUTE.hop_limit,
            segment: None,
            interface: 0,
        };
        let mut asked = false;
        let through_stack = |rest: &[u8]| {
            asked = true;
            sys::send_each(socket, (ROUTE.destination, 0).into(), &marks, rest, 100)
        };
        let burst: Vec<u8> = (0..=255).collect();
        let sent = shortcuts.send(&ROUTE, &burst, 100, through_stack);
        sent.expect("it is sent");
        let mut frames = Vec::new();
        let mut frame = [0; 2000];
        while let Ok(length) = arrived.read(&mut frame) {
            for place in [18..20, 24..26] {
                frame[place].fill(0);
            }
            frames.push(frame[..length].to_vec());
        }
        (asked, frames)
    }

    #[test]
    #[ignore = "needs root"]
    fn packets_follow_the_one_that_the_kernel_sent_until_something_changes() {
        in_own_network(|| {
            ip("link add eth0 type veth peer name far");
            ip("link set far up");
            ip("link set eth0 up");
            ip("address add 192.0.2.1/24 dev eth0");
            ip("neighbour add 192.0.2.2 lladdr 02:00:00:00:00:02 dev eth0");
            let arrived = arriving();
            let esp = EspSockets::open(&Config {
                udp: false,
                raw: true,
                ..Config::default()
            });
            let esp = esp.expect("sockets");
            let mut shortcuts = Shortcuts::default();
            let mut exchange = || exchange(&mut shortcuts, &esp, &arrived);

            let (asked, by_stack) = exchange();
            assert!(asked);
            let lengths: Vec<usize> = by_stack.iter().map(Vec::len).collect();
            assert_eq!(lengths, [134, 134, 90]);
            assert_eq!(exchange(), (false, by_stack.clone()));

            ip("neighbour replace 192.0.2.2 lladdr 02:00:00:00:00:03 dev eth0");
            let (asked, moved) = exchange();
            assert!(asked);
            assert_eq!(moved[0][..6], [2, 0, 0, 0, 0, 3]);
            assert_eq!(exchange(), (false, moved));

            // Packets that third-party rules modify must keep using the IP stack.
            let rules = "table ip t { chain c { type filter hook postrouting priority 0; ip ttl set 9; }; }";
            nft(&["-f", "-"], rules).expect("nft");
            ip("route add 198.51.100.0/24 dev eth0");
            for _ in 0..2 {
                let (asked, changed) = exchange();
                assert!(asked);
                assert_eq!(changed[0][22], 9);
            }
        });
    }

    /// Opens a socket that captures ESP frames arriving at the veth peer.
    fn arriving() -> Socket {
        let all = i32::from((libc::ETH_P_ALL as u16).to_be());
        let socket = Socket::new(Domain::PACKET, Type::RAW, Some(Protocol::from(all)));
        let socket = socket.expect("a socket");
        let kind = (libc::SKF_AD_OFF + libc::SKF_AD_PKTTYPE).cast_unsigned();
        let filter = program(&[
            (LOAD_OCTET, kind, 0),
            (EQUAL, libc::PACKET_OTHERHOST.into(), 3),
            (LOAD_OCTET, 23, 0),
            (EQUAL, protocol::ESP.into(), 1),
        ]);
        socket.attach_filter(&filter).expect("a filter");
        socket.set_nonblocking(true).expect("an option");
        // Discard frames that were queued before the filter was attached.
        while (&socket).read(&mut [0]).is_ok() {}
        socket
    }
}
