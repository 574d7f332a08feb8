//! Moves UDP flows between the Service translation of the node and that of the pod.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use gm_core::ip::protocol;
use gm_firewall::conntrack::ConntrackEntry;
use gm_firewall::layout::{DRAINING_FLOWS_TABLE, DRAINING_ZONE};
use gm_firewall::nft::TableName;
use gm_firewall::rules::open_connections::build_draining_table;

use crate::kernel::netfilter::conntrack::{self};
use crate::kernel::netfilter::conntrack_table::{ConntrackTable, SocketPair, TrackedFlow};
use crate::kernel::netfilter::nft::{remove_table, replace_table};

/// Time for the responses that are on their way. Other changes wait for it.
const DRAIN_TIME: Duration = Duration::from_millis(250);
const MAX_INSERT_ATTEMPTS: usize = 3;

/// Moves the DNAT entries of UDP flows to `services` from the node's conntrack table to the pod's,
/// once the pod translates these Services itself. Call this in the pod's network namespace.
///
/// The flows keep their endpoints. An entry that stayed on the node would make the node change the
/// flow's source port, and would translate the unencrypted responses to encrypted datagrams.
pub fn take_over(
    node: &ConntrackTable,
    addresses: &[IpAddr],
    services: &BTreeSet<SocketAddr>,
) -> io::Result<()> {
    let pod = ConntrackTable::udp()?;
    let is_own = |it: &SocketPair| addresses.contains(&it.source.ip());
    let flows = node.find(is_translated)?.into_iter();
    for flow in flows.filter(|it| is_own(it) && services.contains(&it.destination)) {
        // The pod cannot imitate a flow that the node masquerades.
        let Some(TrackedFlow { translated, .. }) =
            node.get(flow)?.filter(|it| is_own(&it.translated))
        else {
            continue;
        };
        // An insert fails if a datagram has just created another entry.
        for _ in 0..MAX_INSERT_ATTEMPTS {
            pod.remove(flow)?;
            if pod.insert(flow, translated).is_ok() {
                break;
            }
        }
        stop_translating(node, flow, translated)?;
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
    node.remove(flow)?;
    node.remove(translated)?;
    let _ = node.insert(translated, translated);
    Ok(())
}

/// Returns the selected flows to the node. Their entries in the pod must go, because each pins its
/// flow to one endpoint, and nothing will delete it when that endpoint goes away.
pub(crate) fn hand_back(is_selected: impl Fn(&ConntrackEntry) -> bool) -> io::Result<()> {
    hand_back_after(is_selected, || std::thread::sleep(DRAIN_TIME))
}

/// While `drain` runs, new datagrams get entries in another zone, and the old entries still
/// translate the responses to earlier ones. Untracked responses would not pass `outsiders: Deny`
/// or the pod's own firewall.
fn hand_back_after(
    is_selected: impl Fn(&ConntrackEntry) -> bool,
    drain: impl FnOnce(),
) -> io::Result<()> {
    let is_pinned = |it: &ConntrackEntry| is_translated(it) && is_selected(it);
    let pod = ConntrackTable::udp()?;
    let flows = pod.find(is_pinned)?;
    if flows.is_empty() {
        return Ok(());
    }
    let table = TableName::inet(DRAINING_FLOWS_TABLE);
    match replace_table(&table, &build_draining_table(&flows)) {
        Ok(()) => drain(),
        Err(error) => tracing::debug!(%error, "cannot drain the pod's UDP flows"),
    }
    let replaced = conntrack::delete_matching(is_pinned).and_then(|_| {
        let active = pod.find(|it| it.zone == DRAINING_ZONE && !is_translated(it))?;
        active.into_iter().try_for_each(|it| pod.insert(it, it))
    });
    remove_table(&table).map_err(io::Error::other)?;
    conntrack::delete_matching(|it| it.zone == DRAINING_ZONE)?;
    replaced
}

/// Returns whether the pod tracks a flow to one of `services` that it has not translated.
pub(crate) fn has_untranslated(services: &BTreeSet<SocketAddr>) -> io::Result<bool> {
    let flows = ConntrackTable::udp()?.find(|it| !is_translated(it))?;
    let mut ends = flows.iter().flat_map(|it| [it.source, it.destination]);
    Ok(ends.any(|it| services.contains(&it)))
}

fn is_translated(entry: &ConntrackEntry) -> bool {
    entry.original.protocol == Some(protocol::UDP)
        && entry.original.destination != entry.reply.source
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;
    use crate::test_support::test_netns::{in_new_netns, nft};
    use crate::test_support::test_pod::TestPod;

    #[test]
    #[ignore = "needs root"]
    fn no_response_is_lost_while_a_flow_returns_to_the_node() {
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
            let mut unanswered = None;
            nft(
                "table ip own { chain c { type filter hook input priority 0; ct state != established drop; }; }",
            );
            hand_back_after(
                |_| true,
                || {
                    respond(&node, request(&node));
                    respond(&endpoint, from);
                    unanswered = Some(request(&node));
                },
            )
            .expect("handed back");
            respond(&node, unanswered.expect("drained"));
            respond(&node, request(&node));
            conntrack::for_each(|it| assert_eq!(it.zone, 0)).expect("listed");
        });
    }
}
