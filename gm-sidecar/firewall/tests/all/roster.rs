//! What becomes of packets under `between: Members`, as the manual describes it.
//!
//! The roster's table encrypts a packet, and the firewall drops it otherwise. So each test also
//! runs without the roster's table.

use std::net::IpAddr;
use std::sync::Arc;

use crds::feed::MigrationStep::{self, Bidirectional, InboundOnly, InboundOptional};
use gm_feed::{HELLO_PORT, LEARNED_MEMBER_TIMEOUT, Peer};
use gm_firewall::Reason::{ClearInbound, ClearOutbound, ConnectionReset, Hello, UndeclaredSource};
use gm_firewall::layout::TableId::{Firewall, InterfaceFrames, Roster};
use gm_firewall::nft::fields::{ACK, SYN};
use gm_firewall::trace::Fate::{Delivered, Dropped, Encrypted, Plaintext, Rejected};
use gm_firewall::trace::Origin::{Decrypted, Interface};
use gm_firewall::trace::{LAN, packets};

use crate::members::{gateway, host, network, pod};
use crate::traced::{APPLICATION, Member, WIRE, address, flow_to};

const STEPS: [MigrationStep; 3] = [InboundOnly, InboundOptional, Bidirectional];

/// Runs `test` for each kind of member at `step`, with a peer's address of each family.
fn for_each_member(step: MigrationStep, test: impl Fn(Member, IpAddr)) {
    let mut on_node = pod();
    on_node.pod.network_policies = None;
    on_node.pod.announcements = None;
    let mut sidecar = on_node.clone();
    sidecar.firewall.redirect = None;
    for mut rules in [on_node, sidecar, host("host"), gateway()] {
        rules.pod.step = step;
        rules.pod.hosts.networks.clear();
        if rules.pod.hosts.is_host() {
            rules.pod.hosts.own.addresses.push(network("fd01::9/128"));
        }
        let member = Member::new(rules);
        for peer in ["10.244.1.2", "fd44::2"] {
            println!("{} at {step:?}, with {peer}", member.rules().firewall.member);
            test(member.clone(), address(peer));
        }
    }
}

fn list(member: &mut Member, address: IpAddr, peer: Option<Peer>) {
    member.change(|_, elements| elements.peers.set(address, peer));
}

/// Returns `member` with `peer` on its roster, and with `peer` in a network behind a gateway.
fn with_peer_at(member: &Member, peer: IpAddr, step: MigrationStep) -> [Member; 2] {
    let [mut listed, mut behind_gateway] = [member.clone(), member.clone()];
    list(&mut listed, peer, Some(Peer::Member(step)));
    behind_gateway.change(|rules, _| rules.pod.hosts.networks = [(peer.into(), step)].into());
    [listed, behind_gateway]
}

fn assert_protected(member: &Member, peer: IpAddr) {
    assert_eq!(member.clone().send(peer), Encrypted);
    assert_eq!(member.without(Firewall).send(peer), Encrypted);
    assert_eq!(member.without(Roster).send(peer), Dropped(ClearOutbound));
}

#[test]
fn two_members_encrypt_once_both_are_past_the_first_step() {
    for own in STEPS {
        for_each_member(own, |member, peer| {
            assert_eq!(member.clone().send(peer), Plaintext, "to an outsider");
            for other in STEPS {
                for mut member in with_peer_at(&member, peer, other) {
                    if own.min(other) > InboundOnly {
                        assert_protected(&member, peer);
                    } else {
                        assert_eq!(member.send(peer), Plaintext);
                    }
                }
            }
        });
    }
}

#[test]
fn a_member_drops_the_plaintext_of_another_once_both_are_bidirectional() {
    for own in STEPS {
        for_each_member(own, |member, peer| {
            assert_eq!(member.clone().receive(peer, WIRE), Delivered, "from an outsider");
            for other in STEPS {
                let is_strict = own.min(other) == Bidirectional;
                let expected = if is_strict { Dropped(ClearInbound) } else { Delivered };
                for mut member in with_peer_at(&member, peer, other) {
                    assert_eq!(member.without(Roster).receive(peer, WIRE), expected);
                    assert_eq!(member.clone().receive(peer, WIRE), expected);
                    assert_eq!(member.receive(peer, Decrypted), Delivered);
                }
            }
        });
    }
}

#[test]
fn probes_between_members_are_encrypted_and_arrive_at_every_step() {
    for step in [InboundOnly, InboundOptional, Bidirectional] {
        for_each_member(step, |mut member, peer| {
            let mut probe = flow_to(peer, HELLO_PORT);
            probe.source.set_port(HELLO_PORT);
            let incoming = packets::udp(probe.reversed(), b"probe");
            assert_eq!(member.clone().trace(&incoming, Decrypted), Dropped(Hello));
            list(&mut member, peer, Some(Peer::Member(step)));
            assert_eq!(member.clone().trace(&incoming, Decrypted), Delivered, "{step:?}");
            assert_eq!(member.trace(&packets::udp(probe, b"probe"), APPLICATION), Encrypted);
        });
    }
}

#[test]
fn a_former_member_gets_no_plaintext_until_a_new_owner_opens_a_flow() {
    for_each_member(Bidirectional, |mut member, peer| {
        list(&mut member, peer, Some(Peer::Former));
        assert_protected(&member, peer);
        assert_eq!(member.receive(peer, WIRE), Delivered);
        assert_eq!(member.send(peer), Plaintext, "a response");
        list(&mut member, peer, None);
        list(&mut member, peer, Some(Peer::Former));
        assert_protected(&member, peer);
    });
}

#[test]
fn an_encrypted_flow_stays_encrypted_until_a_step_releases_it() {
    for_each_member(Bidirectional, |mut member, peer| {
        list(&mut member, peer, Some(Peer::Member(Bidirectional)));
        let [mut client, mut server] = [member.clone(), member];
        assert_eq!(client.send(peer), Encrypted);
        assert_eq!(server.receive(peer, Decrypted), Delivered);
        for mut member in [client, server] {
            let mut released = member.clone();
            list(&mut released, peer, Some(Peer::Member(InboundOnly)));
            assert_eq!(released.send(peer), Plaintext);
            list(&mut member, peer, None);
            assert_protected(&member, peer);
            assert_eq!(member.receive(peer, WIRE), Dropped(ClearInbound));
            // Another member, which has yet to encrypt, gets the address.
            list(&mut member, peer, Some(Peer::Former));
            list(&mut member, peer, Some(Peer::Member(InboundOnly)));
            assert_protected(&member, peer);
            member.change(|rules, _| rules.pod.step = InboundOptional);
            assert_protected(&member, peer);
            member.change(|rules, _| rules.pod.step = InboundOnly);
            assert_eq!(member.send(peer), Plaintext);
        }
    });
}

#[test]
fn the_sender_of_a_hello_or_of_any_encrypted_packet_is_a_member_for_a_while() {
    for_each_member(Bidirectional, |member, peer| {
        let mut from_peer = flow_to(peer, 0).reversed();
        for (port, fate) in [(HELLO_PORT, Dropped(Hello)), (80, Delivered)] {
            let mut member = member.clone();
            from_peer.destination.set_port(port);
            assert_eq!(member.trace(&packets::udp(from_peer, b""), Decrypted), fate);
            assert_eq!(member.clone().send(peer), Encrypted);
            assert_eq!(member.clone().receive(peer, WIRE), Dropped(ClearInbound));
            member.now += LEARNED_MEMBER_TIMEOUT;
            assert_eq!(member.send(peer), Plaintext);
        }
    });
}

#[test]
fn a_listed_connection_is_reset() {
    for_each_member(Bidirectional, |mut member, peer| {
        let connection = flow_to(peer, 80);
        member.change(|_, elements| elements.resets = Arc::new([connection].into()));
        let data = packets::tcp(connection, &[ACK], 1000);
        assert_eq!(member.without(Roster).trace(&data, APPLICATION), Dropped(ConnectionReset));
        assert_eq!(member.trace(&data, APPLICATION), Rejected(ConnectionReset));
        assert_eq!(member.trace(&packets::tcp(connection, &[SYN], 1000), APPLICATION), Plaintext);
    });
}

#[test]
fn a_listed_connection_is_not_released_by_the_next_owner_of_its_address() {
    for (own, other) in [(Bidirectional, InboundOnly), (InboundOnly, Bidirectional)] {
        for_each_member(own, |mut member, peer| {
            let connection = flow_to(peer, 80);
            member.change(|_, elements| elements.resets = Arc::new([connection].into()));
            list(&mut member, peer, Some(Peer::Member(other)));
            let data = packets::tcp(connection, &[ACK], 1000);
            assert_eq!(member.without(Roster).trace(&data, APPLICATION), Dropped(ConnectionReset));
            assert_eq!(member.trace(&data, APPLICATION), Rejected(ConnectionReset));
            assert_eq!(member.send(peer), Plaintext);
        });
    }
}

#[test]
fn a_host_without_the_feed_opens_no_unencrypted_flow_to_a_pod() {
    let mut rules = host("host");
    rules.pod.hosts.is_stale = true;
    let mut member = Member::new(rules);
    let pod = address("10.244.1.2");
    assert_protected(&member, pod);
    assert_eq!(member.send(address("192.0.2.1")), Plaintext);
    list(&mut member, pod, Some(Peer::Member(InboundOnly)));
    assert_protected(&member, pod);
}

#[test]
fn a_gateway_encrypts_only_for_its_declared_networks() {
    let peer = address("10.244.1.2");
    let mut member = Member::new(gateway());
    list(&mut member, peer, Some(Peer::Member(Bidirectional)));
    let from = |source: &str| packets::echo_request(address(source), peer);
    assert_eq!(
        member.without(Roster).trace(&from("10.7.0.5"), Interface(LAN)),
        Dropped(ClearOutbound)
    );
    assert_eq!(member.trace(&from("10.7.0.5"), Interface(LAN)), Encrypted);
    assert_eq!(member.trace(&from("192.168.0.5"), Interface(LAN)), Plaintext);
    let to_lan = packets::echo_request(peer, address("10.7.0.6"));
    assert_eq!(member.trace(&to_lan, WIRE), Dropped(ClearInbound));
    assert_eq!(member.trace(&to_lan, Decrypted), Plaintext);
    member.change(|rules, _| rules.firewall.uplinks.lan_addresses.push(address("192.168.0.1")));
    assert_eq!(member.trace(&from("192.168.0.1"), APPLICATION), Dropped(UndeclaredSource));
}

#[test]
fn protected_multicast_is_diverted_at_the_interface_or_dropped() {
    let mut rules = pod();
    rules.pod.network_policies = None;
    let mut member = Member::new(rules);
    let group = address("239.1.1.1");
    assert_eq!(member.without(InterfaceFrames).send(group), Dropped(ClearOutbound));
    assert_eq!(member.send(group), Encrypted);
    assert_eq!(member.send(address("239.2.2.2")), Plaintext);
}
