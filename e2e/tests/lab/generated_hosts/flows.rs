//! Sends one TCP, UDP or ICMP exchange between two network namespaces.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use socket2::{Domain, Socket, Type};
use testbed::namespace::run_in;

/// Larger than the MTU, so that UDP needs fragments and TCP needs full segments.
pub(super) const PAYLOAD: [u8; 3000] = [b'x'; 3000];
const PORTS_PER_RANGE: u16 = 5000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Tcp,
    Udp,
    Icmp,
    /// UDP from port 4500 to port 4500, as an IPsec client sends it.
    NatTraversal,
}

#[derive(Clone, Debug)]
pub(super) struct Flow {
    pub(super) protocol: Protocol,
    pub(super) client_netns: String,
    pub(super) server_netns: String,
    /// The address that the client connects to.
    pub(super) destination: IpAddr,
    /// The address that the server listens on. It differs for a published port.
    pub(super) listen_address: IpAddr,
    pub(super) first_port: u16,
}

impl Flow {
    /// Sends a request and a response. Returns the source address that the server saw, except for
    /// ICMP.
    pub(super) fn send(&self, timeout: Duration) -> Result<Option<IpAddr>> {
        // A new port keeps earlier conntrack entries from affecting the result.
        static COUNTER: AtomicU16 = AtomicU16::new(0);
        let port = self.first_port + COUNTER.fetch_add(1, Ordering::Relaxed) % PORTS_PER_RANGE;
        let (kind, port) = match self.protocol {
            Protocol::Tcp => (Type::STREAM, port),
            Protocol::Udp => (Type::DGRAM, port),
            Protocol::NatTraversal => (Type::DGRAM, 4500),
            Protocol::Icmp => {
                let mut ping = processes::build_netns_command(&self.client_netns, "ping");
                processes::run(ping.args([
                    "-nc1",
                    &format!("-W{}", timeout.as_secs_f32()),
                    &self.destination.to_string(),
                ]))?;
                return Ok(None);
            }
        };
        let destination = SocketAddr::new(self.destination, port);
        let open = |netns| -> Result<Socket> {
            let socket =
                run_in(netns, || Ok(Socket::new(Domain::for_address(destination), kind, None)))??;
            socket.set_reuse_address(true)?;
            socket.set_read_timeout(Some(timeout))?;
            Ok(socket)
        };
        let mut client = open(&self.client_netns)?;
        let server = open(&self.server_netns)?;
        server.bind(&SocketAddr::new(self.listen_address, port).into())?;
        match self.protocol {
            Protocol::Tcp => server.listen(1)?,
            Protocol::NatTraversal => client.bind(&SocketAddr::from(([0; 4], port)).into())?,
            _ => {}
        }
        client.connect_timeout(&destination.into(), timeout).context("connect")?;
        client.write_all(&PAYLOAD).context("send")?;
        let mut buffer = [0; PAYLOAD.len()];
        let source = if kind == Type::STREAM {
            let (mut stream, source) = server.accept().context("accept")?;
            stream.read_exact(&mut buffer).context("request")?;
            stream.write_all(&buffer)?;
            source.as_socket()
        } else {
            let server = UdpSocket::from(server);
            let (_, source) = server.recv_from(&mut buffer).context("request")?;
            server.send_to(&buffer, source)?;
            Some(source)
        };
        client.read_exact(&mut buffer).context("response")?;
        ensure!(buffer == PAYLOAD, "the payload changed");
        Ok(source.map(|source| source.ip()))
    }
}
