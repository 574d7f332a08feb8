//! Minimal clients for the application's protocols. They use the calling thread's network namespace.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};

use crate::flow::Kind;

const TIMEOUT: Duration = Duration::from_secs(3);
/// A datagram fits into one packet on every cluster.
const DATAGRAM_BYTES: usize = 1000;
/// Each UDP flow stays with a random endpoint. With several flows, both copies of the application
/// use the same endpoints, so that their failures can be compared.
const UDP_FLOWS: usize = 8;
/// An HTTP request and its response need a full-size packet.
const HTTP_PAYLOAD_BYTES: usize = 2000;

pub(crate) struct Client {
    kind: Kind,
    server: SocketAddr,
    payload: String,
    session: Option<TcpStream>,
    sockets: [Option<UdpSocket>; UDP_FLOWS],
    sequence: u64,
}

impl Client {
    pub(crate) fn new(kind: Kind, server: SocketAddr, payload: String) -> Self {
        Self { kind, server, payload, session: None, sockets: Default::default(), sequence: 0 }
    }

    pub(crate) fn request(&mut self) -> Result<()> {
        let server = self.server;
        let payload = &self.payload;
        match self.kind {
            Kind::Http | Kind::Job => {
                let payload = format!("{payload:-<HTTP_PAYLOAD_BYTES$}");
                let body = http(server, &format!("GET / HTTP/1.0\r\nX-Marker: {payload}\r\n\r\n"))?;
                ensure!(body == payload, "the response differs from the request");
            }
            Kind::Etcd => {
                let value = BASE64_STANDARD.encode(payload);
                let body = format!(r#"{{"key":"a2V5","value":"{value}"}}"#);
                let headers = format!("X-Marker: {payload}\r\nContent-Length: {}", body.len());
                http(server, &format!("POST /v3/kv/put HTTP/1.0\r\n{headers}\r\n\r\n{body}"))?;
            }
            Kind::Sql => {
                let update =
                    format!("update notes set text = '{payload}' where id = 1 returning text");
                query(&log_in(server)?, &update)?;
            }
            Kind::Replica => {
                let session = self.session.take().map_or_else(|| log_in(server), Ok)?;
                let select = "select text from notes where id = 0 and now() - at < '6 seconds'";
                let rows = query(&session, select)?;
                self.session = Some(session);
                ensure!(rows == 1, "the standby's data is stale");
            }
            Kind::Udp => self.echo()?,
        }
        Ok(())
    }

    fn echo(&mut self) -> Result<()> {
        self.sockets.rotate_left(1);
        let socket = match &mut self.sockets[0] {
            Some(socket) => socket,
            unset => {
                let any: IpAddr = match self.server {
                    SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
                    SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
                };
                let socket = UdpSocket::bind((any, 0))?;
                socket.connect(self.server)?;
                socket.set_read_timeout(Some(TIMEOUT))?;
                unset.insert(socket)
            }
        };
        self.sequence += 1;
        let datagram = format!("{} {}", self.payload, self.sequence);
        let datagram = format!("{datagram:DATAGRAM_BYTES$}");
        socket.send(datagram.as_bytes()).context("send")?;
        let mut echo = [0; DATAGRAM_BYTES];
        // Skip late echoes of earlier datagrams.
        while echo != datagram.as_bytes() {
            socket.recv(&mut echo).context("receive")?;
        }
        Ok(())
    }
}

fn connect(server: SocketAddr) -> Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&server, TIMEOUT).context("connect")?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Sends an HTTP/1.0 request and returns the body of the response.
pub(crate) fn http(server: SocketAddr, request: &str) -> Result<String> {
    let mut stream = connect(server)?;
    let mut response = String::new();
    stream.write_all(request.as_bytes()).context("send")?;
    stream.read_to_string(&mut response).context("receive")?;
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.contains(" 200 ") => Ok(body.to_owned()),
        _ => bail!("response `{}`", response.lines().next().unwrap_or_default()),
    }
}

/// Opens a PostgreSQL session, with version 3.0 of the protocol.
fn log_in(server: SocketAddr) -> Result<TcpStream> {
    let stream = connect(server)?;
    exchange(&stream, b"", b"\0\x03\0\0user\0nonroot\0database\0postgres\0\0")?;
    Ok(stream)
}

fn query(session: &TcpStream, sql: &str) -> Result<usize> {
    exchange(session, b"Q", &[sql.as_bytes(), b"\0"].concat())
}

/// Sends a PostgreSQL message, and counts the rows until the server is ready for the next.
fn exchange(mut session: &TcpStream, kind: &[u8], body: &[u8]) -> Result<usize> {
    let length = u32::try_from(body.len() + 4)?.to_be_bytes();
    session.write_all(&[kind, &length, body].concat()).context("send")?;
    let mut rows = 0;
    loop {
        let mut header = [0; 5];
        session.read_exact(&mut header).context("receive")?;
        let [kind, length @ ..] = header;
        let mut body = vec![0; usize::try_from(u32::from_be_bytes(length))?.saturating_sub(4)];
        session.read_exact(&mut body).context("receive")?;
        match kind {
            b'D' => rows += 1,
            b'E' => bail!("{}", String::from_utf8_lossy(&body).replace('\0', " ")),
            b'Z' => return Ok(rows),
            _ => {}
        }
    }
}
