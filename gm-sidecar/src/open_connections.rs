//! Keeps a running pod's TCP connections open while the pod joins or leaves a group (ADR 19).
//!
//! The node normally applies DNAT to Service connections, but it cannot translate encrypted
//! packets. A member pod therefore applies DNAT itself, before encryption.
//!
//! When a pod joins, [`start_connection_tracking`] pins open connections to their current
//! endpoints. [`take_over_node_nat`] then moves their conntrack entries from the node into the pod.
//! When the pod leaves, [`stop_connection_tracking`] keeps those entries.

mod keepalive;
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
    FirewallError, TableFamily, apply_nft_script, family_keywords, format_delete_table_script,
    has_table, remove_table,
};
use crate::netfilter::conntrack;
use crate::netfilter::set_elements::{
    ElementField, ElementValue, SetElementBatch, SetElementClient,
};
use crate::netfilter::tcp_conntrack::{ConntrackTable, TcpConntrackEntry, TcpTuple};
pub(crate) use keepalive::trigger_acks;
pub(crate) use sockets::TcpSockets;

/// Name of the nftables table that briefly blocks connections while their conntrack entries move
/// from the node into the pod.
const PAUSED_CONNECTIONS_TABLE: &str = "getvpn_adoption";

/// Batch size for moving conntrack entries from the node into the pod. The connections in a batch
/// are paused during the move.
const MAX_PAUSED_CONNECTIONS: usize = 16;

fn table_name(member: &str) -> String {
    format!("getvpn_{member}_connections")
}

/// Adds the pod's open connections to its conntrack table, then enables conntrack.
///
/// Without these entries, the kernel would treat the connections as new and apply Service DNAT and
/// NetworkPolicies to them.
pub(crate) fn start_connection_tracking(member: &str) -> io::Result<()> {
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
    // Add a no-op NAT chain, so that conntrack and NAT stay enabled in the pod.
    let chain = "chain keep { type nat hook output priority -99; ct state new accept; }";
    apply_nft_script(&format!("table inet {name} {{\n{chain}\n}}\n")).map_err(io::Error::other)?;
    add_missing()?;
    // Remove the new conntrack entry of any socket that has closed in the meantime. Conntrack may
    // not have seen the connection close.
    for closed in added.difference(&TcpSockets::list()?.open) {
        if conntrack.get(*closed)?.is_some_and(|it| it.is_open()) {
            conntrack.remove(*closed)?;
        }
    }
    Ok(())
}

/// Undoes [`start_connection_tracking`] when the pod leaves its groups.
///
/// A member pod applies Service DNAT in its own network namespace. Conntrack stays enabled there if
/// an open TCP connection still relies on that DNAT.
pub(crate) fn stop_connection_tracking(member: &str) -> Result<(), FirewallError> {
    let is_needed = || {
        // Delete the conntrack entries of DNATed UDP flows. Each entry pins its flow to one Service
        // endpoint, and no member process will be left to delete stale entries.
        conntrack::delete_matching(|outgoing, reply| {
            outgoing.protocol == Some(Protocol::Udp) && outgoing.destination != reply.source
        })?;
        let open = TcpSockets::list()?.open;
        io::Result::Ok(connections_without_nat(open.iter().copied())?.len() < open.len())
    };
    let name = table_name(member);
    if has_table(TableFamily::Inet, &name) && !is_needed().unwrap_or(true) {
        remove_table(TableFamily::Inet, &name)?;
    }
    Ok(())
}

/// Returns the `connections` for which the pod's own conntrack table has no NAT mapping.
pub(crate) fn connections_without_nat(
    connections: impl Iterator<Item = TcpTuple>,
) -> io::Result<Vec<TcpTuple>> {
    let (conntrack, mut found) = (ConntrackTable::open()?, Vec::new());
    for connection in connections {
        if conntrack.get(connection)?.is_none_or(|it| !it.has_nat()) {
            found.push(connection);
        }
    }
    Ok(found)
}

/// Moves the DNAT entries of open Service connections from the node's conntrack table to the pod's.
///
/// The node cannot translate encrypted packets, so the pod must apply DNAT itself. Call this in the
/// pod's network namespace. Returns the Service connections for which no NAT entry was found.
///
/// Also disables the node's TCP window checks for all of the pod's connections. Encryption hides
/// the TCP sequence numbers from the node. If a connection later returned to plaintext, its packets
/// would fail those checks.
pub(crate) fn take_over_node_nat(
    node: &ConntrackTable,
    addresses: &[IpAddr],
    services: &BTreeSet<SocketAddr>,
) -> io::Result<Vec<TcpTuple>> {
    let pod = ConntrackTable::open()?;
    let (mut movable, mut unknown) = (Vec::new(), Vec::new());
    // Skip sockets that are not bound to one of the pod's addresses. A privileged pod can bind to
    // another host's address.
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
            // Remove the node's conntrack entry, which is stuck half-open. Encryption began during
            // the TCP handshake, so the node never saw the handshake complete.
            Some(entry) if !entry.is_open() && !entry.has_nat() => node.remove(after_pod_nat)?,
            _ => node.disable_window_check(after_pod_nat)?,
        }
        match on_node.filter(|it| it.original == after_pod_nat && it.has_nat()) {
            // The node masquerades this connection, so the server never sees the pod's address. The
            // server therefore does not treat the pod as a group member, and the NAT entry can stay
            // on the node.
            Some(entry) if entry.translated.source.ip() != outgoing.source.ip() => {}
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
        apply_nft_script(&render_connection_pause_rules()).map_err(io::Error::other)?;
        let moved = move_nat_entries(node, &pod, &movable);
        remove_table(TableFamily::Inet, PAUSED_CONNECTIONS_TABLE).map_err(io::Error::other)?;
        moved?;
        tracing::info!(
            ?addresses,
            count = movable.len(),
            "moved the NAT entries of open connections from the node into a pod"
        );
    }
    Ok(unknown)
}

/// Moves NAT entries from the node's conntrack table to the pod's table. Pauses each connection
/// during the move.
///
/// Each item of `connections` is `(original tuple, tuple after the pod's own NAT)`.
fn move_nat_entries(
    node: &ConntrackTable,
    pod: &ConntrackTable,
    connections: &[(TcpTuple, TcpTuple)],
) -> io::Result<()> {
    let mut writer = SetElementClient::default();
    for chunk in connections.chunks(MAX_PAUSED_CONNECTIONS) {
        let (mut pause, mut resume) = (SetElementBatch::default(), SetElementBatch::default());
        for (
            TcpTuple {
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
                ElementField::Address(destination.ip()),
                ElementField::Port(destination.port()),
                ElementField::Port(source.port()),
            ];
            pause.add(set.clone(), key.clone(), ElementValue::None);
            resume.add(set.clone(), key.clone(), ElementValue::None);
            resume.delete(set, key);
        }
        writer.commit(PAUSED_CONNECTIONS_TABLE, &pause)?;
        for &(outgoing, after_pod_nat) in chunk {
            if let Some(TcpConntrackEntry { translated, .. }) =
                node.get(after_pod_nat)?.filter(TcpConntrackEntry::is_open)
            {
                pod.remove(outgoing)?;
                pod.insert(outgoing, translated)?;
                node.remove(after_pod_nat)?;
                // Recreate the node's conntrack entry without NAT. The insert fails if an incoming
                // packet already recreated the entry. In that case, keep that entry and disable its
                // TCP window checks.
                node.insert(translated, translated)
                    .or_else(|_| node.disable_window_check(translated))?;
            }
        }
        writer.commit(PAUSED_CONNECTIONS_TABLE, &resume)?;
    }
    Ok(())
}

/// Renders the nftables rules that pause connections while their NAT entries move into the pod.
///
/// Outbound packets of a paused connection are dropped. Inbound packets bypass the pod's conntrack,
/// because the node has already applied NAT. Each pause has a timeout, so connections resume even
/// if the node agent dies.
fn render_connection_pause_rules() -> String {
    let mut text = format!(
        "{}table inet {PAUSED_CONNECTIONS_TABLE} {{\n",
        format_delete_table_script("inet", PAUSED_CONNECTIONS_TABLE)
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
