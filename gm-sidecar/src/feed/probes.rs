//! Control datagrams between members. They are always encrypted, even during a migration.
//!
//! A hello is an empty datagram that announces the sender's address. It gets no response. A probe
//! is an MTU-sized datagram that tests the encrypted path. The peer responds with a datagram of the
//! same size.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use gm_core::feed::HELLO_PORT;

const PROBE_TYPE_REQUEST: u8 = 1;
const PROBE_TYPE_RESPONSE: u8 = 2;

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
        Ok(Self {
            socket,
            buffer: Vec::with_capacity(u16::MAX.into()),
        })
    }

    pub(super) fn send_request(&self, peer: IpAddr, mtu: usize) {
        let headers = if peer.is_ipv4() { 28 } else { 48 };
        self.send(PROBE_TYPE_REQUEST, mtu.saturating_sub(headers), peer);
    }

    fn send(&self, kind: u8, length: usize, peer: IpAddr) {
        let to = std::net::SocketAddr::new(peer, HELLO_PORT).into();
        if let Err(error) = socket2::SockRef::from(&self.socket).send_to(&vec![kind; length], &to) {
            tracing::debug!(%peer, %error, "cannot send a probe");
        }
    }

    /// Waits for the next probe response and returns the sender's address. Meanwhile, responds to
    /// probe requests from other members.
    pub(super) async fn next_probe_response(
        &mut self,
        is_member: impl Fn(IpAddr) -> bool,
    ) -> io::Result<IpAddr> {
        loop {
            self.buffer.clear();
            let (length, source) = self.socket.recv_buf_from(&mut self.buffer).await?;
            let peer = source.ip().to_canonical();
            match self.buffer.first() {
                Some(&PROBE_TYPE_REQUEST) if is_member(peer) => {
                    self.send(PROBE_TYPE_RESPONSE, length, peer)
                }
                Some(&PROBE_TYPE_RESPONSE) => return Ok(peer),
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
            let sent = socket
                .as_ref()
                .map(|it| it.send_to(&[], (*address, HELLO_PORT)));
            if !matches!(sent, Ok(Ok(_))) {
                tracing::debug!(%address, ?sent, "cannot announce this pod's address to a member");
            }
        }
    }
}
