//! Tests of the key server's admission limits, and of how rejected members eventually register.

use std::net::SocketAddr;
use std::time::Duration;

use gikev2::exchange::proposal::{IkeProposal, KeyExchangeChoice};
use gikev2::initiator::{Event, Initiator};
use gikev2::responder::{AdmissionSettings, RejectReason};
use gikev2::wire::{Message, Payload};
use test_support::SeededEntropy;

use crate::support::{
    Pair, UNIX_TIME, member_address, member_config, registration_parameters, server_address,
    server_config,
};

/// Creates a half-open IKE SA from 203.0.113.`source` and never completes it.
fn add_half_open_sa(pair: &mut Pair, source: u8) {
    run_sa_init(pair, SocketAddr::from(([203, 0, 113, source], 848)));
}

/// Runs only IKE_SA_INIT from `source`, retrying with a cookie if the key server requires one.
fn run_sa_init(pair: &mut Pair, source: SocketAddr) {
    let mut entropy = SeededEntropy::new(100);
    let address = member_address();
    let server = server_address();
    let now = pair.now;
    let mut other = Initiator::new(member_config(), address, server, now, &mut entropy);
    while let Some(sent) = other.poll_transmit() {
        if sent.payload[8..16] != [0; 8] {
            return; // A non-zero responder SPI means that the key server accepted IKE_SA_INIT.
        }
        pair.inject_to_server(source, &sent.payload);
        while let Some(response) = pair.server.poll_transmit() {
            let response = response.payload;
            other.handle_datagram(now, UNIX_TIME, address, server, &response, &mut entropy);
        }
    }
}

/// Counts the key server's rejections with `reason`.
fn count_rejections(pair: &Pair, reason: &RejectReason) -> usize {
    let rejections = pair.rejections();
    rejections.iter().filter(|it| **it == reason).count()
}

/// Counts the member's IKE_SA_INIT requests and the responses to them.
fn sa_init_counts(pair: &Pair) -> (usize, usize) {
    let count = |to_server| {
        let wire = pair.wire.iter();
        let sa_inits = wire.filter(|it| it.payload[18] == 34 && it.to_server == to_server);
        sa_inits.filter(|it| it.local == member_address() || it.remote == member_address()).count()
    };
    (count(true), count(false))
}

#[test]
fn member_dropped_at_registration_limit_succeeds_by_retransmitting() {
    let mut server = server_config();
    server.limits.max_registrations = 2;
    server.limits.half_open_lifetime = Duration::from_secs(5);
    let mut pair = Pair::new(member_config(), server);
    add_half_open_sa(&mut pair, 1);
    add_half_open_sa(&mut pair, 2);
    pair.run_for(Duration::from_secs(3));
    let (requests, responses) = sa_init_counts(&pair);
    assert!(requests > 2, "{requests}");
    assert_eq!(responses, 1, "the only response should be a cookie");
    let with_cookie = requests - 1;
    assert_eq!(count_rejections(&pair, &RejectReason::RegistrationLimit), with_cookie);
    assert_eq!(pair.server.ike_sa_counts(), (2, 2));
    pair.expect_registration();
    assert_eq!(sa_init_counts(&pair).1, 2);
}

#[test]
fn spoofed_sources_get_at_most_half_of_registration_slots() {
    let mut server = server_config();
    server.limits.max_registrations = 8;
    let mut pair = Pair::new(member_config(), server);
    pair.drain_outputs();
    let sa_init = pair.wire[0].payload.clone();
    for source in 1..=50 {
        let source = SocketAddr::from(([203, 0, 113, source], 848));
        pair.inject_to_server(source, &sa_init);
    }
    assert_eq!(pair.server.ike_sa_counts(), (4, 4));
    pair.expect_registration();
}

#[test]
fn one_source_cannot_withhold_more_than_half_of_registration_slots() {
    let mut server = server_config();
    server.limits.max_registrations = 4;
    let mut pair = Pair::new(member_config(), server);
    for port in 1..=6 {
        run_sa_init(&mut pair, SocketAddr::from(([203, 0, 113, 1], port)));
    }
    pair.drain_outputs();
    assert_eq!(pair.server.ike_sa_counts(), (4, 4));
    assert_eq!(count_rejections(&pair, &RejectReason::RegistrationLimit), 2);
    pair.expect_registration();
    // Two more sources get slots that the busy source held. After that, no further SA is evicted.
    for source in 2..=4 {
        add_half_open_sa(&mut pair, source);
    }
    pair.drain_outputs();
    assert_eq!(pair.server.ike_sa_counts(), (5, 4));
    assert_eq!(count_rejections(&pair, &RejectReason::RegistrationLimit), 3);
}

#[test]
fn full_half_open_table_evicts_for_new_source() {
    let mut server = server_config();
    server.limits.max_half_open = 8;
    let mut pair = Pair::new(member_config(), server);
    for port in 1..=4 {
        run_sa_init(&mut pair, SocketAddr::from(([203, 0, 113, 1], port)));
        run_sa_init(&mut pair, SocketAddr::from(([203, 0, 113, 2], port)));
    }
    assert_eq!(pair.server.ike_sa_counts(), (8, 8));
    pair.expect_registration();
    assert_eq!(count_rejections(&pair, &RejectReason::HalfOpenLimit), 0);
    assert_eq!(pair.server.ike_sa_counts(), (8, 7));
}

#[test]
fn stalled_registrations_are_evicted_quickly() {
    let mut server = server_config();
    server.limits.max_registrations = 4;
    let mut pair = Pair::new(member_config(), server);
    for port in 1..=2 {
        run_sa_init(&mut pair, SocketAddr::from(([203, 0, 113, 1], port)));
        run_sa_init(&mut pair, SocketAddr::from(([203, 0, 113, 2], port)));
    }
    assert_eq!(pair.server.ike_sa_counts(), (4, 4));
    let started_at = pair.now;
    pair.expect_registration();
    assert!(count_rejections(&pair, &RejectReason::RegistrationLimit) > 0);
    let elapsed = pair.now - started_at;
    assert!(elapsed < Duration::from_secs(6), "{elapsed:?}");
}

#[test]
fn peers_sharing_an_address_do_not_evict_an_active_handshake() {
    let mut server = server_config();
    server.limits.max_half_open_per_source = 2;
    let mut pair = Pair::new(member_config(), server);
    let neighbour = |port| SocketAddr::new(member_address().ip(), port);
    pair.run_for(Duration::from_millis(7));
    assert_eq!(pair.server.ike_sa_counts(), (1, 1), "IKE_SA_INIT should have been processed");
    for port in 1..=3 {
        run_sa_init(&mut pair, neighbour(port));
    }
    pair.drain_outputs();
    assert_eq!(count_rejections(&pair, &RejectReason::HalfOpenLimit), 2);
    pair.expect_registration();
    // A stalled handshake can be evicted after the grace period.
    pair.run_for(Duration::from_secs(2));
    for port in 4..=5 {
        run_sa_init(&mut pair, neighbour(port));
    }
    pair.drain_outputs();
    assert_eq!(pair.server.ike_sa_counts(), (3, 2));
    assert_eq!(count_rejections(&pair, &RejectReason::HalfOpenLimit), 2);
}

#[test]
fn registration_counts_toward_limit_until_caller_responds() {
    let mut server = server_config();
    server.limits.max_registrations = 1;
    let mut pair = Pair::new(member_config(), server);
    pair.decide = Box::new(|_| crate::support::Decision::Wait);
    pair.run_for(Duration::from_secs(1));
    assert_eq!(pair.open_registrations.len(), 1);
    assert_eq!(
        pair.server.ike_sa_counts(),
        (1, 0),
        "the SA should be authenticated and awaiting a decision"
    );
    add_half_open_sa(&mut pair, 1);
    pair.drain_outputs();
    assert_eq!(count_rejections(&pair, &RejectReason::RegistrationLimit), 1);
    let (handle, _) = pair.open_registrations.remove(0);
    let grant = crate::support::grants::default_grant();
    pair.server.accept(pair.now, handle, grant, &mut pair.entropy).expect("an open request");
    pair.expect_registration();
    add_half_open_sa(&mut pair, 1);
    assert_eq!(pair.server.ike_sa_counts(), (2, 1));
}

#[test]
fn reregistration_on_existing_ike_sa_bypasses_limit() {
    let mut server = server_config();
    server.limits.max_registrations = 1;
    let mut pair = Pair::new(member_config(), server);
    pair.expect_registration();
    add_half_open_sa(&mut pair, 1);
    add_half_open_sa(&mut pair, 2);
    let parameters = registration_parameters();
    assert!(pair.member.register(pair.now, parameters, &mut pair.entropy));
    pair.expect_registration();
    assert_eq!(count_rejections(&pair, &RejectReason::RegistrationLimit), 1);
}

#[test]
fn reconnecting_member_keeps_only_newest_ike_sas() {
    let mut server = server_config();
    server.limits.max_ike_sas_per_peer = 2;
    let mut pair = Pair::new(member_config(), server);
    pair.expect_registration();
    for _ in 0..3 {
        let address = member_address();
        let server = server_address();
        let now = pair.now;
        pair.member = Initiator::new(member_config(), address, server, now, &mut pair.entropy);
        pair.expect_registration();
        assert_eq!(pair.server.ike_sa_counts(), (2, 0));
    }
    // The newest IKE SA must still be usable.
    let parameters = registration_parameters();
    assert!(pair.member.register(pair.now, parameters, &mut pair.entropy));
    pair.expect_registration();
}

#[test]
fn rejects_new_ike_sas_at_admission_threshold() {
    let mut server = server_config();
    server.limits.max_half_open = 4;
    server.limits.threshold_percent = 75;
    server.limits.half_open_lifetime = Duration::from_secs(5);
    let mut pair = Pair::new(member_config(), server);
    for source in 1..=4 {
        add_half_open_sa(&mut pair, source);
    }
    assert_eq!(pair.server.ike_sa_counts(), (3, 3));
    pair.run_for(Duration::from_secs(4));
    assert!(count_rejections(&pair, &RejectReason::HalfOpenLimit) > 2);
    assert!(pair.member_events.is_empty());
    pair.expect_registration();
}

#[test]
fn detects_on_path_proposal_downgrade() {
    let weak = IkeProposal::from_key_exchange(KeyExchangeChoice::X25519);
    let mut pair = Pair::new(member_config(), server_config());
    pair.drain_outputs();
    // Strip the request down to the non-hybrid X25519 proposal, which both peers support.
    let request = pair.wire[0].payload.clone();
    let message = Message::parse(&request).expect("a message");
    let mut payloads = message.unencrypted.clone();
    for payload in &mut payloads {
        if let Payload::SecurityAssociation(offer) = payload {
            offer.proposals.retain(|proposal| proposal.number == 2);
            assert_eq!(offer.proposals.len(), 1);
        }
    }
    let narrowed =
        gikev2::wire::message::write_unencrypted(&message.header, &payloads).expect("a message");
    pair.inject_to_server(member_address(), &narrowed);
    assert!(matches!(pair.run_until_event(), Event::Failed(_)));
    assert!(pair.open_registrations.is_empty());
    assert_eq!(IkeProposal::DEFAULT[1], weak);
    assert!(
        pair.rejections().iter().any(|reason| matches!(reason, RejectReason::Authentication(_)))
    );
}

#[test]
fn new_admission_settings_apply_only_to_new_ike_sas() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.expect_registration();
    let admission = AdmissionSettings {
        proposals: vec![IkeProposal::from_key_exchange(KeyExchangeChoice::P384)],
        max_registrations: usize::MAX,
        threshold_percent: 75,
    };
    pair.server.set_admission_settings(admission);
    let parameters = registration_parameters();
    assert!(pair.member.register(pair.now, parameters, &mut pair.entropy));
    let again = pair.expect_registration();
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
    let next = pair.expect_registration();
    assert_eq!(next.proposal.to_string(), "AES256GCM-SHA384-ECP384");
}

/// Returns the member's GSA_AUTH request and makes the link drop it.
fn intercept_gsa_auth(pair: &mut Pair) -> Vec<u8> {
    for _ in 0..200 {
        pair.run_for(Duration::from_millis(1));
        for packet in &pair.wire {
            // Behind a NAT, the message starts with the non-ESP marker.
            let sent: &[u8] = &packet.payload;
            let message = sent.strip_prefix(&[0_u8; 4]).unwrap_or(sent);
            match (packet.to_server, message[18]) {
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
fn authorization_uses_the_address_that_receives_the_keys() {
    let mut pair = Pair::new(member_config(), server_config());
    let auth_request = intercept_gsa_auth(&mut pair);
    let other_address = SocketAddr::from(([203, 0, 113, 1], 848));
    pair.inject_to_server(other_address, &auth_request);
    pair.drain_outputs();
    assert_eq!(pair.open_registrations[0].1.remote, member_address());
    let response = pair.wire.last().expect("a response");
    assert_eq!((response.to_server, response.remote), (false, member_address()));
}

#[test]
fn keys_are_retransmitted_only_to_authorized_address_behind_nat() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.link.nat =
        Some(|inside| SocketAddr::from(([198, 51, 100, 77], 40_000 + inside.port() % 1000)));
    let auth_request = intercept_gsa_auth(&mut pair);
    let other_address = SocketAddr::from(([203, 0, 113, 1], 848));
    pair.inject_to_server(other_address, &auth_request);
    pair.drain_outputs();
    assert_eq!(pair.open_registrations[0].1.remote, other_address);
    let sent = pair.wire.len();
    pair.inject_to_server(SocketAddr::from(([198, 51, 100, 77], 40_500)), &auth_request);
    pair.drain_outputs();
    assert_eq!(pair.wire.len(), sent);
}
