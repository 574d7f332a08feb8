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
    Pair, Sighting, member_address, member_config, server_address, server_config,
};

fn exchange(sighting: &Sighting) -> u8 {
    sighting.payload[18]
}

/// Returns all IKE_SA_INIT packets.
fn openings(pair: &Pair) -> Vec<&Sighting> {
    let wire = pair.wire.iter();
    wire.filter(|sighting| exchange(sighting) == 34).collect()
}

/// Returns the key server's first response to `source`.
fn answer_to(pair: &Pair, source: SocketAddr) -> &Sighting {
    let mut wire = pair.wire.iter();
    wire.find(|sighting| sighting.remote == source)
        .expect("a response")
}

fn clear_notify(sighting: &Sighting, notify_type: NotifyType) -> Option<Notify> {
    let message = Message::parse(&sighting.payload).ok()?;
    message.clear.into_iter().find_map(|payload| match payload {
        Payload::Notify(notify) if notify.notify_type == notify_type => Some(notify),
        _ => None,
    })
}

/// Returns the first IKE_SA_INIT request of a member whose entropy is seeded with `seed`.
fn opening_request(seed: u64) -> Vec<u8> {
    let mut entropy = SeededEntropy::new(seed);
    let now = std::time::Instant::now();
    let mut member = Initiator::new(
        member_config(),
        member_address(),
        server_address(),
        now,
        &mut entropy,
    );
    member.poll_transmit().expect("a request").payload
}

#[test]
fn behind_a_nat_everything_after_the_first_exchange_moves_to_port_4500() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.link.nat =
        Some(|inside| SocketAddr::from(([198, 51, 100, 77], 40_000 + inside.port() % 1000)));
    pair.registered();
    let request = &pair.open_registrations[0].1;
    assert!(request.behind_nat);
    assert_eq!(
        request.remote,
        SocketAddr::from(([198, 51, 100, 77], 40_500))
    );
    for sighting in pair
        .wire
        .iter()
        .filter(|sighting| sighting.to_server)
        .skip(1)
    {
        assert_eq!(
            (sighting.local.port(), sighting.remote.port()),
            (4500, 4500)
        );
        assert_eq!(sighting.payload[..4], [0; 4], "the non-ESP marker");
    }
}

#[test]
fn a_peer_whose_source_port_happens_to_be_4500_is_answered_as_it_asked() {
    let source = SocketAddr::from(([198, 51, 100, 77], 4500));
    for marker in [&[][..], &[0; 4]] {
        let mut pair = Pair::new(member_config(), server_config());
        let request = opening_request(9);
        pair.inject_to_server(source, &[marker, &request].concat());
        let answer = pair.server.poll_transmit().expect("a response");
        assert_eq!(answer.remote, source);
        assert!(
            answer
                .payload
                .starts_with(&[marker, &request[..8]].concat())
        );
    }
}

#[test]
fn without_a_nat_the_port_stays() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.registered();
    assert!(
        pair.wire
            .iter()
            .all(|sighting| sighting.local.port() == 848 && sighting.remote.port() == 848)
    );
}

#[test]
fn a_member_moves_to_port_4500_without_a_nat_or_stays_behind_one_when_it_is_told_to() {
    let translated: fn(SocketAddr) -> SocketAddr =
        |inside| SocketAddr::from(([198, 51, 100, 77], 40_000 + inside.port() % 1000));
    for (told, nat, port) in [
        (NatTraversal::Required, None, 4500),
        (NatTraversal::Disabled, Some(translated), 848),
    ] {
        let mut config = member_config();
        config.nat_traversal = told;
        let mut pair = Pair::new(config, server_config());
        pair.link.nat = nat;
        pair.registered();
        let requests = pair.wire.iter().filter(|sighting| sighting.to_server);
        let later: Vec<(u16, u16)> = requests
            .skip(1)
            .map(|sighting| (sighting.local.port(), sighting.remote.port()))
            .collect();
        assert!(!later.is_empty());
        assert!(
            later.iter().all(|ports| *ports == (port, port)),
            "{told:?}: {later:?}"
        );
    }
}

#[test]
fn a_key_server_named_at_port_4500_is_asked_there_with_the_marker_from_the_first_message_on() {
    for (told, own_port) in [
        (NatTraversal::Auto, 4500),
        (NatTraversal::Required, 4500),
        (NatTraversal::Disabled, 848),
    ] {
        let mut pair = Pair::new(member_config(), server_config());
        pair.link.nat =
            Some(|inside| SocketAddr::from(([198, 51, 100, 77], 40_000 + inside.port() % 1000)));
        let mut config = member_config();
        config.nat_traversal = told;
        let (address, now) = (member_address(), pair.now);
        let server = SocketAddr::new(server_address().ip(), 4500);
        pair.member = Initiator::new(config, address, server, now, &mut pair.entropy);
        pair.registered();
        for sighting in pair.wire.iter().filter(|sighting| sighting.to_server) {
            assert_eq!(
                (sighting.local.port(), sighting.remote.port()),
                (own_port, 4500),
                "{told:?}"
            );
            assert_eq!(sighting.payload[..4], [0; 4], "the non-ESP marker");
        }
    }
}

#[test]
fn a_higher_major_version_is_told_ours() {
    let mut pair = Pair::new(member_config(), server_config());
    let mut request = opening_request(7);
    request[17] = 0x30;
    let source = SocketAddr::from(([203, 0, 113, 5], 848));
    pair.inject_to_server(source, &request);
    pair.collect();
    let answer = answer_to(&pair, source);
    assert!(clear_notify(answer, NotifyType::INVALID_MAJOR_VERSION).is_some());
    assert_eq!(answer.payload[17], 0x20);
    request[17] = 0x10;
    let before = pair.wire.len();
    pair.inject_to_server(source, &request);
    pair.collect();
    assert_eq!(pair.wire.len(), before, "version 1 must get no response");
}
