//! Keeps a running pod's connections open while the pod joins or leaves a group (ADR 19).
//!
//! The node normally applies DNAT to Service connections, but it cannot translate encrypted
//! packets. A member pod therefore applies DNAT itself, before encryption.
//!
//! When a pod joins, `start_connection_tracking` pins open connections to their current
//! endpoints. [`take_over_node_nat`] then moves their conntrack entries from the node into the pod.
//! When the pod leaves, `stop_connection_tracking` keeps those entries.

mod keepalive;
mod sockets;
#[cfg(test)]
mod tests;
pub mod udp_flows;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::thread::JoinHandle;
use std::time::Duration;

use gm_firewall::layout::{PAUSED_CONNECTIONS_TABLE, TableId};
use gm_firewall::nft::{
    FAMILIES, SetElementBatch, TableName, set_for_address, set_key, with_family,
};
use gm_firewall::rules::open_connections::build_pause_table;

use crate::kernel::netfilter::conntrack_table::{
    ConntrackTable, DRAIN_SECONDS, SocketPair, TrackedFlow,
};
use crate::kernel::netfilter::nft::{FirewallError, remove_table, replace_table};
use crate::kernel::netfilter::set_elements::SetElementClient;
use crate::kernel::netfilter::{has_table, read_table_handle};
pub(crate) use keepalive::trigger_acks;
pub(crate) use sockets::{TcpSockets, abort_attempts, list_exhausted_attempts};
use udp_flows::{is_renumbered, is_translated};

/// Batch size for moving conntrack entries from the node into the pod. The connections in a batch
/// are paused during the move.
const MAX_PAUSED_CONNECTIONS: usize = 16;

/// Adds the pod's open connections to its conntrack table, before and after `enable` installs a
/// rule that enables conntrack.
///
/// Without these entries, the kernel would treat the connections as new and apply Service DNAT and
/// NetworkPolicies to them.
pub(crate) fn start_connection_tracking<T>(enable: impl FnOnce() -> T) -> T {
    let mut added = BTreeSet::new();
    let before = track_open_connections(&mut added);
    let enabled = enable();
    if let Err(error) = before.and_then(|()| track_open_connections(&mut added)) {
        tracing::warn!(%error, "cannot track the connections that are already open; they may be reset");
    }
    enabled
}

fn track_open_connections(added: &mut BTreeSet<SocketPair>) -> io::Result<()> {
    let conntrack = ConntrackTable::tcp()?;
    let sockets = TcpSockets::list()?;
    for outgoing in sockets.open {
        if conntrack.get(outgoing)?.is_none_or(|it| !it.has_seen_reply()) {
            let is_server = sockets.listening.contains(&outgoing.source.port());
            let original = if is_server { outgoing.reversed() } else { outgoing };
            conntrack.insert(original, original)?;
            added.insert(outgoing);
        }
    }
    // Remove the new conntrack entry of any socket that has closed in the meantime. Conntrack may
    // not have seen the connection close.
    for closed in added.difference(&TcpSockets::list()?.open) {
        if conntrack.get(*closed)?.is_some_and(|it| it.is_open()) {
            conntrack.remove(*closed)?;
        }
    }
    Ok(())
}

/// Returns the addresses after NAT and the conntrack mark of each connection that can send data.
pub(crate) fn list_on_wire() -> io::Result<BTreeMap<SocketPair, u32>> {
    let conntrack = ConntrackTable::tcp()?;
    let sockets = TcpSockets::list()?;
    let describe = |socket| {
        let entry = conntrack.get(socket)?;
        Ok(entry.map_or((socket, 0), |it| (it.on_wire(socket), it.mark)))
    };
    sockets.open.into_iter().chain(sockets.closing).map(describe).collect()
}

/// Undoes [`start_connection_tracking`] when the pod leaves its groups.
///
/// A member pod applies Service DNAT in its own network namespace. Conntrack stays enabled there if
/// an open TCP connection still relies on that DNAT, and for the last responses of UDP flows.
pub(crate) fn stop_connection_tracking(member: &str) -> Result<Drain, FirewallError> {
    let name = TableId::Connections.name(member);
    let is_needed = || {
        udp_flows::restart(|entry| is_translated(entry) || is_renumbered(entry))?;
        let open = TcpSockets::list()?.open;
        let has_nat = !select_tracked(open.into_iter(), TrackedFlow::has_nat)?.is_empty();
        io::Result::Ok(has_nat || has_chained_flows(&name)?)
    };
    if !has_table(&name) || is_needed().unwrap_or(true) {
        return Ok(Drain(None));
    }
    if !udp_flows::is_draining().unwrap_or(false) {
        return remove_table(&name).map(|()| Drain(None));
    }
    let firewall = TableId::Firewall.name(member);
    let handle = read_table_handle(&name).ok();
    // The thread inherits the network namespace.
    let thread = std::thread::spawn(move || {
        let drain = || {
            std::thread::sleep(Duration::from_secs(DRAIN_SECONDS.into()));
            // The pod may have joined again, or have begun to by writing this table.
            !has_table(&firewall) && read_table_handle(&name).ok() == handle
        };
        let mut has_left = drain();
        // New flows may have collided with the entries that drained.
        if has_left
            && udp_flows::restart(is_renumbered).is_ok()
            && udp_flows::is_draining().unwrap_or(false)
        {
            has_left = drain();
        }
        if has_left && let Err(error) = remove_table(&name) {
            tracing::warn!(%error, "cannot turn conntrack off in a pod that has left");
        }
    });
    Ok(Drain(Some(thread)))
}

/// The last part of a cleanup, which waits for responses. Dropping this waits for it.
pub struct Drain(Option<JoinHandle<()>>);

impl Drain {
    /// Lets it finish by itself, in a process that keeps running.
    pub fn detach(mut self) {
        self.0 = None;
    }
}

impl Drop for Drain {
    fn drop(&mut self) {
        if let Some(thread) = self.0.take() {
            let _ = thread.join();
        }
    }
}

/// Returns the `connections` that have a matching entry in the pod's conntrack table.
pub(crate) fn select_tracked(
    connections: impl Iterator<Item = SocketPair>,
    matches: fn(&TrackedFlow) -> bool,
) -> io::Result<Vec<SocketPair>> {
    let conntrack = ConntrackTable::tcp()?;
    let mut found = Vec::new();
    for connection in connections {
        if conntrack.get(connection)?.as_ref().is_some_and(matches) {
            found.push(connection);
        }
    }
    Ok(found)
}

/// Moves the DNAT entries of open Service connections from the node's conntrack table to the pod's.
///
/// The node cannot translate encrypted packets, so the pod must apply DNAT itself. Call this in the
/// pod's network namespace. Returns the Service connections that could not be moved, and the
/// connections to `hosts` that the node masquerades.
///
/// Also disables the node's TCP window checks for all of the pod's connections. Encryption hides
/// the TCP sequence numbers from the node. If a connection later returned to plaintext, its packets
/// would fail those checks.
pub fn take_over_node_nat(
    node: &ConntrackTable,
    addresses: &[IpAddr],
    services: &BTreeSet<SocketAddr>,
    hosts: &BTreeSet<IpAddr>,
) -> io::Result<Vec<SocketPair>> {
    let pod = ConntrackTable::tcp()?;
    let mut movable = Vec::new();
    let mut unknown = Vec::new();
    // Skip sockets that are not bound to one of the pod's addresses. A privileged pod can bind to
    // another host's address.
    for outgoing in
        TcpSockets::list()?.open.into_iter().filter(|it| addresses.contains(&it.source.ip()))
    {
        let in_pod = pod.get(outgoing)?.filter(|it| it.original == outgoing);
        let after_pod_nat = in_pod.map_or(outgoing, |it| it.translated);
        let is_service = services.contains(&after_pod_nat.destination);
        let on_node = node.get(after_pod_nat)?;
        match on_node {
            // Remove the node's conntrack entry, which is stuck half-open. Encryption began during
            // the TCP handshake, so the node never saw the handshake complete.
            Some(entry) if !entry.is_open() && !entry.has_nat() => node.remove(after_pod_nat)?,
            _ => node.disable_window_check(after_pod_nat)?,
        }
        match on_node.filter(|it| it.original == after_pod_nat && it.has_nat()) {
            // The node masquerades this connection, which the pod cannot imitate. If it leads back
            // into this pod, it reaches no other host and can stay.
            Some(entry) if entry.translated.source.ip() != outgoing.source.ip() => {
                let is_hairpin = addresses.contains(&entry.translated.destination.ip());
                let is_to_host = hosts.contains(&outgoing.destination.ip());
                unknown.extend((is_to_host || (is_service && !is_hairpin)).then_some(outgoing));
            }
            // Move the NAT entries of both Service and direct pod-to-pod connections. A direct
            // connection has a NAT entry if the node changed its source port to avoid a collision.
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
        let table = TableName::inet(PAUSED_CONNECTIONS_TABLE);
        replace_table(&table, &build_pause_table()).map_err(io::Error::other)?;
        let count = movable.len();
        let blocked = move_nat_entries(node, &pod, &table, movable);
        remove_table(&table).map_err(io::Error::other)?;
        let blocked = blocked?;
        unknown.extend(blocked.iter().map(|(outgoing, _)| outgoing));
        tracing::info!(
            ?addresses,
            count = count - blocked.len(),
            "moved the NAT entries of open connections from the node into a pod"
        );
    }
    Ok(unknown)
}

/// Moves NAT entries from the node's conntrack table to the pod's table. Pauses each connection
/// during the move. Returns the connections that cannot move yet.
///
/// Each item of `connections` is `(original tuple, tuple after the pod's own NAT)`.
fn move_nat_entries(
    node: &ConntrackTable,
    pod: &ConntrackTable,
    table: &TableName,
    mut connections: Vec<(SocketPair, SocketPair)>,
) -> io::Result<Vec<(SocketPair, SocketPair)>> {
    let mut writer = SetElementClient::default();
    loop {
        let mut blocked = Vec::new();
        for chunk in connections.chunks(MAX_PAUSED_CONNECTIONS) {
            let mut pause = SetElementBatch::default();
            let mut resume = SetElementBatch::default();
            for (outgoing, _) in chunk {
                let set = set_for_address("paused", outgoing.source.ip());
                pause.add_or_remove(set.clone(), set_key(*outgoing), true);
                resume.add_or_remove(set, set_key(*outgoing), false);
            }
            writer.commit(&[(table, &pause)])?;
            for &(outgoing, after_pod_nat) in chunk {
                if !move_nat_entry(node, pod, outgoing, after_pod_nat)? {
                    blocked.push((outgoing, after_pod_nat));
                }
            }
            writer.commit(&[(table, &resume)])?;
        }
        if blocked.len() == connections.len() {
            return Ok(blocked);
        }
        connections = blocked;
    }
}

/// Returns false if another connection of the pod has the translated addresses. That one shares the
/// source port and the endpoint, so the node has given it another port, and it must move first.
fn move_nat_entry(
    node: &ConntrackTable,
    pod: &ConntrackTable,
    outgoing: SocketPair,
    after_pod_nat: SocketPair,
) -> io::Result<bool> {
    let Some(TrackedFlow { translated, .. }) =
        node.get(after_pod_nat)?.filter(TrackedFlow::is_open)
    else {
        return Ok(true);
    };
    if let Some(other) = pod.get(translated.reversed())?
        && other.is_closed()
    {
        pod.remove(other.original)?;
    }
    pod.remove(outgoing)?;
    if pod.insert(outgoing, translated).is_err() {
        pod.insert(outgoing, after_pod_nat)?;
        return Ok(false);
    }
    // The entry of a closed connection would change this one's source port.
    if node.get(translated)?.is_some_and(|stale| stale.original != after_pod_nat) {
        node.remove(translated)?;
    }
    node.remove(after_pod_nat)?;
    // Recreate the node's conntrack entry without NAT. The insert fails if an incoming packet
    // already recreated the entry. In that case, keep that entry and disable its TCP window checks.
    node.insert(translated, translated).or_else(|_| node.disable_window_check(translated))?;
    Ok(true)
}

/// Returns whether a connection may still rely on the maps of a second DNAT in `table`.
fn has_chained_flows(table: &TableName) -> io::Result<bool> {
    let mut client = SetElementClient::default();
    for family in FAMILIES {
        match client.list_elements(table, with_family("endpoint", family)) {
            Ok(elements) if !elements.is_empty() => return Ok(true),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(false)
}
