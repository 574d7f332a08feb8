//! What becomes of packets under rules with networks, and before the first registration.

use std::net::SocketAddr;
use std::time::Instant;

use gm_core::ip::flow::SocketPair;
use gm_core::member::TrafficPlan;
use gm_core::member::traffic_plan::FlowAction;
use gm_firewall::Reason::{ClearInbound, ClearOutbound, ClosedInbound, ClosedOutbound};
use gm_firewall::layout::TableId;
use gm_firewall::nft::fields::SYN;
use gm_firewall::nft::raw;
use gm_firewall::trace::Fate::{Delivered, Dropped, Encrypted, Plaintext};
use gm_firewall::trace::Origin::{Decrypted, Socket};
use gm_firewall::trace::{TraceError, Tracer, packets};
use gm_firewall::{Rules, rule};

use crate::members::{PROTECT, between, gateway, group_entry, host, pod, to_port};
use crate::traced::{APPLICATION, Member, WIRE, address, flow_to};

fn syn(sockets: SocketPair) -> Vec<u8> {
    packets::tcp(sockets, &[SYN], 1000)
}

/// Returns a pod and two hosts, of which one has NAT rules.
fn members_with(plan: &TrafficPlan) -> [Member; 3] {
    [pod(), host("host"), gateway()].map(|mut rules| {
        rules.pod.network_policies = None;
        Member::new(Rules { plan: plan.clone(), ..rules })
    })
}

#[test]
fn the_first_matching_entry_decides() {
    let entries = vec![
        group_entry(FlowAction::Plaintext, to_port(22, between("10.0.0.0/8", "10.0.0.0/8"))),
        group_entry(PROTECT, between("10.0.0.0/8", "10.0.0.0/8")),
    ];
    let peer = address("10.2.0.1");
    for mut member in members_with(&TrafficPlan { entries, ..TrafficPlan::default() }) {
        assert_eq!(member.trace(&syn(flow_to(peer, 22)), APPLICATION), Plaintext);
        assert_eq!(member.send(peer), Encrypted);
        assert_eq!(member.receive(peer, WIRE), Dropped(ClearInbound));
        assert_eq!(member.receive(peer, Decrypted), Delivered);
        assert_eq!(member.send(address("192.0.2.1")), Plaintext);
    }
}

#[test]
fn the_other_direction_of_a_one_way_entry_is_dropped() {
    let entries = vec![group_entry(PROTECT, between("10.2.0.0/16", "10.1.0.0/16"))];
    for mut member in members_with(&TrafficPlan { entries, ..TrafficPlan::default() }) {
        assert_eq!(member.send(address("10.2.0.1")), Dropped(ClearOutbound));
    }
}

#[test]
fn no_unencrypted_icmp_error_quotes_a_protected_packet() {
    let entries = vec![group_entry(PROTECT, to_port(443, between("10.2.0.0/16", "10.1.0.0/16")))];
    for mut member in members_with(&TrafficPlan { entries, ..TrafficPlan::default() }) {
        for (port, fate) in [(443, Dropped(ClearOutbound)), (80, Plaintext)] {
            let SocketPair { source: own, destination: peer } =
                flow_to(address("10.2.0.1"), 40_000);
            let quoted =
                syn(SocketPair { source: peer, destination: SocketAddr::new(own.ip(), port) });
            let error = packets::port_unreachable(own.ip(), peer.ip(), &quoted);
            assert_eq!(member.trace(&error, APPLICATION), fate);
        }
    }
}

// GET VPN row 172
#[test]
fn registration_removes_fail_close_rules() {
    let peer = address("192.0.2.1");
    let allowed = vec![to_port(22, between("0.0.0.0/0", "0.0.0.0/0"))];
    for mut member in members_with(&TrafficPlan::for_unregistered_member(true, allowed)) {
        assert_eq!(member.send(peer), Dropped(ClosedOutbound));
        assert_eq!(member.receive(peer, WIRE), Dropped(ClosedInbound));
        assert_eq!(member.trace(&syn(flow_to(peer, 22)), APPLICATION), Plaintext);
        let own_mark = Socket(member.rules().firewall.mark.value);
        assert_eq!(member.trace(&packets::udp(flow_to(peer, 848), b"IKE"), own_mark), Plaintext);
        member.change(|rules, _| {
            rules.plan.closed = false;
            rules.plan.entries = vec![group_entry(PROTECT, between("192.0.2.0/24", "10.1.0.0/16"))];
        });
        assert_eq!(member.trace(&syn(flow_to(peer, 22)), APPLICATION), Dropped(ClearOutbound));
        assert_eq!(member.send(address("198.51.100.1")), Plaintext);
    }
}

#[test]
fn the_tracer_fails_on_a_rule_that_it_does_not_know() {
    let mut tracer = Tracer::default();
    tracer.install(&host("host").into());
    tracer.damage(TableId::Firewall, |table| {
        let chain = table.chains.iter_mut().find(|chain| chain.name == "outbound_policy");
        chain.expect("a chain").rules.insert(0, rule![raw("meta hour 12 accept")]);
    });
    let result = tracer.trace(&syn(flow_to(address("192.0.2.1"), 80)), APPLICATION, Instant::now());
    let expected = TraceError::UnknownRule {
        chain: "outbound_policy".to_owned(),
        rule: "meta hour 12 accept".to_owned(),
    };
    assert_eq!(result, Err(expected));
}
