//! Keeps the TCP connections of a running pod open while it joins or leaves a group (ADR 19).
//!
//! The node has translated the pod's connections to Services, and cannot translate encrypted packets. [`track`] keeps the member
//! from choosing new endpoints for them, [`adopt`] moves their translation into the pod, and [`release`] leaves it there.

mod sockets;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io;
use std::net::{IpAddr, SocketAddr};

use gm_core::ip::Family;
use netlink_packet_netfilter::conntrack::Protocol;

use crate::guard::{GuardError, TableFamily, commit, has_table, remove_table, without, words};
use crate::netfilter::connections;
use crate::netfilter::elements::{Batch, Field, Value, Writer};
use crate::netfilter::tracked::{Connection, Entry, Tracked};
pub(crate) use sockets::Sockets;

/// The table that pauses connections while they are moved.
const PAUSE_TABLE: &str = "getvpn_adoption";

/// The number of connections that are paused at a time.
const BATCH_SIZE: usize = 16;

fn table(member: &str) -> String {
    format!("getvpn_{member}_connections")
}

/// Turns on connection tracking with the open connections already in the table. The kernel would otherwise take the next packet
/// of each for the start of a new connection, and apply Services and NetworkPolicies to it.
pub(crate) fn track(member: &str) -> io::Result<()> {
    let name = table(member);
    if has_table(TableFamily::Inet, &name) {
        return Ok(());
    }
    let (tracked, mut added) = (Tracked::open()?, BTreeSet::new());
    let mut add_missing = || {
        let Sockets { open, listening } = Sockets::list()?;
        for sent in open {
            if tracked.get(sent)?.is_none_or(|it| !it.has_seen_reply()) {
                let is_server = listening.contains(&sent.source.port());
                let original = if is_server { sent.reversed() } else { sent };
                tracked.insert(original, original)?;
                added.insert(sent);
            }
        }
        io::Result::Ok(())
    };
    add_missing()?;
    // The kernel tracks and translates connections for as long as any table has such a chain.
    let chain = "chain keep { type nat hook output priority -99; ct state new accept; }";
    commit(&format!("table inet {name} {{\n{chain}\n}}\n")).map_err(io::Error::other)?;
    add_missing()?;
    // The kernel may have missed the end of these.
    for closed in added.difference(&Sockets::list()?.open) {
        if tracked.get(*closed)?.is_some_and(|it| it.is_open()) {
            tracked.remove(*closed)?;
        }
    }
    Ok(())
}

/// Undoes [`track`], unless the pod translates a connection that is still open.
pub(crate) fn release(member: &str) -> Result<(), GuardError> {
    let is_needed = || {
        // Nothing would move these to another endpoint any more.
        connections::forget(|sent, reply| {
            sent.protocol == Some(Protocol::Udp) && sent.destination != reply.source
        })?;
        let open = Sockets::list()?.open;
        io::Result::Ok(untranslated(open.iter().copied())?.len() < open.len())
    };
    let name = table(member);
    if has_table(TableFamily::Inet, &name) && !is_needed().unwrap_or(true) {
        remove_table(TableFamily::Inet, &name)?;
    }
    Ok(())
}

/// Returns those of the pod's `connections` that it does not translate.
pub(crate) fn untranslated(
    connections: impl Iterator<Item = Connection>,
) -> io::Result<Vec<Connection>> {
    let (tracked, mut found) = (Tracked::open()?, Vec::new());
    for connection in connections {
        if tracked.get(connection)?.is_none_or(|it| !it.has_nat()) {
            found.push(connection);
        }
    }
    Ok(found)
}

/// Moves the translation of the pod's connections to `services` from the `node` into the pod, in whose network it must run.
/// Returns the connections whose endpoint the node's table does not show.
///
/// The node does not see what a connection sends while it is encrypted, and would find its packets invalid afterwards. So this
/// also turns off the node's check of sequence numbers for all connections of the pod.
pub(crate) fn adopt(
    node: &Tracked,
    addresses: &[IpAddr],
    services: &BTreeSet<SocketAddr>,
) -> io::Result<Vec<Connection>> {
    let pod = Tracked::open()?;
    let (mut movable, mut unknown) = (Vec::new(), Vec::new());
    // A privileged pod can have sockets with the addresses of others.
    for sent in Sockets::list()?
        .open
        .into_iter()
        .filter(|it| addresses.contains(&it.source.ip()))
    {
        let in_pod = pod.get(sent)?.filter(|it| it.original == sent);
        let leaving = in_pod.map_or(sent, |it| it.translated);
        let is_service = services.contains(&leaving.destination);
        let on_node = node.get(leaving)?;
        match on_node {
            // A part of the handshake was encrypted.
            Some(entry) if !entry.is_open() && !entry.has_nat() => node.remove(leaving)?,
            _ => node.accept_gaps(leaving)?,
        }
        match on_node.filter(|it| it.original == leaving && it.has_nat()) {
            // The server takes a masqueraded client for an outsider.
            Some(entry) if entry.translated.source.ip() != sent.source.ip() => {}
            // To keep two connections apart, the node can also change the port of one that goes straight to a pod.
            Some(entry) if is_service || entry.translated.destination == leaving.destination => {
                movable.push((sent, leaving))
            }
            None if is_service => unknown.push(sent),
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
            "a pod took over the translation of open connections"
        );
    }
    Ok(unknown)
}

/// Each connection is given as its socket sends it, and as it leaves the pod.
fn move_connections(
    node: &Tracked,
    pod: &Tracked,
    connections: &[(Connection, Connection)],
) -> io::Result<()> {
    let mut writer = Writer::default();
    for some in connections.chunks(BATCH_SIZE) {
        let (mut pause, mut resume) = (Batch::default(), Batch::default());
        for (
            Connection {
                source,
                destination,
            },
            _,
        ) in some
        {
            let set = format!("paused_{}", words(Family::of(source.ip())).1);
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
        for &(sent, leaving) in some {
            if let Some(Entry { translated, .. }) = node.get(leaving)?.filter(Entry::is_open) {
                pod.remove(sent)?;
                pod.insert(sent, translated)?;
                node.remove(leaving)?;
                // The server's next packet may create the entry at the same time.
                node.insert(translated, translated)
                    .or_else(|_| node.accept_gaps(translated))?;
            }
        }
        writer.commit(PAUSE_TABLE, resume)?;
    }
    Ok(())
}

/// Returns rules under which a paused connection sends nothing, and still receives what the node has translated. The timeout
/// resumes it if the agent dies.
fn pause_rules() -> String {
    let mut text = format!(
        "{}table inet {PAUSE_TABLE} {{\n",
        without("inet", PAUSE_TABLE)
    );
    for (ip, version) in [Family::V4, Family::V6].map(words) {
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
