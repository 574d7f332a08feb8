use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::time::Instant;

use crds::announcements::{AnnouncementSettings, AnnouncementStep};
use crds::feed::MigrationStep::{Bidirectional, InboundOnly, InboundOptional};
use crds::services::ServiceProtocol::Udp;
use gm_core::ip::Family;
use gm_core::member::TrafficPlan;
use gm_feed::ServiceFrontend;
use gm_firewall::Reason;
use gm_firewall::Rules;
use gm_firewall::layout::TableId;
use gm_firewall::nft::Table;
use test_support::wait_until;

use crate::kernel::netfilter::connect;
use crate::kernel::netfilter::nft::replace_table;
use crate::kernel::statistics::read_dropped_flows;
use crate::test_support::rules::{GROUP, between_members, firewall, protect};
use crate::test_support::test_netns::{in_new_netns, ip};
use crate::test_support::test_pod::{OWN, TestPod, address, socket};

/// Returns rules with every optional part on or off, for pods, VMs and gateways.
fn all_rules() -> Vec<Rules> {
    let network = |text: &str| text.parse().expect("a network");
    let plans = [
        between_members(),
        protect(&[network("10.1.0.0/16")]),
        TrafficPlan::for_unregistered_member(true, Vec::new()),
    ];
    let mut all = Vec::new();
    for plan in plans {
        for step in [InboundOnly, InboundOptional, Bidirectional] {
            for own in [None, Some("10.1.0.9/32"), Some("10.7.0.0/24")] {
                for is_on in [false, true] {
                    let mut rules = Rules::new(firewall(), plan.clone());
                    rules.firewall.is_pod = own.is_none();
                    rules.firewall.operator = Some(([10, 96, 0, 9], 9443).into());
                    rules.pod.step = step;
                    rules.pod.hosts.own.addresses.extend(own.map(network));
                    if is_on {
                        enable_optional_parts(&mut rules);
                    }
                    all.push(rules);
                }
            }
        }
    }
    all
}

fn enable_optional_parts(rules: &mut Rules) {
    let policies = r#"{"ingress": [], "egress": []}"#;
    rules.pod.network_policies =
        Some(std::sync::Arc::new(serde_json::from_str(policies).expect("policies")));
    rules.pod.announcements = Some(AnnouncementSettings::new(AnnouncementStep::Enforced));
    (rules.host_has_snat, rules.is_forwarding, rules.has_fast_path) = (true, true, true);
    (rules.pod.denies_outsiders, rules.pod.has_resets) = (true, true);
    let limit = r#"{"enforced": "AllowPublic", "publicNetworks": ["0.0.0.0/0", "2000::/3"]}"#;
    rules.pod.plaintext_limit =
        rules.firewall.is_pod.then(|| serde_json::from_str(limit).expect("a limit"));
    (rules.firewall.host_has_nat, rules.has_dnat) = (true, rules.firewall.is_pod);
    rules.firewall.redirect = rules.firewall.is_pod.then(|| "eth0".to_owned());
    rules.firewall.restrict_mark_to_ports = rules.firewall.is_pod.then(|| [848].into());
    let uplinks = &mut rules.firewall.uplinks;
    uplinks.subnets = vec!["10.1.0.9/24".parse().expect("a subnet")];
    uplinks.tun_masquerade_source = Some(address("10.7.0.1"));
    uplinks.masquerade_sources = [(uplinks.subnets[0].trunc(), address(OWN))].into();
    let frontend = ServiceFrontend {
        family: Family::V4,
        address: Some(address("10.96.0.7")),
        protocol: Udp,
        port: 53,
    };
    rules.pod.services.reserve(frontend, &[]);
    rules.pod.services.networks = ["10.96.0.0/12".parse().expect("a network")].into();
}

fn build_tables(rules: &Rules) -> impl Iterator<Item = (TableId, Table)> {
    let tables = TableId::ALL.into_iter().filter(|table| rules.has(*table));
    tables.map(|table| (table, rules.build(table)))
}

fn assert_kernel_accepts(tables: Vec<(TableId, Table)>) {
    in_new_netns(|| {
        ip("link add eth0 type veth peer name getvpn0");
        let mut tried = BTreeSet::new();
        for (table, body) in tables.into_iter().filter(|(_, body)| tried.insert(body.to_string())) {
            let result = replace_table(&table.name("pod"), &body);
            assert!(result.is_ok(), "{result:?}\n{body}");
        }
    });
}

#[test]
#[ignore = "needs root"]
fn the_kernel_accepts_every_table() {
    assert_kernel_accepts(all_rules().iter().flat_map(build_tables).collect());
}

/// These tests also run with other versions of `nft`.
mod hosts {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn the_kernel_accepts_every_table_that_a_host_needs() {
        let mut all = all_rules();
        all.retain(|rules| !rules.firewall.is_pod);
        let tables = all.iter().flat_map(build_tables);
        assert_kernel_accepts(tables.filter(|(table, _)| *table != TableId::FastPath).collect());
    }
}

#[test]
#[ignore = "needs root"]
fn drops_are_recorded_with_reason_and_peer_and_survive_new_rules() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&["10.1.0.2"]);
        pod.set_service(Udp, Some("10.96.0.7"), []);
        pod.send(&socket(), "10.96.0.7");
        let member = pod.far_away(|| UdpSocket::bind("10.1.0.2:0").expect("a socket"));
        for port in 1..=3 {
            member.send_to(b"clear", (OWN, port)).expect("sent");
        }
        let read = || {
            let reasons = Reason::ALL.iter().copied().collect();
            let flows =
                connect().and_then(|it| read_dropped_flows(&it, "pod", &reasons, Instant::now()));
            flows
                .expect("flows")
                .into_iter()
                .map(|flow| (flow.reason, flow.group_id, flow.peer, flow.port, flow.packets))
                .collect::<BTreeSet<_>>()
        };
        let expected = BTreeSet::from([
            ("clear_inbound", Some(GROUP), Some(address("10.1.0.2")), 0, 3),
            ("no_endpoints", None, Some(address("10.96.0.7")), 53, 1),
        ]);
        wait_until("the drops", || read() == expected);
        pod.kernel.update_rules(|rules| rules.firewall.ike_ports = vec![849]);
        pod.flush();
        assert_eq!(read(), expected);
    });
}
