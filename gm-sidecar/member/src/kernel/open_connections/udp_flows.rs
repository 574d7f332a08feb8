//! Moves UDP flows between the Service translation of the node and that of the pod.
//!
//! Responses to earlier requests can arrive for seconds afterwards, from the address that the flow
//! had before. So the old entry gives way to one that only responses match, and that soon expires.
//!
//! The entries of closed sockets are deleted instead. Another socket that gets such a port would
//! collide with them, and be renumbered: NAT gives its flow another source port. A response then
//! arrives only if it passes the same table as its request, which encryption changes.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};

use gm_core::ip::protocol;
use gm_firewall::conntrack::ConntrackEntry;
use gm_firewall::layout::{DRAINING_FLOWS_TABLE, DRAINING_ZONE};
use gm_firewall::nft::TableName;
use gm_firewall::rules::open_connections::build_draining_table;

use super::sockets::UdpSockets;
use crate::kernel::netfilter::conntrack;
use crate::kernel::netfilter::conntrack_table::{ConntrackTable, Matches, SocketPair, socket_pair};
use crate::kernel::netfilter::nft::{remove_table, replace_table};

/// Number of flows that move together. Their temporary entries must outlast the move.
const MAX_MOVED_FLOWS: usize = 1024;

/// A flow as the pod has tracked it so far.
struct OldEntry {
    original: SocketPair,
    translated: SocketPair,
    mark: u32,
}

/// Moves the entries of UDP flows to `services`, and of renumbered ones, from the node's conntrack
/// table to the pod's. Call this in the pod's network namespace.
///
/// The flows keep their endpoints. An entry that stayed on the node would make the node change the
/// flow's source port, and would translate the unencrypted responses to encrypted datagrams.
pub fn take_over(
    node: &ConntrackTable,
    addresses: &[IpAddr],
    services: &BTreeSet<SocketAddr>,
) -> io::Result<()> {
    let pod = ConntrackTable::udp()?;
    let is_own = |flow: &SocketPair| addresses.contains(&flow.source.ip());
    let mut flows = node.find(|entry| {
        socket_pair(&entry.original).is_some_and(|flow| {
            let is_to_service = is_translated(entry) && services.contains(&flow.destination);
            is_own(&flow) && (is_to_service || is_renumbered(entry))
        })
    })?;
    if let Some(sockets) = UdpSockets::connect() {
        let mut open = Vec::new();
        for flow in flows {
            // The pod may have translated the flow before the node did.
            let in_pod = pod.get(flow.reversed())?.filter(|entry| entry.translated == flow);
            let of_socket = in_pod.map_or(flow, |entry| entry.original);
            if sockets.is_closed(of_socket) && sockets.is_closed(flow) {
                node.remove(flow)?;
            } else if of_socket == flow || services.contains(&flow.destination) {
                open.push(flow);
            }
        }
        flows = open;
    }
    for chunk in flows.chunks(MAX_MOVED_FLOWS) {
        let mut old = Vec::new();
        let mut targets = Vec::new();
        for &flow in chunk {
            // The pod cannot imitate a flow that the node masquerades.
            let Some(on_node) = node.get(flow)?.filter(|entry| is_own(&entry.translated)) else {
                continue;
            };
            // Without this, the node would change the source port while it has the old entry.
            let reserved =
                node.insert_temporary(on_node.translated, on_node.translated, 0, Matches::Requests);
            let in_pod = pod.get(flow)?;
            // Another flow goes to the endpoint from the same port, and needs its entry on the node.
            if reserved.is_err_and(|error| error.kind() == io::ErrorKind::AlreadyExists)
                && in_pod.is_none_or(|entry| entry.translated != on_node.translated)
            {
                continue;
            }
            let mark = in_pod.map_or(0, |entry| entry.mark);
            old.push(OldEntry { original: flow, translated: flow, mark });
            targets.push(on_node.translated);
        }
        // If a datagram has just created another entry, that one stays, so that it gets its response.
        // If another flow has the addresses, this one stays with the node. Without an entry, its next
        // request would collide with the one for responses, and get another source port.
        drain(&pod, &old, |index| {
            let flow = old[index].original;
            let _ = pod.insert(flow, targets[index]).or_else(|_| pod.insert(flow, flow));
        })?;
        for (OldEntry { original, .. }, translated) in old.iter().zip(targets) {
            if pod.get(*original)?.is_some_and(|entry| entry.translated == translated) {
                stop_translating(node, *original, translated)?;
            } else {
                node.remove(translated)?;
            }
        }
    }
    Ok(())
}

/// Removes the node's DNAT entries for the flows that the pod already translates. Members of version
/// 0.2.0 leave them behind. Call this in the pod's network namespace.
pub fn remove_stale_node_entries(node: &ConntrackTable, addresses: &[IpAddr]) -> io::Result<()> {
    let flows = ConntrackTable::udp()?.find(is_translated)?.into_iter();
    for flow in flows.filter(|it| addresses.contains(&it.source.ip())) {
        if let Some(entry) =
            node.get(flow)?.filter(|it| it.original == flow && it.translated.source == flow.source)
        {
            stop_translating(node, flow, entry.translated)?;
        }
    }
    Ok(())
}

fn stop_translating(
    node: &ConntrackTable,
    flow: SocketPair,
    translated: SocketPair,
) -> io::Result<()> {
    node.remove_both([translated, flow])?;
    // A request between the two would have left an entry with another source port.
    if let Some(entry) = node.get(translated)?.filter(|entry| entry.translated != entry.original) {
        node.remove(translated)?;
        let _ = node.insert_temporary(entry.original, entry.translated, 0, Matches::Responses);
    }
    let _ = node.insert(translated, translated);
    Ok(())
}

/// Has the next request of each selected flow start a new one. The old entries must go, because
/// each pins its flow to the node or to one endpoint.
pub(crate) fn restart(is_selected: impl Fn(&ConntrackEntry) -> bool) -> io::Result<()> {
    let pod = ConntrackTable::udp()?;
    let flows = pod.find(|entry| is_current(entry) && is_selected(entry))?;
    let sockets = UdpSockets::connect();
    for chunk in flows.chunks(MAX_MOVED_FLOWS) {
        let mut old = Vec::new();
        for &original in chunk {
            if sockets.as_ref().is_some_and(|sockets| sockets.is_closed(original)) {
                pod.remove(original)?;
                continue;
            }
            let entry = pod.get(original)?;
            old.extend(entry.map(|entry| OldEntry {
                original,
                translated: entry.translated,
                mark: entry.mark,
            }));
        }
        drain(&pod, &old, drop)?;
    }
    Ok(())
}

/// Replaces the entries by ones that only responses match. Calls `replace` with the index of each
/// as soon as it is gone.
///
/// The kernel cannot replace an entry at once, so the responses meanwhile match a copy in another
/// zone. Untracked ones would not pass `outsiders: Deny` or the pod's own firewall.
fn drain(pod: &ConntrackTable, old: &[OldEntry], mut replace: impl FnMut(usize)) -> io::Result<()> {
    if old.is_empty() {
        return Ok(());
    }
    let insert = |entry: &OldEntry, matches| {
        pod.insert_temporary(entry.original, entry.translated, entry.mark, matches)
    };
    let copied = old.iter().filter(|entry| insert(entry, Matches::Zone).is_ok());
    let copied: Vec<_> = copied.map(|entry| entry.translated).collect();
    let table = TableName::inet(DRAINING_FLOWS_TABLE);
    if let Err(error) = replace_table(&table, &build_draining_table(&copied)) {
        tracing::debug!(%error, "cannot drain the pod's UDP flows");
    }
    let replaced = old.iter().enumerate().try_for_each(|(index, entry)| {
        pod.remove(entry.original)?;
        replace(index);
        // This fails on a kernel without zones, and if the flow has started again as it was.
        let _ = insert(entry, Matches::Responses);
        io::Result::Ok(())
    });
    remove_table(&table).map_err(io::Error::other)?;
    conntrack::delete_matching(|entry| entry.zone == DRAINING_ZONE)?;
    replaced
}

/// Returns whether the pod still translates the responses of a flow that has moved.
pub(super) fn is_draining() -> io::Result<bool> {
    Ok(!ConntrackTable::udp()?.find(|entry| entry.is_draining)?.is_empty())
}

/// Returns whether the pod tracks a flow to one of `services` that it has not translated.
pub(crate) fn has_untranslated(services: &BTreeSet<SocketAddr>) -> io::Result<bool> {
    let flows = ConntrackTable::udp()?.find(|entry| is_current(entry) && !is_translated(entry))?;
    let mut ends = flows.iter().flat_map(|it| [it.source, it.destination]);
    Ok(ends.any(|it| services.contains(&it)))
}

fn is_current(entry: &ConntrackEntry) -> bool {
    entry.zone == 0 && !entry.is_draining
}

pub(super) fn is_translated(entry: &ConntrackEntry) -> bool {
    is_current(entry)
        && entry.original.protocol == Some(protocol::UDP)
        && entry.original.destination != entry.reply.source
}

/// Returns whether NAT has changed nothing but the source port of a flow.
pub(super) fn is_renumbered(entry: &ConntrackEntry) -> bool {
    let ConntrackEntry { original, reply, .. } = entry;
    is_current(entry)
        && (original.source, original.destination) == (reply.destination, reply.source)
        && original.source_port != reply.destination_port
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::time::Duration;

    use super::*;
    use crate::test_support::test_netns::{in_new_netns, nft};
    use crate::test_support::test_pod::TestPod;

    #[test]
    #[ignore = "needs root"]
    fn no_response_is_lost_while_or_after_a_flow_returns_to_the_node() {
        in_new_netns(|| {
            let pod = TestPod::start(&[]);
            let bind = |address| {
                let socket = UdpSocket::bind(address).expect("a socket");
                let timeout = Some(Duration::from_secs(20));
                socket.set_read_timeout(timeout).expect("set");
                socket
            };
            let [endpoint, node] = pod.far_away(|| ["10.1.0.2:53", "10.96.0.7:53"].map(bind));
            let client = bind("0.0.0.0:0");
            client.connect("10.96.0.7:53").expect("connected");
            let request = |server: &UdpSocket| {
                client.send(b"request").expect("sent");
                server.recv_from(&mut [0; 8]).expect("a request").1
            };
            let respond = |server: &UdpSocket, to| {
                server.send_to(b"response", to).expect("sent");
                client.recv(&mut [0; 8]).expect("a response");
            };

            nft("table ip services { chain c { type nat hook output priority -100; \
                ip daddr 10.96.0.7 dnat to 10.1.0.2; }; }");
            let from = request(&endpoint);
            nft("flush chain ip services c");
            nft(
                "table ip own { chain c { type filter hook input priority 0; ct state != established drop; }; }",
            );
            let table = ConntrackTable::udp().expect("opened");
            let original = table.find(is_translated).expect("listed")[0];
            let translated = table.get(original).expect("read").expect("an entry").translated;
            let mut unanswered = None;
            let without_entry = |_| {
                respond(&endpoint, from);
                unanswered = Some(request(&node));
            };
            drain(&table, &[OldEntry { original, translated, mark: 0 }], without_entry)
                .expect("drained");
            respond(&endpoint, from);
            respond(&node, unanswered.expect("replaced"));
            respond(&node, request(&node));
            conntrack::for_each(|entry| assert_eq!(entry.zone, 0)).expect("listed");
        });
    }
}
