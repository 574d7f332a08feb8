//! Control datagrams between members. They are encrypted at every migration step, unless the
//! member has `direction: InboundOnly`.
//!
//! A hello is an empty datagram that announces the sender's address. It gets no response. A probe
//! is a datagram that tests the encrypted path. The peer responds with a datagram of the same size.
//!
//! The first byte of a probe is its type. The second selects the outer source port of the request
//! and of the response.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use gm_feed::HELLO_PORT;

const PROBE_TYPE_REQUEST: u8 = 1;
const PROBE_TYPE_RESPONSE: u8 = 2;
/// Set in the second byte if it holds a port index. Earlier releases repeat the type there.
const HAS_PORT_INDEX: u8 = 0x80;
/// The hop limit that selects the first outer source port.
const BASE_HOP_LIMIT: u32 = 64;

/// Dual-stack UDP socket for probes.
pub(super) struct ProbeSocket {
    socket: tokio::net::UdpSocket,
    buffer: Vec<u8>,
}

impl ProbeSocket {
    pub(super) async fn bind() -> io::Result<Self> {
        // Bind a dual-stack IPv6 socket, or fall back to IPv4 if the kernel has no IPv6.
        let addresses = [
            (Ipv6Addr::UNSPECIFIED, HELLO_PORT).into(),
            (Ipv4Addr::UNSPECIFIED, HELLO_PORT).into(),
        ];
        let socket = tokio::net::UdpSocket::bind(&addresses[..]).await?;
        Ok(Self { socket, buffer: Vec::with_capacity(u16::MAX.into()) })
    }

    /// Pads the packet to `size` bytes, including its IP header.
    pub(super) fn send_request(&self, peer: IpAddr, port: u8, size: usize) {
        let headers = if peer.is_ipv4() { 28 } else { 48 };
        self.send(PROBE_TYPE_REQUEST, port, size.saturating_sub(headers), peer);
    }

    fn send(&self, kind: u8, port: u8, length: usize, peer: IpAddr) {
        let mut probe = vec![kind, HAS_PORT_INDEX | port];
        probe.resize(length.max(probe.len()), 0);
        let socket = socket2::SockRef::from(&self.socket);
        let hop_limit = BASE_HOP_LIMIT + u32::from(port);
        let selected = match peer {
            IpAddr::V4(_) => socket.set_ttl_v4(hop_limit),
            IpAddr::V6(_) => socket.set_unicast_hops_v6(hop_limit),
        };
        let to = std::net::SocketAddr::new(peer, HELLO_PORT).into();
        if let Err(error) = selected.and_then(|()| socket.send_to(&probe, &to)) {
            tracing::debug!(%peer, %error, "cannot send a probe");
        }
    }

    /// Waits for the next probe response and returns its sender and port index. Meanwhile, responds
    /// to probe requests from other members.
    pub(super) async fn next_probe_response(
        &mut self,
        is_member: impl Fn(IpAddr) -> bool,
    ) -> io::Result<(IpAddr, Option<u8>)> {
        loop {
            self.buffer.clear();
            let (length, source) = self.socket.recv_buf_from(&mut self.buffer).await?;
            let peer = source.ip().to_canonical();
            let port = self.buffer.get(1).and_then(|it| it.checked_sub(HAS_PORT_INDEX));
            match self.buffer.first() {
                Some(&PROBE_TYPE_REQUEST) if is_member(peer) => {
                    self.send(PROBE_TYPE_RESPONSE, port.unwrap_or(0), length, peer)
                }
                Some(&PROBE_TYPE_RESPONSE) => return Ok((peer, port)),
                _ => {}
            }
        }
    }
}

/// Announces this pod to the given members by sending each an empty datagram. Like other
/// member-to-member traffic, the datagrams are encrypted.
pub(super) fn send_address_announcements(addresses: &[IpAddr]) {
    for same in addresses.chunk_by(|a, b| a.is_ipv4() == b.is_ipv4()) {
        let local: IpAddr = match same.first() {
            Some(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
            _ => Ipv4Addr::UNSPECIFIED.into(),
        };
        let socket =
            UdpSocket::bind((local, 0)).and_then(|it| it.set_nonblocking(true).map(|()| it));
        for address in same {
            let sent = socket.as_ref().map(|it| it.send_to(&[], (*address, HELLO_PORT)));
            if !matches!(sent, Ok(Ok(_))) {
                tracing::debug!(%address, ?sent, "cannot announce this pod's address to a member");
            }
        }
    }
}
