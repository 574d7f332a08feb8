//! Socket and TUN output of a send thread. ESP packets go to the network, and ICMP errors go back
//! to the TUN device.

use std::cell::{Cell, RefCell};
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use gm_core::esp::Encapsulation;
use gm_core::ip::Family;
use gm_core::ip::virtio;
use gm_core::sad::{PacketSink, Route, SendOutcome};

use super::next_hop_cache::NextHopCache;
use super::shared_state::DatapathState;
use super::sockets::Sockets;
use super::sys::{self, SendOptions};

/// Outer hop limit for unicast copies of a multicast packet. The original hop limit defines the
/// multicast scope and is often 1. That might be too low to reach a unicast destination.
const REPLICATED_MULTICAST_HOP_LIMIT: u8 = 64;

pub(super) struct Transmitter<'a> {
    shared: &'a DatapathState,
    sockets: &'a Sockets,
    tun: &'a OwnedFd,
    udp_port: u16,
    multicast_interface: u32,
    /// Whether UDP GSO is used. Cleared if the egress device does not support it.
    gso_enabled: Cell<bool>,
    next_hops: RefCell<NextHopCache>,
    /// IPv4 sockets that currently send without the DF bit.
    sockets_without_df: RefCell<Vec<RawFd>>,
}

impl<'a> Transmitter<'a> {
    pub(super) fn new(
        shared: &'a DatapathState,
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
            gso_enabled: Cell::new(true),
            next_hops: RefCell::default(),
            sockets_without_df: RefCell::default(),
        }
    }

    fn try_send(&self, route: &Route, batch: &[u8], segment_size: usize) -> io::Result<()> {
        let socket = self
            .sockets
            .socket_for_sending(route.family, route.encapsulation, route.source_port_index)
            .ok_or_else(|| io::Error::from_raw_os_error(libc::EAFNOSUPPORT))?
            .as_raw_fd();
        let multicast = route.destination.is_multicast();
        let options = SendOptions {
            source: route.source,
            traffic_class: route.traffic_class,
            hop_limit: route.hop_limit,
            segment_size: None,
            interface: if multicast { self.multicast_interface } else { 0 },
        };
        let port = match route.encapsulation {
            Encapsulation::Udp => self.udp_port,
            Encapsulation::Raw => 0,
        };
        let to = SocketAddr::new(route.destination, port);
        if route.family == Family::V4 {
            self.set_dont_fragment(socket, route.dont_fragment)?;
        }
        if route.fragment_outer {
            return match route.family {
                Family::V4 => sys::send(socket, to, &options, batch),
                Family::V6 => self.send_in_fragments(socket, to, &options, batch),
            };
        }
        if route.encapsulation == Encapsulation::Raw {
            let through_stack =
                |rest: &[u8]| sys::send_without_gso(socket, to, &options, rest, segment_size);
            let mut next_hops = self.next_hops.borrow_mut();
            return next_hops.send(route, batch, segment_size, through_stack);
        }
        if batch.len() <= segment_size {
            return sys::send(socket, to, &options, batch);
        }
        // Send without GSO if GSO is unsupported or the destination is multicast. A GSO batch
        // crosses network namespaces as one large packet. That packet exceeds the MTU, so multicast
        // forwarding would silently drop it.
        if multicast || !self.gso_enabled.get() {
            return sys::send_without_gso(socket, to, &options, batch, segment_size);
        }
        let gso_options = SendOptions { segment_size: u16::try_from(segment_size).ok(), ..options };
        match sys::send(socket, to, &gso_options, batch) {
            // Disable GSO: the egress device lacks checksum offload, or the kernel lacks
            // `UDP_SEGMENT`.
            Err(error) if matches!(error.raw_os_error(), Some(libc::EIO | libc::EOPNOTSUPP)) => {
                self.gso_enabled.set(false);
                sys::send_without_gso(socket, to, &options, batch, segment_size)
            }
            sent => sent,
        }
    }

    /// Sets whether `socket` sends IPv4 packets with the DF bit. The option rarely changes, because
    /// all packets of a flow have the same DF value.
    fn set_dont_fragment(&self, socket: RawFd, dont_fragment: bool) -> io::Result<()> {
        let mut without_df = self.sockets_without_df.borrow_mut();
        let set_pmtu_mode =
            |mode| sys::set_option(socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, mode);
        match (without_df.iter().position(|known| *known == socket), dont_fragment) {
            (None, false) => {
                set_pmtu_mode(libc::IP_PMTUDISC_DONT)?;
                without_df.push(socket);
            }
            (Some(index), true) => {
                set_pmtu_mode(libc::IP_PMTUDISC_DO)?;
                without_df.swap_remove(index);
            }
            _ => {}
        }
        Ok(())
    }

    /// Sends one ESP packet over IPv6 and lets the kernel fragment it.
    fn send_in_fragments(
        &self,
        socket: RawFd,
        to: SocketAddr,
        options: &SendOptions,
        packet: &[u8],
    ) -> io::Result<()> {
        let set_pmtu_mode =
            |mode| sys::set_option(socket, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, mode);
        set_pmtu_mode(libc::IPV6_PMTUDISC_WANT)?;
        let sent = sys::send(socket, to, options, packet);
        set_pmtu_mode(libc::IPV6_PMTUDISC_DO)?;
        sent
    }
}

impl Transmitter<'_> {
    /// Sends a batch of ESP packets to one destination.
    fn send_batch(&self, route: &Route, batch: &[u8], segment_size: usize) -> SendOutcome {
        match self.try_send(route, batch, segment_size) {
            Ok(()) => SendOutcome::Sent,
            Err(error) if is_mtu_error(&error, batch.len() > segment_size) => self
                .sockets
                .path_mtu(route.destination)
                .map_or(SendOutcome::Failed, SendOutcome::TooBig),
            Err(_) => SendOutcome::Failed,
        }
    }

    /// Sends a batch of multicast packets as unicast to each address in `to`. Skips addresses of
    /// the other IP version.
    ///
    /// Reusing the ciphertext is safe, because all copies are identical and each receiver accepts
    /// only one.
    fn replicate_as_unicast(
        &self,
        route: &Route,
        batch: &[u8],
        segment_size: usize,
        to: &[IpAddr],
    ) -> SendOutcome {
        let mut outcome = SendOutcome::Sent;
        for destination in to {
            if destination.is_ipv4() != route.destination.is_ipv4() || *destination == route.source
            {
                continue;
            }
            let copy = Route {
                destination: *destination,
                hop_limit: REPLICATED_MULTICAST_HOP_LIMIT,
                ..*route
            };
            outcome = worse_send_outcome(outcome, self.send_batch(&copy, batch, segment_size));
        }
        outcome
    }
}

/// Returns the worse of two send results. `TooBig` is the worst, then `Failed`, then `Sent`. If
/// both are `TooBig`, returns the smaller MTU.
fn worse_send_outcome(one: SendOutcome, other: SendOutcome) -> SendOutcome {
    match (one, other) {
        (SendOutcome::TooBig(one), SendOutcome::TooBig(other)) => {
            SendOutcome::TooBig(one.min(other))
        }
        (SendOutcome::TooBig(mtu), _) | (_, SendOutcome::TooBig(mtu)) => SendOutcome::TooBig(mtu),
        (SendOutcome::Failed, _) | (_, SendOutcome::Failed) => SendOutcome::Failed,
        (SendOutcome::Sent, SendOutcome::Sent) => SendOutcome::Sent,
    }
}

impl PacketSink for Transmitter<'_> {
    fn send(&mut self, route: &Route, batch: &[u8], segment_size: usize) -> SendOutcome {
        if route.destination.is_multicast() {
            let copies = self.shared.copies.load();
            if let Some(receivers) = copies.unicast_destinations(route.group_id) {
                return self.replicate_as_unicast(route, batch, segment_size, receivers);
            }
        }
        self.send_batch(route, batch, segment_size)
    }

    fn reply(&mut self, packet: &[u8]) {
        // Write the ICMP error to the TUN device. Ignore a failed write, because the next oversized
        // packet triggers another error.
        let _ = nix::sys::uio::writev(
            self.tun,
            &[IoSlice::new(&[0; virtio::HEADER_LEN]), IoSlice::new(packet)],
        );
    }
}

/// Returns whether `error` means that the path MTU was exceeded. Kernels before 6.14 return
/// `EINVAL` for a GSO batch with oversized segments.
fn is_mtu_error(error: &io::Error, is_gso_batch: bool) -> bool {
    match error.raw_os_error() {
        Some(libc::EMSGSIZE) => true,
        Some(libc::EINVAL) => is_gso_batch,
        _ => false,
    }
}
