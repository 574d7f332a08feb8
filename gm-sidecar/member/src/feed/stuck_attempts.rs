//! Aborts encrypted connection attempts that cannot succeed, so that the application can retry.
//!
//! An unanswered attempt lasts two minutes, and sends nothing during the second one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::future::join_all;
use gikev2::exchange::datagram::NAT_TRAVERSAL_PORT;
use gm_core::ip::protocol;
use gm_firewall::conntrack::ConntrackEntry;
use gm_firewall::layout::{ENCRYPTED_FLOW, Mark};
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Socket, Type};
use tokio::io::Interest;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::kernel::netfilter::conntrack::{self};
use crate::kernel::netfilter::conntrack_table::{SocketPair, socket_pair};
use crate::kernel::open_connections::{abort_attempts, list_exhausted_attempts};
use crate::run_blocking;

/// Linux gives up resolving a neighbour after three seconds.
const ERROR_TIMEOUT: Duration = Duration::from_secs(4);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_PROBED_HOSTS: usize = 64;
/// A datagram that members ignore (RFC 3948 §2.3).
const NAT_KEEPALIVE: [u8; 1] = [0xff];

/// Aborts attempts that an outage has exhausted, if their server now accepts connections.
pub(super) async fn abort_exhausted_attempts() -> io::Result<()> {
    let exhausted = run_blocking(list_exhausted_attempts).await?;
    if exhausted.is_empty() {
        return Ok(());
    }
    let mut attempts = run_blocking(list_encrypted_attempts).await?;
    attempts.retain(|attempt, _| exhausted.contains(attempt));
    let servers = attempts.values().copied().collect::<BTreeSet<_>>().into_iter();
    let probes = servers.take(MAX_PROBED_HOSTS).map(keep_if_accepting);
    let working: BTreeSet<_> = join_all(probes).await.into_iter().flatten().collect();
    run_blocking(move || {
        abort_attempts(|it| attempts.get(&it).is_some_and(|it| working.contains(it)))
    })
    .await
}

/// Returns whether the pod had unanswered attempts that are encrypted.
///
/// The ICMP error for an encrypted SYN quotes ESP, so the kernel cannot pass it to the socket. A
/// sidecar may not read ICMP, so this sends a datagram and waits for the error about that.
pub(super) async fn abort_attempts_to_unreachable_hosts() -> io::Result<bool> {
    let attempts = run_blocking(list_encrypted_attempts).await?;
    let hosts = attempts.values().map(SocketAddr::ip).collect::<BTreeSet<_>>().into_iter();
    let probes = hosts.take(MAX_PROBED_HOSTS).map(keep_if_unreachable);
    let unreachable: BTreeSet<_> = join_all(probes).await.into_iter().flatten().collect();
    if !unreachable.is_empty() {
        // An attempt may have moved to another endpoint in the meantime.
        let attempts = run_blocking(list_encrypted_attempts).await?;
        run_blocking(move || {
            abort_attempts(|it| attempts.get(&it).is_some_and(|it| unreachable.contains(&it.ip())))
        })
        .await?;
    }
    Ok(!attempts.is_empty())
}

/// Returns the socket addresses of each attempt, with its destination after NAT.
fn list_encrypted_attempts() -> io::Result<BTreeMap<SocketPair, SocketAddr>> {
    let parse = |entry: &ConntrackEntry| {
        let is_attempt = entry.original.protocol == Some(protocol::TCP) && !entry.has_seen_reply;
        let attempt = (socket_pair(&entry.original)?, socket_pair(&entry.reply)?.source);
        (is_attempt && entry.mark & ENCRYPTED_FLOW != 0).then_some(attempt)
    };
    let mut attempts = BTreeMap::new();
    conntrack::for_each(|entry| attempts.extend(parse(&entry)))?;
    Ok(attempts)
}

pub(super) async fn keep_if_accepting(server: SocketAddr) -> Option<SocketAddr> {
    let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(server)).await;
    connected.ok()?.ok().map(|_| server)
}

async fn keep_if_unreachable(host: IpAddr) -> Option<IpAddr> {
    let error = timeout(ERROR_TIMEOUT, probe(host)).await.ok()?.err()?;
    let is_unreachable =
        matches!(error.kind(), io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable);
    is_unreachable.then_some(host)
}

/// Sends a datagram on the path of ESP, and waits for an ICMP error.
async fn probe(host: IpAddr) -> io::Result<()> {
    let peer = SocketAddr::new(host, NAT_TRAVERSAL_PORT);
    let socket = Socket::new(Domain::for_address(peer), Type::DGRAM.nonblocking(), None)?;
    socket.set_mark(Mark::own(None).value)?;
    match host {
        IpAddr::V4(_) => setsockopt(&socket, sockopt::Ipv4RecvErr, &true)?,
        IpAddr::V6(_) => setsockopt(&socket, sockopt::Ipv6RecvErr, &true)?,
    }
    let socket = UdpSocket::from_std(socket.into())?;
    socket.send_to(&NAT_KEEPALIVE, peer).await?;
    socket.ready(Interest::ERROR).await?;
    socket.take_error()?.map_or(Ok(()), Err)
}
