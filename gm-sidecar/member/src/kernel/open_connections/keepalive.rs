//! Triggers ACKs on idle TCP connections after encryption is turned off.
//!
//! Nodes cannot see inside ESP, so they have no conntrack entry for a connection that was opened
//! while encrypted. Its first plaintext packet looks like a new connection. If that packet came
//! from the server, NetworkPolicies would reject it. The ACKs make the nodes create the missing
//! entries.

use std::io;
use std::net::IpAddr;

use etherparse::PacketBuilder;
use runtime::entropy;

use super::sockets::TcpSockets;
use crate::kernel::netfilter::conntrack_table::{ConntrackTable, SocketPair};

const HOP_LIMIT: u8 = 64;

/// Makes the pod send an ACK on the selected connections, given by their addresses after NAT.
///
/// The member cannot use the application's sockets. Instead, it writes an empty segment with a
/// wrong sequence number to the TUN device, and the kernel responds as it does to a TCP keepalive.
pub(crate) fn trigger_acks(
    write_to_tun: impl Fn(&[u8]) -> io::Result<()>,
    is_selected: impl Fn(SocketPair) -> bool,
) -> io::Result<()> {
    let conntrack = ConntrackTable::tcp()?;
    for outgoing in TcpSockets::list()?.open {
        let on_wire = conntrack.get(outgoing)?.map(|it| it.on_wire(outgoing));
        if let Some(incoming) = on_wire.filter(|it| is_selected(*it)).map(SocketPair::reversed) {
            conntrack.disable_window_check(outgoing)?;
            write_to_tun(&build_keepalive(incoming)?)?;
        }
    }
    Ok(())
}

fn build_keepalive(SocketPair { source, destination }: SocketPair) -> io::Result<Vec<u8>> {
    let builder = match (source.ip(), destination.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            PacketBuilder::ipv4(from.octets(), to.octets(), HOP_LIMIT)
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            PacketBuilder::ipv6(from.octets(), to.octets(), HOP_LIMIT)
        }
        _ => return Err(io::ErrorKind::InvalidInput.into()),
    };
    let random = || u32::from_ne_bytes(entropy::bytes());
    let mut packet = Vec::new();
    builder
        .tcp(source.port(), destination.port(), random(), u16::MAX)
        .ack(random())
        .write(&mut packet, &[])
        .map_err(io::Error::other)?;
    Ok(packet)
}
