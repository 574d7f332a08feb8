//! Keeps the TCP connections of a running pod open while it joins or leaves a group (ADR 19).
//!
//! The node DNATs the pod's existing connections to Services, but cannot DNAT encrypted packets.
//! [`track`] stops the member from choosing new endpoints for those connections. [`adopt`] moves
//! their NAT entries into the pod, and [`release`] leaves the entries there.

mod sockets;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io;
use std::net::{IpAddr, SocketAddr};

use gm_core::ip::Family;
use netlink_packet_netfilter::conntrack::Protocol;

use crate::firewall::{
    FirewallError, TableFamily, commit, delete_table_commands, family_keywords, has_table,
    remove_table,
};
use crate::netfilter::conntrack;
use crate::netfilter::elements::{Batch, Field, Value, Writer};
use crate::netfilter::tcp_conntrack::{Connection, ConntrackTable, Entry};
pub(crate) use sockets::TcpSockets;

/// Name of the nftables table that pauses connections while their NAT entries are moved.
const PAUSE_TABLE: &str = "getvpn_adoption";

/// The number of connections that are paused at a time.
const BATCH_SIZE: usize = 16;

fn table_name(member: &str) -> String {
    format!("getvpn_{member}_connections")
}

/// Enables conntrack in the pod, after seeding it with the open connections. Otherwise the kernel
/// would treat each connection's next packet as a new connection and apply Services and
/// NetworkPolicies to it.
pub(crate) fn track(member: &str) -> io::Result<()> {
    let name = table_name(member);
    if has_table(TableFamily::Inet, &name) {
        return Ok(());
    }
    let (conntrack, mut added) = (ConntrackTable::open()?, BTreeSet::new());
    let mut add_missing = || {
        let TcpSockets { open, listening } = TcpSockets::list()?;
        for outgoing in open {
            if conntrack
                .get(outgoing)?
                .is_none_or(|it| !it.has_seen_reply())
            {
                let is_server = listening.contains(&outgoing.source.port());
                let original = if is_server {
                    outgoing.reversed()
                } else {
                    outgoing
                };
                conntrack.insert(original, original)?;
                added.insert(outgoing);
            }
        }
        io::Result::Ok(())
    };
    add_missing()?;
    // The kernel keeps conntrack and NAT enabled as long as any table has a NAT chain like this
    // one.
    let chain = "chain keep { type nat hook output priority -99; ct state new accept; }";
    commit(&format!("table inet {name} {{\n{chain}\n}}\n")).map_err(io::Error::other)?;
    add_missing()?;
    // Remove seeded entries whose sockets have closed, because conntrack may have missed the close.
    for closed in added.difference(&TcpSockets::list()?.open) {
        if conntrack.get(*closed)?.is_some_and(|it| it.is_open()) {
            conntrack.remove(*closed)?;
        }
    }
    Ok(())
}

/// Undoes [`track`], unless an open connection still depends on NAT in the pod.
pub(crate) fn release(member: &str) -> Result<(), FirewallError> {
    let is_needed = || {
        // Delete DNATed UDP flows, because the member will no longer move them to another endpoint.
        conntrack::delete_matching(|outgoing, reply| {
            outgoing.protocol == Some(Protocol::Udp) && outgoing.destination != reply.source
        })?;
        let open = TcpSockets::list()?.open;
        io::Result::Ok(filter_without_nat(open.iter().copied())?.len() < open.len())
    };
    let name = table_name(member);
    if has_table(TableFamily::Inet, &name) && !is_needed().unwrap_or(true) {
        remove_table(TableFamily::Inet, &name)?;
    }
    Ok(())
}

/// Returns the `connections` that have no NAT entry in the pod.
pub(crate) fn filter_without_nat(
    connections: impl Iterator<Item = Connection>,
) -> io::Result<Vec<Connection>> {
    let (conntrack, mut found) = (ConntrackTable::open()?, Vec::new());
    for connection in connections {
        if conntrack.get(connection)?.is_none_or(|it| !it.has_nat()) {
            found.push(connection);
        }
    }
    Ok(found)
}

/// Moves the NAT entries of the pod's connections to `services` from the node's conntrack table
/// into the pod's. Must run in the pod's network namespace. Returns the connections whose endpoint
/// is not in the node's table.
///
/// Also disables the node's TCP window checks for all of the pod's connections. The node cannot
/// follow sequence numbers while a connection is encrypted, and would later treat its packets as
/// invalid.
pub(crate) fn adopt(
    node: &ConntrackTable,
    addresses: &[IpAddr],
    services: &BTreeSet<SocketAddr>,
) -> io::Result<Vec<Connection>> {
    let pod = ConntrackTable::open()?;
    let (mut movable, mut unknown) = (Vec::new(), Vec::new());
    // Consider only the pod's own addresses, because a privileged pod can bind sockets to other
    // hosts' addresses.
    for outgoing in TcpSockets::list()?
        .open
        .into_iter()
        .filter(|it| addresses.contains(&it.source.ip()))
    {
        let in_pod = pod.get(outgoing)?.filter(|it| it.original == outgoing);
        let after_pod_nat = in_pod.map_or(outgoing, |it| it.translated);
        let is_service = services.contains(&after_pod_nat.destination);
        let on_node = node.get(after_pod_nat)?;
        match on_node {
            // The node saw only part of the handshake because the rest was encrypted, so remove its
            // half-open entry.
            Some(entry) if !entry.is_open() && !entry.has_nat() => node.remove(after_pod_nat)?,
            _ => node.disable_window_check(after_pod_nat)?,
        }
        match on_node.filter(|it| it.original == after_pod_nat && it.has_nat()) {
            // Leave masqueraded connections on the node, because the server treats such a client as
            // an outsider.
            Some(entry) if entry.translated.source.ip() != outgoing.source.ip() => {}
            // Also move direct pod-to-pod connections, whose source port the node may have
            // rewritten to avoid a collision.
            Some(entry)
                if is_service || entry.translated.destination == after_pod_nat.destination =>
            {
                movable.push((outgoing, after_pod_nat))
            }
            None if is_service => unknown.push(outgoing),
            _ => {}
        }
    }
    if !movable.is_empty() {
        commit(&pause_rules()).map_err(io::Error::other)?;
        let moved = move_connections(node, &pod, &movable);
        remove_table(TableFamily::Inet, PAUSE_TABLE).map_err(io::Error::other)?;
        moved?;
        tracing::info!(
            ?addresses,
            count = movable.len(),
            "moved the NAT entries of open connections from the node into a pod"
        );
    }
    Ok(unknown)
}

/// Moves NAT entries from `node` to `pod`, pausing each connection meanwhile. Each pair holds a
/// connection's addresses at the socket and after the pod's NAT.
fn move_connections(
    node: &ConntrackTable,
    pod: &ConntrackTable,
    connections: &[(Connection, Connection)],
) -> io::Result<()> {
    let mut writer = Writer::default();
    for chunk in connections.chunks(BATCH_SIZE) {
        let (mut pause, mut resume) = (Batch::default(), Batch::default());
        for (
            Connection {
                source,
                destination,
            },
            _,
        ) in chunk
        {
            let set = format!(
                "paused_{}",
                family_keywords(Family::from_address(source.ip())).1
            );
            let key = vec![
                Field::Address(destination.ip()),
                Field::Port(destination.port()),
                Field::Port(source.port()),
            ];
            pause.add(set.clone(), key.clone(), Value::None);
            resume.add(set.clone(), key.clone(), Value::None);
            resume.delete(set, key);
        }
        writer.commit(PAUSE_TABLE, pause)?;
        for &(outgoing, after_pod_nat) in chunk {
            if let Some(Entry { translated, .. }) = node.get(after_pod_nat)?.filter(Entry::is_open)
            {
                pod.remove(outgoing)?;
                pod.insert(outgoing, translated)?;
                node.remove(after_pod_nat)?;
                // The insert can fail if a packet from the server creates the entry concurrently.
                node.insert(translated, translated)
                    .or_else(|_| node.disable_window_check(translated))?;
            }
        }
        writer.commit(PAUSE_TABLE, resume)?;
    }
    Ok(())
}

/// Returns rules that drop a paused connection's outbound packets and let its inbound packets,
/// already NATed by the node, skip conntrack. The set timeout resumes the connection if the agent
/// dies.
fn pause_rules() -> String {
    let mut text = format!(
        "{}table inet {PAUSE_TABLE} {{\n",
        delete_table_commands("inet", PAUSE_TABLE)
    );
    for (ip, version) in [Family::V4, Family::V6].map(family_keywords) {
        let _ = writeln!(
            text,
            "set paused_{version} {{ type {version}_addr . inet_service . inet_service; timeout 10s; }}\n\
             chain output_{version} {{ type filter hook output priority raw; \
             {ip} daddr . tcp dport . tcp sport @paused_{version} drop; }}\n\
             chain input_{version} {{ type filter hook prerouting priority raw; \
             {ip} saddr . tcp sport . tcp dport @paused_{version} notrack; }}"
        );
    }
    text + "}\n"
}
