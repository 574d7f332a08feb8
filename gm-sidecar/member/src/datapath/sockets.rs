//! The ESP sockets: UDP port 4500 and IP protocol 50, for both IP versions.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};

use gm_core::esp::Encapsulation;
use gm_core::ip::Family;
use gm_core::ip::protocol;
use gm_core::sad::QueueCount;
use gm_firewall::layout::Mark;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Protocol, Socket, Type};

use super::config::{Config, StartError};
use super::steering::RxSocket;
use super::{steering, sys};

/// Socket receive buffer size in bytes, large enough to avoid drops while the receive thread
/// sleeps.
const RECEIVE_BUFFER_SIZE: usize = 8 << 20;
const SEND_BUFFER_SIZE: usize = 4 << 20;

/// All sockets of a queue.
pub(super) struct Sockets {
    /// UDP sockets for IPv4 and IPv6. In each list, only the first socket receives packets. It is
    /// bound to the NAT-T port. The other sockets provide extra source ports.
    udp: [Vec<Socket>; 2],
    raw: [Option<Socket>; 2],
    /// Packet socket for raw ESP over IPv4 that bypasses the IP stack. Receives nothing until
    /// [`Self::enable_fast_path`].
    fast_path: Option<Socket>,
    mark: u32,
}

fn family_index(family: Family) -> usize {
    match family {
        Family::V4 => 0,
        Family::V6 => 1,
    }
}

/// Kind of socket. Do not change the discriminants. During an upgrade, the old process sends them
/// to the new process along with the sockets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SocketKind {
    UdpV4 = 2,
    UdpV6 = 3,
    RawV4 = 4,
    RawV6 = 5,
    FastPath = 6,
}

impl SocketKind {
    pub(super) const ALL: [Self; 5] =
        [Self::UdpV4, Self::UdpV6, Self::RawV4, Self::RawV6, Self::FastPath];
}

impl Sockets {
    pub(super) fn empty(mark: u32) -> Self {
        Self { udp: [Vec::new(), Vec::new()], raw: [None, None], fast_path: None, mark }
    }

    /// Returns all sockets of one kind, for transfer to a replacement process. That process must
    /// call [`Self::add_inherited_socket`] in the same order.
    pub(super) fn sockets_of_kind(&self, kind: SocketKind) -> &[Socket] {
        match kind {
            SocketKind::UdpV4 => &self.udp[family_index(Family::V4)],
            SocketKind::UdpV6 => &self.udp[family_index(Family::V6)],
            SocketKind::RawV4 => self.raw[family_index(Family::V4)].as_slice(),
            SocketKind::RawV6 => self.raw[family_index(Family::V6)].as_slice(),
            SocketKind::FastPath => self.fast_path.as_slice(),
        }
    }

    /// Adds a socket inherited from another process.
    pub(super) fn add_inherited_socket(&mut self, kind: SocketKind, socket: Socket) {
        match kind {
            SocketKind::UdpV4 => self.udp[family_index(Family::V4)].push(socket),
            SocketKind::UdpV6 => self.udp[family_index(Family::V6)].push(socket),
            SocketKind::RawV4 => self.raw[family_index(Family::V4)] = Some(socket),
            SocketKind::RawV6 => self.raw[family_index(Family::V6)] = Some(socket),
            SocketKind::FastPath => self.fast_path = Some(socket),
        }
    }

    /// Opens the configured sockets for one queue. Skips the IPv6 sockets if the host has no IPv6.
    pub(super) fn open(config: &Config) -> Result<Self, StartError> {
        let mut sockets = Self::empty(config.mark);
        for family in [Family::V4, Family::V6] {
            let optional = family == Family::V6;
            if config.udp {
                let ports = std::iter::once(config.udp_port)
                    .chain(std::iter::repeat_n(0, config.extra_source_ports.into()));
                for port in ports {
                    match open_udp(config, family, port) {
                        Ok(socket) => sockets.udp[family_index(family)].push(socket),
                        Err(error) if optional && is_family_unavailable(&error) => break,
                        Err(source) => {
                            return Err(StartError::Socket { what: "UDP port 4500", source });
                        }
                    }
                }
            }
            if config.raw {
                match open_raw(config, family) {
                    Ok(socket) => sockets.raw[family_index(family)] = Some(socket),
                    Err(error) if optional && is_family_unavailable(&error) => {}
                    // Continue without raw ESP if `CAP_NET_RAW` is missing. UDP-encapsulated ESP
                    // does not need the capability.
                    Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
                    Err(source) => {
                        return Err(StartError::Socket { what: "raw ESP", source });
                    }
                }
            }
        }
        if sockets.raw[family_index(Family::V4)].is_some() {
            sockets.fast_path = open_fast_path_socket(config).ok();
        }
        if sockets.udp.iter().all(Vec::is_empty) && sockets.raw.iter().all(Option::is_none) {
            return Err(StartError::NoEspSocket);
        }
        Ok(sockets)
    }

    /// Returns the number of UDP source ports that queues are spread over.
    pub(super) fn source_port_count(&self) -> u32 {
        let count = self.udp.iter().map(Vec::len).max().unwrap_or(0);
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    /// Selects the socket for an outgoing ESP packet. For UDP, `port_index` selects the source
    /// port. An out-of-range index selects the first port.
    pub(super) fn socket_for_sending(
        &self,
        family: Family,
        encapsulation: Encapsulation,
        port_index: u32,
    ) -> Option<&Socket> {
        match encapsulation {
            Encapsulation::Raw => self.raw[family_index(family)].as_ref(),
            Encapsulation::Udp => {
                let sockets = &self.udp[family_index(family)];
                usize::try_from(port_index).ok().and_then(|at| sockets.get(at)).or(sockets.first())
            }
        }
    }

    /// Returns whether a socket is open for `encapsulation`.
    pub(super) fn supports_encapsulation(&self, encapsulation: Encapsulation) -> bool {
        match encapsulation {
            Encapsulation::Udp => self.udp.iter().any(|sockets| !sockets.is_empty()),
            Encapsulation::Raw => self.raw.iter().any(Option::is_some),
        }
    }

    /// Sends an IKE message from the NAT-T port (RFC 3948 §2.2). The message must include the
    /// non-ESP marker.
    ///
    /// IKE shares the ESP socket, because a second socket on this port would steal ESP packets.
    pub(super) fn send_ike(
        &self,
        local: IpAddr,
        remote: SocketAddr,
        message: &[u8],
    ) -> io::Result<()> {
        let socket = self.udp[family_index(Family::from_address(remote.ip()))]
            .first()
            .ok_or_else(|| io::Error::from_raw_os_error(libc::EAFNOSUPPORT))?;
        sys::send_ike(socket.as_raw_fd(), local, remote, message)
    }

    /// Attaches filters so that the sockets receive only the packets of `queue`. The sockets of all
    /// queues must already be bound.
    pub(super) fn attach_steering_filters(
        &self,
        queue: usize,
        queues: QueueCount,
        sender_id_bits: u8,
    ) -> io::Result<()> {
        let share = (queue, queues, sender_id_bits);
        self.sockets_for_receiving().try_for_each(|source| {
            steering::attach_steering_filters(
                &source,
                Mark::own(Some(self.mark)).fast_path().value,
                share,
            )
        })
    }

    /// Binds the `AF_PACKET` socket, so that it starts receiving the ESP packets that nftables
    /// diverts from the IP stack.
    pub(super) fn enable_fast_path(&self) -> io::Result<()> {
        let socket = self.fast_path.as_ref();
        let socket = socket.ok_or_else(|| io::Error::from(io::ErrorKind::PermissionDenied))?;
        sys::bind_ipv4_packet_socket(socket.as_raw_fd())
    }

    /// Returns all receiving sockets.
    pub(super) fn sockets_for_receiving(&self) -> impl Iterator<Item = RxSocket<'_>> {
        let source = |socket, family, encapsulation, is_fast_path| RxSocket {
            socket,
            family,
            encapsulation,
            is_fast_path,
        };
        let families = [Family::V4, Family::V6].into_iter();
        let all = families.flat_map(move |family| {
            let udp = self.udp[family_index(family)].first();
            let raw = self.raw[family_index(family)].as_ref();
            let udp = udp.map(|socket| source(socket, family, Encapsulation::Udp, false));
            let raw = raw.map(|socket| source(socket, family, Encapsulation::Raw, false));
            udp.into_iter().chain(raw)
        });
        let fast_path = self.fast_path.iter();
        let fast_path =
            fast_path.map(move |socket| source(socket, Family::V4, Encapsulation::Raw, true));
        all.chain(fast_path)
    }

    /// Returns whether a send buffer is more than half full, so that sending may soon block.
    pub(super) fn is_congested(&self) -> bool {
        let all = self.udp.iter().flatten().chain(self.raw.iter().flatten());
        let mut sockets: Vec<_> =
            all.map(|it| PollFd::new(it.as_fd(), PollFlags::POLLOUT)).collect();
        poll(&mut sockets, PollTimeout::ZERO).is_ok()
            && sockets.iter().any(|it| it.any() == Some(false))
    }

    /// Returns the path MTU to `destination` that the kernel learned from ICMP.
    pub(super) fn path_mtu(&self, destination: IpAddr) -> io::Result<u16> {
        let socket =
            Socket::new(socket_domain(Family::from_address(destination)), Type::DGRAM, None)?;
        set_mark(&socket, self.mark)?;
        socket.connect(&SocketAddr::new(destination, 4500).into())?;
        sys::path_mtu(socket.as_raw_fd(), destination.is_ipv6())
    }
}

fn is_family_unavailable(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::EAFNOSUPPORT | libc::EADDRNOTAVAIL | libc::EPROTONOSUPPORT)
    )
}

fn set_mark(socket: &Socket, mark: u32) -> io::Result<()> {
    if mark == 0 { Ok(()) } else { socket.set_mark(mark) }
}

fn open_udp(config: &Config, family: Family, port: u16) -> io::Result<Socket> {
    let domain = socket_domain(family);
    let socket = Socket::new(domain, Type::DGRAM, Some(Protocol::UDP))?;
    set_common_options(&socket, config, family)?;
    let address: IpAddr = match family {
        Family::V4 => Ipv4Addr::UNSPECIFIED.into(),
        Family::V6 => Ipv6Addr::UNSPECIFIED.into(),
    };
    if family == Family::V6 {
        // Set `IPV6_V6ONLY` only on UDP sockets. Raw sockets are single-family and reject the
        // option.
        socket.set_only_v6(true)?;
    }
    if port != 0 {
        // Ignore failure: older kernels lack UDP GRO and deliver datagrams individually.
        let _ = sys::set_option(socket.as_raw_fd(), libc::SOL_UDP, libc::UDP_GRO, 1);
    }
    if port != 0 && config.queues != QueueCount::ONE {
        socket.set_reuse_port(true)?;
    }
    socket.bind(&SocketAddr::new(address, port).into())?;
    Ok(socket)
}

fn open_raw(config: &Config, family: Family) -> io::Result<Socket> {
    let socket = Socket::new(
        socket_domain(family),
        Type::RAW,
        Some(Protocol::from(i32::from(protocol::ESP))),
    )?;
    set_common_options(&socket, config, family)?;
    Ok(socket)
}

/// Opens the packet socket of the receive fast path. The socket receives only ESP packets marked by
/// the nftables ingress rule.
fn open_fast_path_socket(config: &Config) -> io::Result<Socket> {
    // Use protocol 0, so that the socket receives nothing until `enable_fast_path` binds it.
    let socket = Socket::new(Domain::PACKET, Type::DGRAM, None)?;
    socket.attach_filter(&steering::build_fwmark_filter(
        Mark::own(Some(config.mark)).fast_path().value,
    ))?;
    set_receive_buffer(&socket)?;
    Ok(socket)
}

/// Sets the receive buffer size. Exceeding the system limit requires `CAP_NET_ADMIN`, which members
/// have. Without it, the size is capped at the limit.
fn set_receive_buffer(socket: &Socket) -> io::Result<()> {
    setsockopt(socket, sockopt::RcvBufForce, &RECEIVE_BUFFER_SIZE)
        .or_else(|_| socket.set_recv_buffer_size(RECEIVE_BUFFER_SIZE))
}

pub(super) fn set_send_buffer(socket: &Socket) -> io::Result<()> {
    setsockopt(socket, sockopt::SndBufForce, &SEND_BUFFER_SIZE)
        .or_else(|_| socket.set_send_buffer_size(SEND_BUFFER_SIZE))
}

fn socket_domain(family: Family) -> Domain {
    match family {
        Family::V4 => Domain::IPV4,
        Family::V6 => Domain::IPV6,
    }
}

fn set_common_options(socket: &Socket, config: &Config, family: Family) -> io::Result<()> {
    set_mark(socket, config.mark)?;
    set_receive_buffer(socket)?;
    set_send_buffer(socket)?;
    let (level, options, transparent) = match family {
        Family::V4 => (
            libc::IPPROTO_IP,
            [
                (libc::IP_PKTINFO, 1),
                (libc::IP_RECVTOS, 1),
                (libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_DO),
                (libc::IP_MULTICAST_LOOP, 0),
            ],
            libc::IP_TRANSPARENT,
        ),
        Family::V6 => (
            libc::IPPROTO_IPV6,
            [
                (libc::IPV6_RECVPKTINFO, 1),
                (libc::IPV6_RECVTCLASS, 1),
                (libc::IPV6_MTU_DISCOVER, libc::IPV6_PMTUDISC_DO),
                (libc::IPV6_MULTICAST_LOOP, 0),
            ],
            libc::IPV6_TRANSPARENT,
        ),
    };
    for (option, value) in options {
        sys::set_option(socket.as_raw_fd(), level, option, value)?;
    }
    // Set `IP_TRANSPARENT` and ignore errors. Only gateways need this option, because they send
    // packets with other hosts' source addresses.
    let _ = sys::set_option(socket.as_raw_fd(), level, transparent, 1);
    Ok(())
}
