//! IKE sockets for registration and for unicast and multicast rekeys.
//!
//! Datagrams from all sockets go into one queue. The sockets carry the member's mark, so their
//! packets pass the firewall and use the normal routes.

mod rekey_multicast;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::sync::Arc;

use gikev2::Transmit;
use gikev2::exchange::datagram::{NAT_TRAVERSAL_PORT, add_non_esp_marker};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::datapath::{IkeDatagram, IkeSender, send_ike};
use rekey_multicast::MulticastSubscription;

pub use rekey_multicast::RekeyMulticastGroup;

/// Capacity of the queue of received datagrams. When it is full, datagrams wait in the socket
/// buffers.
const RECEIVE_QUEUE_LEN: usize = 256;

/// The action named in the error message when binding the IKE socket fails.
const BIND_ERROR_CONTEXT: &str = "bind the registration port";

/// Upper bound on the length of a UDP payload.
const MAX_DATAGRAM_LEN: usize = 65_535;

/// A datagram received on an IKE socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceivedDatagram {
    /// Local port and, if known, local address that received the datagram.
    pub local: SocketAddr,
    pub remote: SocketAddr,
    /// UDP payload, including the non-ESP marker if received on port 4500.
    pub payload: Vec<u8>,
}

/// Error opening an IKE socket.
#[derive(Debug, thiserror::Error)]
pub enum IkeError {
    #[error(
        "ike.port: UDP port {0} is in use by another process; stop that process, or set `ike: {{ \
         port: 0 }}` to use any free port"
    )]
    PortInUse(u16),
    #[error(
        "ike: cannot {action}: permission denied; run as root or with the capabilities \
         CAP_NET_ADMIN and CAP_NET_BIND_SERVICE"
    )]
    Forbidden { action: &'static str },
    #[error("ike: cannot {action}")]
    Socket { action: &'static str, source: io::Error },
}

/// The IKE sockets of a member.
pub struct IkeSockets {
    v4: Option<Arc<UdpSocket>>,
    v6: Option<Arc<UdpSocket>>,
    port: u16,
    mark: u32,
    /// Source addresses for outgoing messages, at most one per IP version. If there is none, the
    /// kernel selects the address.
    sources: Vec<IpAddr>,
    /// Handle for sending IKE messages from the NAT-T port (UDP 4500). `None` until the data path
    /// has started.
    nat_traversal: Option<IkeSender>,
    groups: BTreeMap<RekeyMulticastGroup, MulticastSubscription>,
    sender: mpsc::Sender<ReceivedDatagram>,
    receiver: mpsc::Receiver<ReceivedDatagram>,
}

impl IkeSockets {
    /// Binds one socket for each address family in `key_servers`. If `port` is 0, the kernel picks
    /// a port. Requires a tokio runtime.
    pub fn bind(port: u16, mark: u32, key_servers: &[SocketAddr]) -> Result<Self, IkeError> {
        let (sender, receiver) = mpsc::channel(RECEIVE_QUEUE_LEN);
        let mut sockets = Self {
            v4: None,
            v6: None,
            port,
            mark,
            sources: Vec::new(),
            nat_traversal: None,
            groups: BTreeMap::new(),
            sender,
            receiver,
        };
        sockets.ensure_bound(key_servers)?;
        Ok(sockets)
    }

    /// Binds a socket for each address family in `key_servers` that has no socket yet.
    pub fn ensure_bound(&mut self, key_servers: &[SocketAddr]) -> Result<(), IkeError> {
        if self.v4.is_none() && key_servers.iter().any(SocketAddr::is_ipv4) {
            self.v4 = Some(self.bind_or_use_ephemeral_port(Ipv4Addr::UNSPECIFIED.into())?);
        }
        if self.v6.is_none() && key_servers.iter().any(SocketAddr::is_ipv6) {
            self.v6 = Some(self.bind_or_use_ephemeral_port(Ipv6Addr::UNSPECIFIED.into())?);
        }
        Ok(())
    }

    /// Returns the bound local ports, on which unicast rekeys arrive.
    pub fn ports(&self) -> Vec<u16> {
        let mut ports: Vec<u16> = [&self.v4, &self.v6]
            .into_iter()
            .flatten()
            .filter_map(|socket| Some(socket.local_addr().ok()?.port()))
            .collect();
        ports.sort_unstable();
        ports.dedup();
        ports
    }

    /// Binds the configured port, or an ephemeral port if permission is denied.
    ///
    /// Binding a port below `ip_unprivileged_port_start` requires `CAP_NET_BIND_SERVICE`. An
    /// ephemeral port also works, because key servers respond to any source port.
    fn bind_or_use_ephemeral_port(&self, address: IpAddr) -> Result<Arc<UdpSocket>, IkeError> {
        match self.bind_udp_socket(SocketAddr::new(address, self.port)) {
            Err(IkeError::Forbidden { action })
                if action == BIND_ERROR_CONTEXT && self.port != 0 =>
            {
                tracing::info!(
                    port = self.port,
                    "no permission to bind the registration port; using an ephemeral port"
                );
                self.bind_udp_socket(SocketAddr::new(address, 0))
            }
            other => other,
        }
    }

    /// Returns the local port used for messages to `remote`.
    pub fn local_port(&self, remote: SocketAddr) -> u16 {
        self.socket_for_peer(remote)
            .and_then(|socket| socket.local_addr().ok())
            .map_or(self.port, |address| address.port())
    }

    /// Sets the source address for all peers with the IP version of `remote`. With `None`, the
    /// kernel selects the address.
    pub fn set_source_address(&mut self, source: Option<IpAddr>, remote: SocketAddr) {
        self.sources.retain(|known| known.is_ipv4() != remote.is_ipv4());
        self.sources.extend(source);
    }

    /// Waits for the next datagram. Cancel-safe.
    pub async fn receive(&mut self) -> ReceivedDatagram {
        match self.receiver.recv().await {
            Some(received) => received,
            // Wait forever if the channel is closed. This cannot happen, because `self` owns one of
            // the channel's senders.
            None => std::future::pending().await,
        }
    }

    /// Enables IKE on the NAT-T port (UDP 4500). The data path owns that socket, so it relays IKE
    /// messages through the given channel and sender.
    pub fn enable_nat_t_port(
        &mut self,
        mut datagrams: mpsc::Receiver<IkeDatagram>,
        esp_sender: IkeSender,
    ) {
        self.nat_traversal = Some(esp_sender);
        let sender = self.sender.clone();
        tokio::spawn(async move {
            while let Some(datagram) = datagrams.recv().await {
                let local = datagram.destination;
                let remote = datagram.source;
                let received = ReceivedDatagram {
                    local,
                    remote,
                    payload: add_non_esp_marker(local, remote, datagram.message),
                };
                if sender.send(received).await.is_err() {
                    return;
                }
            }
        });
    }

    /// Sends a datagram from the socket that matches its local port. Errors: Returns the OS error.
    /// The protocol retransmits lost messages where needed.
    pub async fn send(&self, transmit: &Transmit) -> io::Result<()> {
        if transmit.local.port() == NAT_TRAVERSAL_PORT && self.port != NAT_TRAVERSAL_PORT {
            let sender = self.nat_traversal.as_ref();
            let sender = sender.ok_or(io::ErrorKind::NotConnected)?;
            return sender.send(transmit.local.ip(), transmit.remote, &transmit.payload);
        }
        let remote = transmit.remote;
        let socket = self.socket_for_peer(remote).ok_or(io::ErrorKind::AddrNotAvailable)?;
        let mut sources = self.sources.iter();
        match sources.find(|source| source.is_ipv4() == remote.is_ipv4()) {
            Some(source) => send_ike(socket.as_raw_fd(), *source, remote, &transmit.payload),
            None => socket.send_to(&transmit.payload, remote).await.map(drop),
        }
    }

    fn socket_for_peer(&self, remote: SocketAddr) -> Option<&Arc<UdpSocket>> {
        if remote.is_ipv4() { self.v4.as_ref() } else { self.v6.as_ref() }
    }

    fn bind_udp_socket(&self, address: SocketAddr) -> Result<Arc<UdpSocket>, IkeError> {
        let with_context = |action| {
            move |source: io::Error| match source.kind() {
                io::ErrorKind::AddrInUse => IkeError::PortInUse(address.port()),
                io::ErrorKind::PermissionDenied => IkeError::Forbidden { action },
                _ => IkeError::Socket { action, source },
            }
        };
        let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))
            .map_err(with_context("open a socket"))?;
        if address.is_ipv6() {
            socket.set_only_v6(true).map_err(with_context("limit a socket to IPv6"))?;
        }
        socket.set_mark(self.mark).map_err(with_context("mark a socket"))?;
        socket.set_nonblocking(true).map_err(with_context("make a socket non-blocking"))?;
        socket.bind(&address.into()).map_err(with_context(BIND_ERROR_CONTEXT))?;
        let socket = UdpSocket::from_std(socket.into())
            .map_err(with_context("register a socket with the async runtime"))?;
        let socket = Arc::new(socket);
        let local = socket.local_addr().map_err(with_context("get a socket's local address"))?;
        drop(self.spawn_reader(Arc::clone(&socket), local));
        Ok(socket)
    }

    /// Spawns a task that forwards datagrams from `socket` to the queue until the task is aborted.
    fn spawn_reader(&self, socket: Arc<UdpSocket>, local: SocketAddr) -> JoinHandle<()> {
        let sender = self.sender.clone();
        tokio::spawn(async move {
            let mut buffer = vec![0; MAX_DATAGRAM_LEN];
            loop {
                match socket.recv_from(&mut buffer).await {
                    Ok((length, remote)) => {
                        let payload = buffer.get(..length).unwrap_or_default().to_vec();
                        let received = ReceivedDatagram {
                            local,
                            remote: SocketAddr::new(remote.ip().to_canonical(), remote.port()),
                            payload,
                        };
                        if sender.send(received).await.is_err() {
                            return;
                        }
                    }
                    // Only log the error, which comes from an ICMP response to an earlier datagram.
                    // The IKE timeouts detect real failures.
                    Err(error) => tracing::debug!(%local, %error, "socket error"),
                }
            }
        })
    }
}
