//! Returns a leaving pod's UDP flows to the node's Service translation.
//!
//! Their conntrack entries in the pod must go. Each pins its flow to one endpoint, and no member
//! will be left to delete it when that endpoint goes away.

use std::io;
use std::time::Duration;

use gm_core::ip::Family;
use netlink_packet_netfilter::conntrack::Protocol;

use crate::netfilter::conntrack::{self, ConntrackEntry};
use crate::netfilter::conntrack_table::SocketPair;
use crate::netfilter::layout::{DRAINING_FLOWS_TABLE, Hook, TableName};
use crate::netfilter::nft::{remove_table, replace_table};
use crate::nftables::family_keywords;

/// Time for the responses that are on their way. The node's other leaving pods wait for it too.
pub(super) const DRAIN_TIME: Duration = Duration::from_millis(250);

/// Deletes the entries. While `drain` runs, new datagrams already bypass them, but they still
/// translate the responses to earlier ones.
pub(super) fn hand_back(drain: impl FnOnce()) -> io::Result<()> {
    let mut flows = Vec::new();
    conntrack::for_each(|entry| {
        flows.extend(SocketPair::from_tuple(&entry.original).filter(|_| is_translated(&entry)));
    })?;
    if flows.is_empty() {
        return Ok(());
    }
    let table = TableName::inet(DRAINING_FLOWS_TABLE);
    match replace_table(&table, &render_bypass_rules(&flows)) {
        Ok(()) => drain(),
        Err(error) => tracing::debug!(%error, "cannot drain the pod's UDP flows"),
    }
    let deleted = conntrack::delete_matching(is_translated);
    remove_table(&table).map_err(io::Error::other)?;
    deleted.map(drop)
}

fn is_translated(entry: &ConntrackEntry) -> bool {
    entry.original.protocol == Some(Protocol::Udp)
        && entry.original.destination != entry.reply.source
}

fn render_bypass_rules(flows: &[SocketPair]) -> String {
    let (output, input) = (Hook::BEFORE_CONNTRACK_OUT, Hook::BEFORE_CONNTRACK_IN);
    let render = |family| {
        let flows = flows.iter().map(|it| (it.destination, it.source.port()));
        let flows = flows.filter(|(service, _)| Family::from_address(service.ip()) == family);
        let flows = flows.map(|(it, port)| format!("{} . {} . {port}", it.ip(), it.port()));
        let flows = Some(Vec::from_iter(flows).join(", ")).filter(|it| !it.is_empty())?;
        let (ip, version) = family_keywords(family);
        Some(format!(
            "chain output_{version} {{ {output} \
             {ip} daddr . udp dport . udp sport {{ {flows} }} notrack; }}\n\
             chain input_{version} {{ {input} \
             {ip} saddr . udp sport . udp dport {{ {flows} }} notrack; }}\n"
        ))
    };
    [Family::V4, Family::V6]
        .into_iter()
        .filter_map(render)
        .collect()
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

            nft(
                "table ip services { chain c { type nat hook output priority -100; \
                ip daddr 10.96.0.7 dnat to 10.1.0.2; }; }",
            );
            let from = request(&endpoint);
            nft("flush chain ip services c");
            let mut unanswered = None;
            hand_back(|| {
                respond(&node, request(&node));
                respond(&endpoint, from);
                unanswered = Some(request(&node));
            })
            .expect("handed back");
            respond(&node, unanswered.expect("drained"));
            respond(&node, request(&node));
        });
    }
}
