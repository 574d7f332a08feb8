//! Lets members tell the kubelet's probes from other connections with the node's address.
//!
//! kube-proxy gives that address to the clients of node ports and load balancers. Only the node can
//! see the difference, so it tags every such SYN that no socket of root has sent. The probes carry
//! no tag, and so pass whether or not this table exists. It stays while the agent is down.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use gm_firewall::layout::{NODE_CLIENTS_TABLE, NOT_KUBELET};
use gm_firewall::nft::fields::{ACK, LOCAL, SKUID, SYN, TCP_FLAGS, TCP_URGPTR, daddr, set};
use gm_firewall::nft::{
    End, Expr, FAMILIES, Hook, ListedElement, Set, SetElementBatch, Statement, Table, TableName,
    Value, goto,
};
use gm_firewall::rule;

use crate::kernel::netfilter::has_table;
use crate::kernel::netfilter::nft::{remove_table, replace_table};
use crate::kernel::netfilter::set_elements::SetElementClient;

pub fn write(pods: &Arc<BTreeSet<IpAddr>>) -> io::Result<()> {
    let table = TableName::inet(NODE_CLIENTS_TABLE);
    if pods.is_empty() {
        return remove_table(&table).map_err(io::Error::other);
    }
    if !has_table(&table) {
        replace_table(&table, &build_table()).map_err(io::Error::other)?;
    }
    let mut client = SetElementClient::default();
    let mut listed = BTreeSet::new();
    for set in ["pods_ipv4", "pods_ipv6"] {
        let elements = client.list_elements(&table, set.to_owned())?;
        listed.extend(elements.iter().filter_map(ListedElement::address));
    }
    let mut batch = SetElementBatch::default();
    batch.diff_addresses("pods", &Arc::new(listed), pods);
    client.commit(&[(&table, &batch)])
}

fn build_table() -> Table {
    let mut table = Table::default();
    table.sets.extend(FAMILIES.map(|family| Set::of_addresses("pods", family, &[])));
    let tag = [
        // `skuid` matches no forwarded packet.
        rule![SKUID.is(0_u8), Statement::Accept],
        rule![
            Expr::AddressType(End::Source).is(LOCAL),
            TCP_URGPTR.set(Value::hex(NOT_KUBELET.into()))
        ],
    ];
    table.add_chain("tag", tag);
    let select = FAMILIES.map(|family| {
        let is_first_segment = TCP_FLAGS.and([SYN, ACK]).is(SYN);
        rule![is_first_segment, daddr(family).is(set("pods", family)), goto("tag")]
    });
    table.add_base_chain("to_pods", Hook::TAG_CLIENTS_ON_NODE, select);
    table
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::time::Duration;

    use gm_core::ip::Family;
    use gm_core::member::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin};
    use gm_core::spd::{AddressRange, Selector};

    use super::*;
    use crate::test_support::rules::between_members;
    use crate::test_support::test_netns::{Namespace, in_new_netns, ip, nft};
    use crate::test_support::test_pod::{OWN, TestPod, address};

    #[test]
    #[ignore = "needs root"]
    fn a_client_that_the_node_masquerades_does_not_pass_as_a_probe() {
        in_new_netns(|| {
            let client = Namespace::new();
            let pod = TestPod::start(&[]);
            let _server = TcpListener::bind((OWN, 8080)).expect("a socket");
            let node = AddressRange::from_network(address("10.1.0.1").into());
            let probes = Selector {
                protocol: Some(6),
                source_ports: 8080..=8080,
                ..Selector::from_address_ranges(Family::V4.address_range(), node)
            };
            let mut plan = between_members();
            let entry = KernelPolicyEntry {
                origin: RuleOrigin::Local,
                treatment: FlowAction::Plaintext,
                selector: probes.clone(),
            };
            plan.entries.insert(0, entry);
            pod.set_policy(&plan);
            pod.feed.set_kubelet_probes(vec![probes]);
            pod.deny_outsiders();
            pod.far_away(|| {
                ip(&format!("link add outside up type veth peer uplink netns {}", client.path()));
                ip("address add 192.0.2.1/24 dev outside");
                nft("table ip proxy { chain c { type nat hook postrouting priority srcnat; iifname outside masquerade; }; }");
                client.enter();
                ip("link set uplink up");
                ip("address add 192.0.2.2/24 dev uplink");
                ip("route add default via 192.0.2.1");
            });
            let connects = || {
                TcpStream::connect_timeout(&(address(OWN), 8080).into(), Duration::from_secs(10))
                    .is_ok()
            };
            for (pods, passes) in [(vec![address(OWN)], false), (Vec::new(), true)] {
                pod.far_away(|| write(&Arc::new(pods.into_iter().collect()))).expect("written");
                assert!(pod.far_away(connects), "the kubelet passes");
                client.enter();
                assert_eq!(connects(), passes);
            }
        });
    }
}
