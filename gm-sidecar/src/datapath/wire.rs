//! Output of the send thread: transmits encrypted bursts and writes ICMP errors back to the TUN
//! device.

use std::cell::{Cell, RefCell};
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use gm_core::esp::Encapsulation;
use gm_core::ip::Family;
use gm_core::ip::virtio;
use gm_core::sad::{Carrier, Route, Sent};

use super::next_hop_cache::Shortcuts;
use super::shared::Shared;
use super::sockets::Sockets;
use super::sys::{self, Marks};

/// Hop limit of unicast copies of multicast packets. The inner hop limit, often 1, scopes multicast
/// routing and may be too low for a copy to reach its receiver.
const COPY_HOP_LIMIT: u8 = 64;

pub(super) struct Wire<'a> {
    shared: &'a Shared,
    sockets: &'a Sockets,
    tun: &'a OwnedFd,
    udp_port: u16,
    multicast_interface: u32,
    /// Whether UDP GSO is used. Cleared if the egress device does not support it.
    segmentation: Cell<bool>,
    shortcuts: RefCell<Shortcuts>,
    /// IPv4 sockets that currently send without the DF bit.
    cut: RefCell<Vec<RawFd>>,
}

impl<'a> Wire<'a> {
    pub(super) fn new(
        shared: &'a Shared,
        sockets: &'a Sockets,
        tun: &'a OwnedFd,
        udp_port: u16,
        multicast_interface: u32,
    ) -> Self {
        Self {
            shared,
            sockets,
            tun,
            udp_port,
            multicast_interface,
            segmentation: Cell::new(true),
            shortcuts: RefCell::default(),
            cut: RefCell::default(),
        }
    }

    fn try_send(&self, route: &Route, burst: &[u8], segment: usize) -> io::Result<()> {
        let socket = self
            .sockets
            .sender(route.family, route.encapsulation, route.spread)
            .ok_or_else(|| io::Error::from_raw_os_error(libc::EAFNOSUPPORT))?
            .as_raw_fd();
        let multicast = route.destination.is_multicast();
        let marks = Marks {
            source: route.source,
            traffic_class: route.traffic_class,
            hop_limit: route.hop_limit,
            segment: None,
            interface: if multicast {
                self.multicast_interface
            } else {
                0
            },
        };
        let port = match route.encapsulation {
            Encapsulation::Udp => self.udp_port,
            Encapsulation::Raw => 0,
        };
        let to = SocketAddr::new(route.destination, port);
        if route.family == Family::V4 {
            self.forbid_cutting(socket, route.dont_fragment)?;
        }
        if route.in_fragments {
            return self.send_in_fragments(socket, to, &marks, burst);
        }
        if route.encapsulation == Encapsulation::Raw {
            let through_stack = |rest: &[u8]| sys::send_each(socket, to, &marks, rest, segment);
            let mut shortcuts = self.shortcuts.borrow_mut();
            return shortcuts.send(route, burst, segment, through_stack);
        }
        if burst.len() <= segment {
            return sys::send(socket, to, &marks, burst);
        }
        // Do not use GSO for multicast. A GSO batch crosses network namespaces unsegmented, and
        // Linux multicast forwarding silently drops it if its total length exceeds the next link's
        // MTU.
        if multicast || !self.segmentation.get() {
            return sys::send_each(socket, to, &marks, burst, segment);
        }
        let in_segments = Marks {
            segment: u16::try_from(segment).ok(),
            ..marks
        };
        match sys::send(socket, to, &in_segments, burst) {
            // Disable GSO: the egress device lacks checksum offload, or the kernel lacks
            // `UDP_SEGMENT`.
            Err(error) if matches!(error.raw_os_error(), Some(libc::EIO | libc::EOPNOTSUPP)) => {
                self.segmentation.set(false);
                sys::send_each(socket, to, &marks, burst, segment)
            }
            sent => sent,
        }
    }

    /// Sets whether `socket` sends IPv4 packets with the DF bit. The option rarely changes, because
    /// all packets of a flow have the same DF value.
    fn forbid_cutting(&self, socket: RawFd, forbid: bool) -> io::Result<()> {
        let mut cut = self.cut.borrow_mut();
        let discover = |how| sys::set_option(socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, how);
        match (cut.iter().position(|known| *known == socket), forbid) {
            (None, false) => {
                discover(libc::IP_PMTUDISC_DONT)?;
                cut.push(socket);
            }
            (Some(at), true) => {
                discover(libc::IP_PMTUDISC_DO)?;
                cut.swap_remove(at);
            }
            _ => {}
        }
        Ok(())
    }

    /// Sends one outer packet and lets the kernel fragment it. Used only for IPv6 packets within
    /// the minimum MTU, which must always get through.
    fn send_in_fragments(
        &self,
        socket: RawFd,
        to: SocketAddr,
        marks: &Marks,
        packet: &[u8],
    ) -> io::Result<()> {
        let discover =
            |how| sys::set_option(socket, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, how);
        discover(libc::IPV6_PMTUDISC_WANT)?;
        let sent = sys::send(socket, to, marks, packet);
        discover(libc::IPV6_PMTUDISC_DO)?;
        sent
    }
}

impl Wire<'_> {
    /// Sends a burst to one destination.
    fn carry(&self, route: &Route, burst: &[u8], segment: usize) -> Sent {
        match self.try_send(route, burst, segment) {
            Ok(()) => Sent::Yes,
            Err(error) if says_too_big(&error, burst.len() > segment) => self
                .sockets
                .path_mtu(route.destination)
                .map_or(Sent::Refused, Sent::TooBig),
            Err(_) => Sent::Refused,
        }
    }

    /// Sends a unicast copy of a multicast burst to each receiver of the same IP version. Reusing
    /// the ciphertext is safe, because the copies are identical and each receiver accepts only one.
    fn carry_copies(&self, route: &Route, burst: &[u8], segment: usize, to: &[IpAddr]) -> Sent {
        let mut outcome = Sent::Yes;
        for destination in to {
            if destination.is_ipv4() != route.destination.is_ipv4() || *destination == route.source
            {
                continue;
            }
            let copy = Route {
                destination: *destination,
                hop_limit: COPY_HOP_LIMIT,
                ..*route
            };
            outcome = worse(outcome, self.carry(&copy, burst, segment));
        }
        outcome
    }
}

/// Combines the outcomes of two sends. `TooBig` with the smaller MTU takes precedence, followed by
/// any other failure.
fn worse(one: Sent, other: Sent) -> Sent {
    match (one, other) {
        (Sent::TooBig(one), Sent::TooBig(other)) => Sent::TooBig(one.min(other)),
        (Sent::TooBig(mtu), _) | (_, Sent::TooBig(mtu)) => Sent::TooBig(mtu),
        (Sent::Refused, _) | (_, Sent::Refused) => Sent::Refused,
        (Sent::Yes, Sent::Yes) => Sent::Yes,
    }
}

impl Carrier for Wire<'_> {
    fn send(&mut self, route: &Route, burst: &[u8], segment: usize) -> Sent {
        if route.destination.is_multicast() {
            let copies = self.shared.copies.load();
            if let Some(receivers) = copies.receivers(route.group_id) {
                return self.carry_copies(route, burst, segment, receivers);
            }
        }
        self.carry(route, burst, segment)
    }

    fn reply(&mut self, packet: &[u8]) {
        // Ignore failure: the next oversized packet triggers another ICMP error.
        let _ = nix::sys::uio::writev(
            self.tun,
            &[IoSlice::new(&[0; virtio::LENGTH]), IoSlice::new(packet)],
        );
    }
}

/// Returns whether `error` means that the path MTU was exceeded. Kernels before 6.14 return
/// `EINVAL` for a GSO batch with oversized segments.
fn says_too_big(error: &io::Error, burst: bool) -> bool {
    match error.raw_os_error() {
        Some(libc::EMSGSIZE) => true,
        Some(libc::EINVAL) => burst,
        _ => false,
    }
}
