//! Finds and aborts the sockets of this thread's network namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::{fs, io};

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};
use netlink_packet_sock_diag::constants::{
    AF_INET, AF_INET6, IPPROTO_TCP, IPPROTO_UDP, TCP_CLOSING, TCP_LAST_ACK, TCP_LISTEN,
};
use netlink_packet_sock_diag::inet::{
    ExtensionFlags, InetRequest, InetResponseHeader, SocketId, StateFlags, Timer,
};
use netlink_packet_sock_diag::{SockDiagDestroy, SockDiagMessage};
use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_SOCK_DIAG;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::if_nametoindex;

use crate::kernel::netfilter::conntrack_table::SocketPair;
use crate::kernel::netlink;

/// The TCP sockets of a pod.
#[derive(Default)]
pub(crate) struct TcpSockets {
    /// Established or half-closed connections with other hosts. In each tuple, `source` is the
    /// pod's end.
    pub(crate) open: BTreeSet<SocketPair>,
    /// Connections that both ends have closed, which may still retransmit data.
    pub(crate) closing: Vec<SocketPair>,
    /// The ports on which the pod listens.
    pub(super) listening: BTreeSet<u16>,
}

impl TcpSockets {
    /// Leaves `listening` empty if the pod has never had a connection.
    pub(crate) fn list() -> io::Result<Self> {
        let counters = fs::read_to_string("/proc/thread-self/net/snmp");
        if counters.is_ok_and(|text| has_never_connected(&text)) {
            return Ok(Self::default());
        }
        Self::dump()
    }

    /// The kernel walks the sockets of the whole node for this.
    pub(crate) fn dump() -> io::Result<Self> {
        let socket = netlink::connect(NETLINK_SOCK_DIAG)?;
        let mut sockets = Self::default();
        let states = StateFlags::LISTEN
            | StateFlags::ESTABLISHED
            | StateFlags::LAST_ACK
            | StateFlags::CLOSING
            | StateFlags::FIN_WAIT1
            | StateFlags::FIN_WAIT2
            | StateFlags::CLOSE_WAIT;
        for_each(&socket, states, |it| sockets.add_socket(&it))?;
        Ok(sockets)
    }

    fn add_socket(&mut self, header: &InetResponseHeader) {
        let pair = to_pair(&header.socket_id);
        let source = pair.source.ip();
        let destination = pair.destination.ip();
        if header.state == TCP_LISTEN {
            self.listening.insert(pair.source.port());
        } else if matches!(header.state, TCP_LAST_ACK | TCP_CLOSING) {
            self.closing.push(pair);
        } else if !source.is_loopback() && source != destination {
            self.open.insert(pair);
        }
    }
}

/// Asks the kernel for one UDP socket at a time. A list would be outdated before it is used.
pub(super) struct UdpSockets {
    socket: Socket,
    /// The index of the interface of each local address.
    interfaces: BTreeMap<IpAddr, u32>,
}

impl UdpSockets {
    /// Returns `None` without `CONFIG_INET_UDP_DIAG`.
    pub(super) fn connect() -> Option<Self> {
        let mut interfaces = BTreeMap::new();
        for entry in getifaddrs().ok()? {
            let Some(address) = entry.address else { continue };
            let index = if_nametoindex(entry.interface_name.as_str()).unwrap_or(0);
            interfaces.extend(address.as_sockaddr_in().map(|v4| (v4.ip().into(), index)));
            interfaces.extend(address.as_sockaddr_in6().map(|v6| (v6.ip().into(), index)));
        }
        let sockets = Self { socket: netlink::connect(NETLINK_SOCK_DIAG).ok()?, interfaces };
        // Such a kernel reports each socket as missing.
        let known = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, known.local_addr().ok()?.port()));
        sockets.find(SocketPair { source: address, destination: address }, 0).ok()?;
        Some(sockets)
    }

    /// Returns whether `flow` began in this namespace, and no socket would receive its responses.
    pub(super) fn is_closed(&self, flow: SocketPair) -> bool {
        let Some(&interface) = self.interfaces.get(&flow.source.ip()) else {
            return false;
        };
        self.find(flow, interface).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    }

    fn find(&self, flow: SocketPair, interface_id: u32) -> io::Result<()> {
        // Unlike for TCP, the kernel expects the addresses of an arriving packet.
        let socket_id = SocketId {
            source_address: flow.destination.ip(),
            source_port: flow.destination.port(),
            destination_address: flow.source.ip(),
            destination_port: flow.source.port(),
            interface_id,
            cookie: [u8::MAX; 8],
        };
        let request = InetRequest {
            family: if flow.source.is_ipv4() { AF_INET } else { AF_INET6 },
            protocol: IPPROTO_UDP,
            extensions: ExtensionFlags::empty(),
            states: StateFlags::all(),
            socket_id,
        };
        netlink::send(&self.socket, SockDiagMessage::InetRequest(request), NLM_F_ACK)?;
        netlink::receive(&self.socket, |_: SockDiagMessage| {})
    }
}

/// Reads the TCP counters of `/proc/net/snmp`, which include IPv6.
fn has_never_connected(snmp: &str) -> bool {
    let mut lines = snmp.lines().filter(|line| line.starts_with("Tcp:")).map(str::split_whitespace);
    let (Some(names), Some(values)) = (lines.next(), lines.next()) else {
        return false;
    };
    let counters: Vec<_> = names.zip(values).collect();
    ["ActiveOpens", "PassiveOpens", "CurrEstab"].iter().all(|name| counters.contains(&(name, "0")))
}

/// Lists the connection attempts that have sent their last SYN, and only wait for their timeout.
pub(crate) fn list_exhausted_attempts() -> io::Result<BTreeSet<SocketPair>> {
    let read = |name| {
        let text = fs::read_to_string(format!("/proc/sys/net/ipv4/{name}")).ok()?;
        text.trim().parse::<u16>().ok()
    };
    // Kernels before 6.5 have no linear timeouts.
    let limit = read("tcp_syn_retries").unwrap_or(u16::MAX);
    let limit = limit.saturating_add(read("tcp_syn_linear_timeouts").unwrap_or(0));
    let socket = netlink::connect(NETLINK_SOCK_DIAG)?;
    let mut attempts = BTreeSet::new();
    for_each(&socket, StateFlags::SYN_SENT, |it| {
        if matches!(it.timer, Some(Timer::Retransmit(_, count)) if u16::from(count) >= limit) {
            attempts.insert(to_pair(&it.socket_id));
        }
    })?;
    Ok(attempts)
}

/// Fails the selected connection attempts with `ECONNABORTED`. Needs `CONFIG_INET_DIAG_DESTROY`.
pub(crate) fn abort_attempts(is_selected: impl Fn(SocketPair) -> bool) -> io::Result<()> {
    let socket = netlink::connect(NETLINK_SOCK_DIAG)?;
    let mut attempts = Vec::new();
    for_each(&socket, StateFlags::SYN_SENT, |it| attempts.push(it))?;
    attempts.retain(|it| is_selected(to_pair(&it.socket_id)));
    for attempt in attempts {
        let request = build_request(attempt.family, StateFlags::SYN_SENT, attempt.socket_id);
        netlink::send(&socket, SockDiagDestroy::new(request), NLM_F_ACK)?;
        match netlink::receive(&socket, |_: SockDiagMessage| {}) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result?,
        }
    }
    Ok(())
}

fn for_each(
    socket: &Socket,
    states: StateFlags,
    mut on_socket: impl FnMut(InetResponseHeader),
) -> io::Result<()> {
    for (family, any) in [(AF_INET, SocketId::new_v4()), (AF_INET6, SocketId::new_v6())] {
        let states = StateFlags::from_bits_retain(states.bits());
        netlink::send(socket, build_request(family, states, any), NLM_F_DUMP)?;
        netlink::receive(socket, |message| {
            if let SockDiagMessage::InetResponse(response) = message {
                on_socket(response.header);
            }
        })?;
    }
    Ok(())
}

fn build_request(family: u8, states: StateFlags, socket_id: SocketId) -> SockDiagMessage {
    SockDiagMessage::InetRequest(InetRequest {
        family,
        protocol: IPPROTO_TCP,
        extensions: ExtensionFlags::empty(),
        states,
        socket_id,
    })
}

fn to_pair(id: &SocketId) -> SocketPair {
    SocketPair {
        source: SocketAddr::new(id.source_address.to_canonical(), id.source_port),
        destination: SocketAddr::new(id.destination_address.to_canonical(), id.destination_port),
    }
}
