//! What the guard of Services, NetworkPolicies, announcements and `outsiders: Deny` let through.

use std::net::SocketAddr;
use std::sync::Arc;

use crds::feed::MigrationStep::Bidirectional;
use crds::services::ServiceProtocol;
use gm_core::announcements::MAGIC;
use gm_core::ip::Family;
use gm_core::ip::flow::SocketPair;
use gm_feed::{DnatEntry, Peer, ServiceFrontend};
use gm_firewall::Reason::{
    Announcement, BlockedService, NetworkPolicyEgress, NetworkPolicyIngress, NotAnnounced,
    Outsider, ProtocolNotAllowed, UnknownService, UntranslatedService,
};
use gm_firewall::nft::fields::SYN;
use gm_firewall::trace::Fate::{Delivered, Dropped, Plaintext, Rejected};
use gm_firewall::trace::Origin::Decrypted;
use gm_firewall::trace::packets;

use crate::members::pod;
use crate::traced::{APPLICATION, Member, WIRE, address, flow_to};

const PEER: &str = "10.1.0.2";

fn pod_with_peer() -> Member {
    let mut member = Member::new(pod());
    member
        .change(|_, elements| elements.peers.set(address(PEER), Some(Peer::Member(Bidirectional))));
    member
}

fn syn_from(source: &str, port: u16, window: u16) -> Vec<u8> {
    let source = SocketAddr::new(address(source), 40_000);
    let destination = SocketAddr::new(address("10.1.0.9"), port);
    packets::tcp(SocketPair { source, destination }, &[SYN], window)
}

#[test]
fn no_packet_leaves_for_a_service_that_the_pod_should_translate() {
    let mut member = pod_with_peer();
    member.change(|_, elements| {
        for (service, port) in [("10.96.0.7", 80), ("10.96.0.8", 0)] {
            let address = Some(address(service));
            let protocol = ServiceProtocol::Tcp;
            let frontend = ServiceFrontend { family: Family::V4, address, protocol, port };
            elements.frontends.set(frontend, Some(DnatEntry::default()));
        }
        elements.passed = Arc::new([address("10.96.0.10")].into());
    });
    for (service, fate) in [
        ("10.96.0.7", Dropped(UntranslatedService)),
        ("10.96.0.8", Dropped(BlockedService)),
        ("10.96.0.11", Dropped(UnknownService)),
        ("10.96.0.10", Plaintext),
    ] {
        let syn = packets::tcp(flow_to(address(service), 80), &[SYN], 1000);
        assert_eq!(member.trace(&syn, APPLICATION), fate, "{service}");
    }
}

#[test]
fn an_encrypted_flow_needs_an_announcement_and_a_policy_that_allows_it() {
    let mut member = pod_with_peer();
    for (port, fate) in [(80, Delivered), (81, Dropped(NetworkPolicyIngress))] {
        let syn = syn_from(PEER, port, 1000);
        assert_eq!(member.trace(&syn, Decrypted), Dropped(NotAnnounced));
        assert_eq!(member.trace(&syn_from(PEER, port, MAGIC), WIRE), Dropped(Announcement));
        assert_eq!(member.trace(&syn, Decrypted), fate);
        assert_eq!(member.trace(&syn, Decrypted), Dropped(NotAnnounced), "it is used up");
    }
    let ping = packets::echo_request(address(PEER), address("10.1.0.9"));
    assert_eq!(member.trace(&ping, Decrypted), Dropped(ProtocolNotAllowed));
    assert_eq!(member.send(address(PEER)), Dropped(NetworkPolicyEgress));
}

#[test]
fn a_pod_that_denies_outsiders_accepts_only_responses_and_exceptions() {
    let mut member = pod_with_peer();
    member.change(|rules, _| rules.pod.denies_outsiders = true);
    let outsider = address("192.0.2.1");
    assert_eq!(member.receive(outsider, WIRE), Rejected(Outsider));
    assert_eq!(member.send(outsider), Plaintext);
    assert_eq!(member.receive(outsider, WIRE), Delivered);
    assert_eq!(member.trace(&syn_from("10.1.0.1", 8080, 1000), WIRE), Delivered, "the kubelet");
    assert_eq!(member.trace(&syn_from("10.1.0.1", 8081, 1000), WIRE), Rejected(Outsider));
}
