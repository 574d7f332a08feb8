//! Tests of the key server's admission limits, and of how rejected members eventually register.

use std::net::SocketAddr;
use std::time::Duration;

use gikev2::exchange::proposal::{IkeProposal, KeyExchangeChoice};
use gikev2::initiator::{Event, Initiator};
use gikev2::responder::{Admission, RejectReason};
use gikev2::wire::{Message, Payload};
use test_support::SeededEntropy;

use crate::support::{
    Pair, UNIX_TIME, member_address, member_config, registration_parameters, server_address,
    server_config,
};

/// Creates a half-open IKE SA from 203.0.113.`source` and never completes it.
fn occupy(pair: &mut Pair, source: u8) {
    begin(pair, SocketAddr::from(([203, 0, 113, source], 848)));
}

/// Runs only IKE_SA_INIT from `source`, retrying with a cookie if the key server requires one.
fn begin(pair: &mut Pair, source: SocketAddr) {
    let mut entropy = SeededEntropy::new(100);
    let (address, server, now) = (member_address(), server_address(), pair.now);
    let mut other = Initiator::new(member_config(), address, server, now, &mut entropy);
    while let Some(sent) = other.poll_transmit() {
        if sent.payload[8..16] != [0; 8] {
            return; // A non-zero responder SPI means that the key server accepted IKE_SA_INIT.
        }
        pair.inject_to_server(source, &sent.payload);
        while let Some(answer) = pair.server.poll_transmit() {
            let answer = answer.payload;
            other.handle_datagram(now, UNIX_TIME, address, server, &answer, &mut entropy);
        }
    }
}

/// Counts the key server's rejections with `reason`.
fn refused(pair: &Pair, reason: &RejectReason) -> usize {
    let rejections = pair.rejections();
    rejections.iter().filter(|it| **it == reason).count()
}

/// Counts the member's IKE_SA_INIT requests and the responses to them.
fn openings(pair: &Pair) -> (usize, usize) {
    let count = |to_server| {
        let wire = pair.wire.iter();
        let openings = wire.filter(|it| it.payload[18] == 34 && it.to_server == to_server);
        openings
            .filter(|it| it.local == member_address() || it.remote == member_address())
            .count()
    };
    (count(true), count(false))
}

#[test]
fn beyond_the_limit_newcomers_hear_nothing_and_come_through_by_their_repetitions() {
    let mut server = server_config();
    server.limits.registrations = 2;
    server.limits.half_open_lifetime = Duration::from_secs(5);
    let mut pair = Pair::new(member_config(), server);
    occupy(&mut pair, 1);
    occupy(&mut pair, 2);
    pair.run_for(Duration::from_secs(3));
    let (requests, answers) = openings(&pair);
    assert!(requests > 2, "{requests}");
    assert_eq!(answers, 1, "the only response should be a cookie");
    let with_cookie = requests - 1;
    assert_eq!(
        refused(&pair, &RejectReason::RegistrationLimit),
        with_cookie
    );
    assert_eq!(pair.server.ike_sa_counts(), (2, 2));
    pair.registered();
    assert_eq!(openings(&pair).1, 2);
}

#[test]
fn whoever_forges_addresses_gets_half_of_the_registrations_at_most() {
    let mut server = server_config();
    server.limits.registrations = 8;
    let mut pair = Pair::new(member_config(), server);
    pair.collect();
    let opening = pair.wire[0].payload.clone();
    for source in 1..=50 {
        let source = SocketAddr::from(([203, 0, 113, source], 848));
        pair.inject_to_server(source, &opening);
    }
    assert_eq!(pair.server.ike_sa_counts(), (4, 4));
    pair.registered();
}

#[test]
fn no_source_keeps_more_than_half_of_the_registrations_from_others() {
    let mut server = server_config();
    server.limits.registrations = 4;
    let mut pair = Pair::new(member_config(), server);
    for port in 1..=6 {
        begin(&mut pair, SocketAddr::from(([203, 0, 113, 1], port)));
    }
    pair.collect();
    assert_eq!(pair.server.ike_sa_counts(), (4, 4));
    assert_eq!(refused(&pair, &RejectReason::RegistrationLimit), 2);
    pair.registered();
    // Two more sources get slots that the busy source held. After that, no further SA is evicted.
    for source in 2..=4 {
        occupy(&mut pair, source);
    }
    pair.collect();
    assert_eq!(pair.server.ike_sa_counts(), (5, 4));
    assert_eq!(refused(&pair, &RejectReason::RegistrationLimit), 3);
}

#[test]
fn a_few_sources_that_take_all_places_make_room_for_another() {
    let mut server = server_config();
    server.limits.half_open = 8;
    let mut pair = Pair::new(member_config(), server);
    for port in 1..=4 {
        begin(&mut pair, SocketAddr::from(([203, 0, 113, 1], port)));
        begin(&mut pair, SocketAddr::from(([203, 0, 113, 2], port)));
    }
    assert_eq!(pair.server.ike_sa_counts(), (8, 8));
    pair.registered();
    assert_eq!(refused(&pair, &RejectReason::HalfOpenLimit), 0);
    assert_eq!(pair.server.ike_sa_counts(), (8, 7));
}

#[test]
fn two_sources_that_begin_all_registrations_and_do_not_go_on_make_room_soon() {
    let mut server = server_config();
    server.limits.registrations = 4;
    let mut pair = Pair::new(member_config(), server);
    for port in 1..=2 {
        begin(&mut pair, SocketAddr::from(([203, 0, 113, 1], port)));
        begin(&mut pair, SocketAddr::from(([203, 0, 113, 2], port)));
    }
    assert_eq!(pair.server.ike_sa_counts(), (4, 4));
    let began = pair.now;
    pair.registered();
    assert!(refused(&pair, &RejectReason::RegistrationLimit) > 0);
    let taken = pair.now - began;
    assert!(taken < Duration::from_secs(6), "{taken:?}");
}

#[test]
fn a_crowd_behind_one_address_does_not_push_out_who_goes_on() {
    let mut server = server_config();
    server.limits.half_open_per_source = 2;
    let mut pair = Pair::new(member_config(), server);
    let neighbour = |port| SocketAddr::new(member_address().ip(), port);
    pair.run_for(Duration::from_millis(7));
    assert_eq!(
        pair.server.ike_sa_counts(),
        (1, 1),
        "IKE_SA_INIT should have been processed"
    );
    for port in 1..=3 {
        begin(&mut pair, neighbour(port));
    }
    pair.collect();
    assert_eq!(refused(&pair, &RejectReason::HalfOpenLimit), 2);
    pair.registered();
    // A stalled handshake can be evicted after the grace period.
    pair.run_for(Duration::from_secs(2));
    for port in 4..=5 {
        begin(&mut pair, neighbour(port));
    }
    pair.collect();
    assert_eq!(pair.server.ike_sa_counts(), (3, 2));
    assert_eq!(refused(&pair, &RejectReason::HalfOpenLimit), 2);
}

#[test]
fn a_registration_is_under_way_until_its_owner_has_answered() {
    let mut server = server_config();
    server.limits.registrations = 1;
    let mut pair = Pair::new(member_config(), server);
    pair.decide = Box::new(|_| crate::support::Decision::Wait);
    pair.run_for(Duration::from_secs(1));
    assert_eq!(pair.open_registrations.len(), 1);
    assert_eq!(
        pair.server.ike_sa_counts(),
        (1, 0),
        "the SA should be authenticated and awaiting a decision"
    );
    occupy(&mut pair, 1);
    pair.collect();
    assert_eq!(refused(&pair, &RejectReason::RegistrationLimit), 1);
    let (handle, _) = pair.open_registrations.remove(0);
    let grant = crate::support::grants::plain();
    pair.server
        .accept(pair.now, handle, grant, &mut pair.entropy)
        .expect("an open request");
    pair.registered();
    occupy(&mut pair, 1);
    assert_eq!(pair.server.ike_sa_counts(), (2, 1));
}

#[test]
fn a_member_that_is_in_registers_again_over_its_ike_sa_while_newcomers_are_turned_away() {
    let mut server = server_config();
    server.limits.registrations = 1;
    let mut pair = Pair::new(member_config(), server);
    pair.registered();
    occupy(&mut pair, 1);
    occupy(&mut pair, 2);
    let parameters = registration_parameters();
    assert!(
        pair.member
            .register(pair.now, parameters, &mut pair.entropy)
    );
    pair.registered();
    assert_eq!(refused(&pair, &RejectReason::RegistrationLimit), 1);
}

#[test]
fn a_member_that_begins_anew_again_and_again_keeps_its_last_ike_sas_only() {
    let mut server = server_config();
    server.limits.ike_sas_per_peer = 2;
    let mut pair = Pair::new(member_config(), server);
    pair.registered();
    for _ in 0..3 {
        let (address, server, now) = (member_address(), server_address(), pair.now);
        pair.member = Initiator::new(member_config(), address, server, now, &mut pair.entropy);
        pair.registered();
        assert_eq!(pair.server.ike_sa_counts(), (2, 0));
    }
    // The newest IKE SA must still be usable.
    let parameters = registration_parameters();
    assert!(
        pair.member
            .register(pair.now, parameters, &mut pair.entropy)
    );
    pair.registered();
}

#[test]
fn from_its_share_of_places_on_a_key_server_turns_newcomers_away() {
    let mut server = server_config();
    server.limits.half_open = 4;
    server.limits.threshold_percent = 75;
    server.limits.half_open_lifetime = Duration::from_secs(5);
    let mut pair = Pair::new(member_config(), server);
    for source in 1..=4 {
        occupy(&mut pair, source);
    }
    assert_eq!(pair.server.ike_sa_counts(), (3, 3));
    pair.run_for(Duration::from_secs(4));
    assert!(refused(&pair, &RejectReason::HalfOpenLimit) > 2);
    assert!(pair.member_events.is_empty());
    pair.registered();
}

#[test]
fn a_weaker_proposal_that_somebody_on_the_path_chose_does_not_pass() {
    let weak = IkeProposal::with(KeyExchangeChoice::X25519);
    let mut pair = Pair::new(member_config(), server_config());
    pair.collect();
    // Strip the request down to the non-hybrid X25519 proposal, which both peers support.
    let request = pair.wire[0].payload.clone();
    let message = Message::parse(&request).expect("a message");
    let mut payloads = message.clear.clone();
    for payload in &mut payloads {
        if let Payload::SecurityAssociation(offer) = payload {
            offer.proposals.retain(|proposal| proposal.number == 2);
            assert_eq!(offer.proposals.len(), 1);
        }
    }
    let narrowed =
        gikev2::wire::message::write_clear(&message.header, &payloads).expect("a message");
    pair.inject_to_server(member_address(), &narrowed);
    assert!(matches!(pair.outcome(), Event::Failed(_)));
    assert!(pair.open_registrations.is_empty());
    assert_eq!(IkeProposal::DEFAULT[1], weak);
    assert!(
        pair.rejections()
            .iter()
            .any(|reason| matches!(reason, RejectReason::Authentication(_)))
    );
}

#[test]
fn what_groups_say_holds_from_the_next_registration_on() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.registered();
    let admission = Admission {
        proposals: vec![IkeProposal::with(KeyExchangeChoice::P384)],
        registrations: usize::MAX,
        threshold_percent: 75,
    };
    pair.server.set_admission(admission);
    let parameters = registration_parameters();
    assert!(
        pair.member
            .register(pair.now, parameters, &mut pair.entropy)
    );
    let again = pair.registered();
    assert_eq!(
        again.proposal,
        IkeProposal::DEFAULT[0],
        "the existing IKE SA must keep its proposal"
    );
    let requests = &pair.open_registrations;
    assert!(requests.iter().all(|(_, it)| it.proposal == again.proposal));
    pair.member = Initiator::new(
        member_config(),
        member_address(),
        server_address(),
        pair.now,
        &mut pair.entropy,
    );
    let next = pair.registered();
    assert_eq!(next.proposal.to_string(), "AES256GCM-SHA384-ECP384");
}

/// Returns the member's GSA_AUTH request and makes the link drop it.
fn lost_proof(pair: &mut Pair) -> Vec<u8> {
    for _ in 0..200 {
        pair.run_for(Duration::from_millis(1));
        for sighting in &pair.wire {
            // Behind a NAT, the message starts with the non-ESP marker.
            let sent: &[u8] = &sighting.payload;
            let message = sent.strip_prefix(&[0_u8; 4]).unwrap_or(sent);
            match (sighting.to_server, message[18]) {
                (true, 39) => return message.to_vec(),
                // Start dropping after the IKE_INTERMEDIATE response, which is the last message
                // before GSA_AUTH.
                (false, 43) => pair.link.loss_percent = 100,
                _ => {}
            }
        }
    }
    panic!("no GSA_AUTH request within 200 ms");
}

#[test]
fn who_may_join_is_judged_by_the_address_that_the_keys_go_to() {
    let mut pair = Pair::new(member_config(), server_config());
    let proof = lost_proof(&mut pair);
    let elsewhere = SocketAddr::from(([203, 0, 113, 1], 848));
    pair.inject_to_server(elsewhere, &proof);
    pair.collect();
    assert_eq!(pair.open_registrations[0].1.remote, member_address());
    let answer = pair.wire.last().expect("a response");
    assert_eq!((answer.to_server, answer.remote), (false, member_address()));
}

#[test]
fn behind_a_nat_the_keys_are_not_repeated_to_another_address_than_the_one_that_was_judged() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.link.nat =
        Some(|inside| SocketAddr::from(([198, 51, 100, 77], 40_000 + inside.port() % 1000)));
    let proof = lost_proof(&mut pair);
    let elsewhere = SocketAddr::from(([203, 0, 113, 1], 848));
    pair.inject_to_server(elsewhere, &proof);
    pair.collect();
    assert_eq!(pair.open_registrations[0].1.remote, elsewhere);
    let sent = pair.wire.len();
    pair.inject_to_server(SocketAddr::from(([198, 51, 100, 77], 40_500)), &proof);
    pair.collect();
    assert_eq!(pair.wire.len(), sent);
}
