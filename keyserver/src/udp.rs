//! UDP sockets for member traffic. There is one socket per local address and port, so a response is
//! always sent from the address that received the request.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use gikev2::Transmit;
use nix::ifaddrs::getifaddrs;
use runtime::log_event;
use runtime::log_limiter::LogRateLimiter;
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::messages;
use crate::multicast::{self, MulticastOptions};

/// The standard IKEv2 port. The key server also listens on this port if possible.
const IKE_PORT: u16 = 500;
/// Maximum size of a received datagram, in bytes.
const MAX_DATAGRAM_LEN: usize = 65_535;
const RECEIVE_QUEUE_CAPACITY: usize = 1024;
const SOCKET_BUFFER_BYTES: usize = 1 << 20;

/// A received datagram with its local and remote addresses.
#[derive(Debug)]
pub struct Datagram {
    /// Local address and port on which the datagram arrived.
    pub local: SocketAddr,
    pub remote: SocketAddr,
    pub bytes: Vec<u8>,
}

/// An error setting up the UDP sockets.
#[derive(Debug, thiserror::Error)]
pub enum UdpError {
    /// A socket cannot be bound.
    #[error(
        "ike: cannot bind UDP {address}: {cause}; another process uses the port, the address does not belong to this host, or the permission to bind ports below 1024 is missing"
    )]
    Bind {
        address: SocketAddr,
        /// The I/O error message.
        cause: String,
    },
    #[error("ike.addresses: cannot list the addresses of this host: {0}")]
    Addresses(String),
}

/// All sockets of a key server.
pub struct Sockets {
    sockets: Vec<(SocketAddr, Arc<UdpSocket>)>,
    /// The wildcard addresses (`0.0.0.0`, `::`) in the configuration.
    wildcards: Vec<IpAddr>,
    send_failure_log_limiter: LogRateLimiter,
    received: mpsc::Receiver<Datagram>,
    _readers: JoinSet<()>,
}

impl Sockets {
    /// Binds `port` and `nat_traversal_port` on every address. Also binds port 500 where possible.
    ///
    /// `0.0.0.0` expands to all current IPv4 addresses of the host, and `::` to its IPv6 addresses.
    pub fn bind(
        addresses: &[IpAddr],
        port: u16,
        nat_traversal_port: u16,
    ) -> Result<Self, UdpError> {
        let mut sockets = Vec::new();
        for address in expand_wildcards(addresses)? {
            for port in [port, nat_traversal_port] {
                let address = SocketAddr::new(address, port);
                let socket = bind(address)
                    .map_err(|error| UdpError::Bind { address, cause: error.to_string() })?;
                sockets.push((address, Arc::new(socket)));
            }
            if port != IKE_PORT {
                let address = SocketAddr::new(address, IKE_PORT);
                match bind(address) {
                    Ok(socket) => sockets.push((address, Arc::new(socket))),
                    Err(error) => {
                        tracing::info!(%address, %error, "port 500 is not served; members use the configured port");
                    }
                }
            }
        }
        let (sender, received) = mpsc::channel(RECEIVE_QUEUE_CAPACITY);
        let mut readers = JoinSet::new();
        for (local, socket) in &sockets {
            readers.spawn(receive_loop(*local, socket.clone(), sender.clone()));
        }
        Ok(Self {
            sockets,
            wildcards: addresses.iter().copied().filter(IpAddr::is_unspecified).collect(),
            send_failure_log_limiter: LogRateLimiter::default(),
            received,
            _readers: readers,
        })
    }

    /// Returns the local addresses that can be passed to [`Self::send`]. Wildcard addresses come
    /// first. For those, the routing table determines the actual source address.
    pub fn addresses(&self) -> Vec<IpAddr> {
        let mut addresses = self.wildcards.clone();
        addresses.extend(self.sockets.iter().map(|(own, _)| own.ip()));
        addresses.dedup();
        addresses
    }

    /// Waits for the next datagram. Cancel-safe.
    pub async fn receive(&mut self) -> Datagram {
        match self.received.recv().await {
            Some(datagram) => datagram,
            // Wait forever if the receive queue is closed. This should not happen, because the
            // tasks that fill the queue run until the process exits.
            None => std::future::pending().await,
        }
    }

    /// Returns the next datagram if one is queued.
    pub fn try_receive(&mut self) -> Option<Datagram> {
        self.received.try_recv().ok()
    }

    /// Sends a datagram from the address `transmit.local`. `multicast` sets the interface and TTL
    /// for a multicast destination.
    ///
    /// This never blocks. If the socket buffer is full, the datagram is dropped and the protocol
    /// retransmits it. Every failure is counted. At most one failure per second is logged.
    pub fn send(&self, transmit: &Transmit, multicast: Option<MulticastOptions<'_>>) {
        let Err(error) = self.try_send(transmit, multicast) else {
            return;
        };
        let local = transmit.local;
        let remote = transmit.remote;
        match self.send_failure_log_limiter.try_acquire(runtime::clock::now()) {
            Some(left_out) => log_event!(&messages::SEND_FAILED, %local, %remote, %error, left_out),
            None => messages::SEND_FAILED.count(),
        }
    }

    fn try_send(
        &self,
        transmit: &Transmit,
        multicast: Option<MulticastOptions<'_>>,
    ) -> io::Result<()> {
        let mut local = transmit.local;
        if local.ip().is_unspecified() {
            local.set_ip(self.select_source_address(transmit.remote)?);
        }
        let Some((_, socket)) = self.sockets.iter().find(|(own, _)| *own == local) else {
            let error = format!("this key server does not listen on {local}");
            return Err(io::Error::new(io::ErrorKind::AddrNotAvailable, error));
        };
        if let Some(route) = multicast {
            multicast::set_multicast_options(socket, local.ip(), route)?;
        }
        // Send directly on the OS socket. tokio's non-blocking send would fail if tokio has not yet
        // noticed that the socket is writable.
        let socket = SockRef::from(socket.as_ref());
        socket.send_to(&transmit.payload, &transmit.remote.into())?;
        Ok(())
    }

    /// Looks up the source address for `remote` in the routing table. If `remote` is a multicast
    /// address and has no route, returns the first non-loopback local address.
    fn select_source_address(&self, remote: SocketAddr) -> io::Result<IpAddr> {
        let probe = Socket::new(Domain::for_address(remote), Type::DGRAM, None)?;
        let routed = probe.connect(&remote.into());
        let routed = routed.and_then(|()| std::net::UdpSocket::from(probe).local_addr());
        routed.map(|local| local.ip()).or_else(|error| {
            let mut own = self.sockets.iter().map(|(own, _)| own.ip());
            own.find(|own| own.is_ipv4() == remote.is_ipv4() && !own.is_loopback())
                .filter(|_| remote.ip().is_multicast())
                .ok_or(error)
        })
    }
}

fn expand_wildcards(addresses: &[IpAddr]) -> Result<Vec<IpAddr>, UdpError> {
    let mut expanded = Vec::new();
    for address in addresses {
        if !address.is_unspecified() {
            expanded.push(*address);
            continue;
        }
        let interfaces = getifaddrs().map_err(|error| UdpError::Addresses(error.to_string()))?;
        for found in interfaces.filter_map(|interface| interface.address) {
            let found = match (found.as_sockaddr_in(), found.as_sockaddr_in6()) {
                (Some(v4), _) => IpAddr::V4(v4.ip()),
                // Skip IPv6 link-local addresses, which are unusable without a scope ID.
                (_, Some(v6)) if !v6.ip().is_unicast_link_local() => IpAddr::V6(v6.ip()),
                _ => continue,
            };
            if found.is_ipv4() == address.is_ipv4() {
                expanded.push(found);
            }
        }
    }
    expanded.sort_unstable();
    expanded.dedup();
    Ok(expanded)
}

fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.set_nonblocking(true)?;
    // Enlarge the buffers to absorb a burst of registrations. The kernel may cap the size.
    let _ = socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES);
    let _ = socket.set_send_buffer_size(SOCKET_BUFFER_BYTES);
    socket.bind(&address.into())?;
    UdpSocket::from_std(socket.into())
}

async fn receive_loop(local: SocketAddr, socket: Arc<UdpSocket>, received: mpsc::Sender<Datagram>) {
    let mut buffer = vec![0; MAX_DATAGRAM_LEN];
    loop {
        match socket.recv_from(&mut buffer).await {
            Ok((length, remote)) => {
                let bytes = buffer.get(..length).unwrap_or_default().to_vec();
                let datagram = Datagram {
                    local,
                    remote: SocketAddr::new(remote.ip().to_canonical(), remote.port()),
                    bytes,
                };
                // Drop the datagram if the queue is full, to bound memory use. The sender will
                // retransmit it.
                match received.try_send(datagram) {
                    Ok(()) | Err(mpsc::error::TrySendError::Full(_)) => {}
                    Err(mpsc::error::TrySendError::Closed(_)) => return,
                }
            }
            // Log the error and keep receiving. The socket is still usable, because a receive error
            // only reports an ICMP error for an earlier datagram.
            Err(error) => tracing::debug!(%local, %error, "UDP receive failed"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    /// First port used by these tests, chosen below the kernel's ephemeral port range.
    const BASE_PORT: u16 = 31_500;

    #[tokio::test]
    async fn response_is_sent_from_address_that_received_request() {
        let client = UdpSocket::bind("127.0.0.1:0").await.expect("bound");
        let [port, nat_traversal_port] = [BASE_PORT, BASE_PORT + 1];
        let addresses = ["127.0.0.2", "127.0.0.3"].map(|text| text.parse().expect("address"));
        let mut sockets = Sockets::bind(&addresses, port, nat_traversal_port).expect("bound");
        for address in addresses {
            client.send_to(b"question", (address, port)).await.expect("sent");
            let datagram = sockets.receive().await;
            assert_eq!(datagram.local, SocketAddr::new(address, port));
            let response = Transmit {
                local: datagram.local,
                remote: datagram.remote,
                payload: b"answer".to_vec(),
            };
            sockets.send(&response, None);
            let mut buffer = [0; 16];
            let (length, from) = client.recv_from(&mut buffer).await.expect("received");
            assert_eq!((&buffer[..length], from), (&b"answer"[..], datagram.local));
        }
    }

    // GET VPN row 57
    #[tokio::test]
    async fn binds_only_configured_addresses_unless_wildcard() {
        let [port, nat_traversal_port, other_port, other_nat_traversal_port] =
            [BASE_PORT + 2, BASE_PORT + 3, BASE_PORT + 4, BASE_PORT + 5];
        let own: IpAddr = "127.0.0.2".parse().expect("address");
        let send_request = async |address: IpAddr, port: u16| {
            let client = UdpSocket::bind("0.0.0.0:0").await.expect("bound");
            client.connect((address, port)).await.expect("a route");
            client.send(b"question").await.expect("sent");
            client
        };
        let mut named = Sockets::bind(&[own], port, nat_traversal_port).expect("bound");
        let refused = send_request("127.0.0.3".parse().expect("address"), port).await;
        let mut buffer = [0; 16];
        let response = refused.recv(&mut buffer).await;
        assert!(response.is_err(), "expected ICMP port unreachable");
        let _client = send_request(own, port).await;
        assert_eq!(named.receive().await.local.ip(), own);
        drop(named);
        let any = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
        let mut all = Sockets::bind(&[any], other_port, other_nat_traversal_port).expect("bound");
        let (address, _) = all.sockets.first().expect("an address of this host");
        let ip = address.ip();
        let port = address.port();
        let _client = send_request(ip, port).await;
        assert_eq!(all.receive().await.local.ip(), ip);
    }

    #[tokio::test]
    async fn bind_error_names_address_in_use() {
        let holder = std::net::UdpSocket::bind("127.0.0.1:0").expect("bound");
        let address = holder.local_addr().expect("bound");
        let Err(error) = Sockets::bind(&[address.ip()], address.port(), 4501) else {
            panic!("the port was taken");
        };
        assert!(error.to_string().contains(&format!("UDP {address}")), "{error}");
    }
}
