//! Lists the TCP sockets of this thread's network namespace.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;

use netlink_packet_core::NLM_F_DUMP;
use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::constants::{
    AF_INET, AF_INET6, IPPROTO_TCP, TCP_CLOSING, TCP_LAST_ACK, TCP_LISTEN,
};
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, SocketId, StateFlags};
use netlink_sys::protocols::NETLINK_SOCK_DIAG;

use crate::netfilter::conntrack_table::SocketPair;
use crate::netlink;

/// The TCP sockets of a pod.
#[derive(Default)]
pub(crate) struct TcpSockets {
    /// Established or half-closed connections with other hosts. In each tuple, `source` is the
    /// pod's end.
    pub(crate) open: BTreeSet<SocketPair>,
    /// Connections that both ends have closed, which may still retransmit data.
    pub(super) closing: Vec<SocketPair>,
    /// The ports on which the pod listens.
    pub(super) listening: BTreeSet<u16>,
}

impl TcpSockets {
    pub(crate) fn list() -> io::Result<Self> {
        let (socket, mut sockets) = (netlink::connect(NETLINK_SOCK_DIAG)?, Self::default());
        let half_closed = || StateFlags::FIN_WAIT1 | StateFlags::FIN_WAIT2 | StateFlags::CLOSE_WAIT;
        for (family, socket_id) in [
            (AF_INET, SocketId::new_v4()),
            (AF_INET6, SocketId::new_v6()),
        ] {
            let request = InetRequest {
                family,
                protocol: IPPROTO_TCP,
                extensions: ExtensionFlags::empty(),
                states: StateFlags::LISTEN
                    | StateFlags::ESTABLISHED
                    | StateFlags::LAST_ACK
                    | StateFlags::CLOSING
                    | half_closed(),
                socket_id,
            };
            netlink::send(&socket, SockDiagMessage::InetRequest(request), NLM_F_DUMP)?;
            netlink::receive(&socket, |message| {
                if let SockDiagMessage::InetResponse(response) = message {
                    sockets.add_socket(response.header.state, &response.header.socket_id);
                }
            })?;
        }
        Ok(sockets)
    }

    fn add_socket(&mut self, state: u8, id: &SocketId) {
        let source = SocketAddr::new(id.source_address.to_canonical(), id.source_port);
        let destination =
            SocketAddr::new(id.destination_address.to_canonical(), id.destination_port);
        if state == TCP_LISTEN {
            self.listening.insert(source.port());
        } else if matches!(state, TCP_LAST_ACK | TCP_CLOSING) {
            self.closing.push(SocketPair {
                source,
                destination,
            });
        } else if !source.ip().is_loopback() && source.ip() != destination.ip() {
            self.open.insert(SocketPair {
                source,
                destination,
            });
        }
    }
}
