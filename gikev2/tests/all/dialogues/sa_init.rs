//! Tests of IKE_SA_INIT. This module covers versions and ports; the submodules cover requests and
//! responses.

mod malformed;
mod responses;
mod unverified_address;

use std::net::SocketAddr;

use gikev2::initiator::{Initiator, NatTraversal};
use gikev2::wire::{Message, Notify, NotifyType, Payload};
use test_support::SeededEntropy;

use crate::support::{
    CapturedPacket, Pair, member_address, member_config, server_address, server_config,
};

fn exchange(packet: &CapturedPacket) -> u8 {
    packet.payload[18]
}

/// Returns all IKE_SA_INIT packets.
fn sa_init_packets(pair: &Pair) -> Vec<&CapturedPacket> {
    let wire = pair.wire.iter();
    wire.filter(|packet| exchange(packet) == 34).collect()
}

/// Returns the key server's first response to `source`.
fn response_to(pair: &Pair, source: SocketAddr) -> &CapturedPacket {
    let mut wire = pair.wire.iter();
    wire.find(|packet| packet.remote == source).expect("a response")
}

fn find_unencrypted_notify(packet: &CapturedPacket, notify_type: NotifyType) -> Option<Notify> {
    let message = Message::parse(&packet.payload).ok()?;
    message.unencrypted.into_iter().find_map(|payload| match payload {
        Payload::Notify(notify) if notify.notify_type == notify_type => Some(notify),
        _ => None,
    })
}

/// Returns the first IKE_SA_INIT request of a member whose entropy is seeded with `seed`.
fn sa_init_request(seed: u64) -> Vec<u8> {
    let mut entropy = SeededEntropy::new(seed);
    let now = std::time::Instant::now();
    let mut member =
        Initiator::new(member_config(), member_address(), server_address(), now, &mut entropy);
    member.poll_transmit().expect("a request").payload
}

#[test]
fn switches_to_port_4500_after_sa_init_behind_nat() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.link.nat =
        Some(|inside| SocketAddr::from(([198, 51, 100, 77], 40_000 + inside.port() % 1000)));
    pair.expect_registration();
    let request = &pair.open_registrations[0].1;
    assert!(request.behind_nat);
    assert_eq!(request.remote, SocketAddr::from(([198, 51, 100, 77], 40_500)));
    for packet in pair.wire.iter().filter(|packet| packet.to_server).skip(1) {
        assert_eq!((packet.local.port(), packet.remote.port()), (4500, 4500));
        assert_eq!(packet.payload[..4], [0; 4], "the non-ESP marker");
    }
}

#[test]
fn response_to_source_port_4500_mirrors_request_marker() {
    let source = SocketAddr::from(([198, 51, 100, 77], 4500));
    for marker in [&[][..], &[0; 4]] {
        let mut pair = Pair::new(member_config(), server_config());
        let request = sa_init_request(9);
        pair.inject_to_server(source, &[marker, &request].concat());
        let response = pair.server.poll_transmit().expect("a response");
        assert_eq!(response.remote, source);
        assert!(response.payload.starts_with(&[marker, &request[..8]].concat()));
    }
}

#[test]
fn keeps_port_without_nat() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.expect_registration();
    assert!(
        pair.wire.iter().all(|packet| packet.local.port() == 848 && packet.remote.port() == 848)
    );
}

#[test]
fn nat_traversal_mode_overrides_detection() {
    let translated: fn(SocketAddr) -> SocketAddr =
        |inside| SocketAddr::from(([198, 51, 100, 77], 40_000 + inside.port() % 1000));
    for (mode, nat, port) in
        [(NatTraversal::Required, None, 4500), (NatTraversal::Disabled, Some(translated), 848)]
    {
        let mut config = member_config();
        config.nat_traversal = mode;
        let mut pair = Pair::new(config, server_config());
        pair.link.nat = nat;
        pair.expect_registration();
        let requests = pair.wire.iter().filter(|packet| packet.to_server);
        let later: Vec<(u16, u16)> =
            requests.skip(1).map(|packet| (packet.local.port(), packet.remote.port())).collect();
        assert!(!later.is_empty());
        assert!(later.iter().all(|ports| *ports == (port, port)), "{mode:?}: {later:?}");
    }
}

#[test]
fn key_server_on_port_4500_gets_marker_from_first_message() {
    for (mode, local_port) in
        [(NatTraversal::Auto, 4500), (NatTraversal::Required, 4500), (NatTraversal::Disabled, 848)]
    {
        let mut pair = Pair::new(member_config(), server_config());
        pair.link.nat =
            Some(|inside| SocketAddr::from(([198, 51, 100, 77], 40_000 + inside.port() % 1000)));
        let mut config = member_config();
        config.nat_traversal = mode;
        let address = member_address();
        let now = pair.now;
        let server = SocketAddr::new(server_address().ip(), 4500);
        pair.member = Initiator::new(config, address, server, now, &mut pair.entropy);
        pair.expect_registration();
        for packet in pair.wire.iter().filter(|packet| packet.to_server) {
            assert_eq!((packet.local.port(), packet.remote.port()), (local_port, 4500), "{mode:?}");
            assert_eq!(packet.payload[..4], [0; 4], "the non-ESP marker");
        }
    }
}

#[test]
fn higher_major_version_gets_invalid_major_version() {
    let mut pair = Pair::new(member_config(), server_config());
    let mut request = sa_init_request(7);
    request[17] = 0x30;
    let source = SocketAddr::from(([203, 0, 113, 5], 848));
    pair.inject_to_server(source, &request);
    pair.drain_outputs();
    let response = response_to(&pair, source);
    assert!(find_unencrypted_notify(response, NotifyType::INVALID_MAJOR_VERSION).is_some());
    assert_eq!(response.payload[17], 0x20);
    request[17] = 0x10;
    let before = pair.wire.len();
    pair.inject_to_server(source, &request);
    pair.drain_outputs();
    assert_eq!(pair.wire.len(), before, "version 1 must get no response");
}
