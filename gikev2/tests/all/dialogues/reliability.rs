//! Tests that registration tolerates loss, duplication, reordering and a small MTU, and that
//! retransmissions are idempotent.

use std::time::Duration;

use gikev2::exchange::proposal::{IkeProposal, KeyExchangeChoice};
use gikev2::initiator::Event;
use gikev2::responder;
use gikev2::wire::Identification;

use crate::support::{
    Decision, Link, Pair, grants, member_address, member_config, server_address, server_config,
};

/// Returns a grant whose response is too large for one packet.
fn large_grant() -> Decision {
    let mut grant = grants::default_grant();
    grant.keys.wrap_keys = Vec::new();
    grant.keys.auth_key = Some(vec![7; 1500]);
    Decision::accept(grant)
}

#[test]
fn registers_over_unreliable_link() {
    for seed in 1..40 {
        let mut pair = Pair::with_seed(member_config(), server_config(), seed);
        pair.link = Link {
            loss_percent: 25,
            duplicate_percent: 25,
            jitter: Duration::from_millis(200),
            ..Link::default()
        };
        let registration = pair.expect_registration();
        assert!(registration.data[0].1 == grants::data_material(), "seed {seed}");
        assert_eq!(
            pair.open_registrations.len(),
            1,
            "seed {seed}: expected one registration event"
        );
    }
}

#[test]
fn fragments_messages_for_small_mtu() {
    let mut member = member_config();
    let mut server = server_config();
    member.fragment_size = 548;
    server.fragment_size = 548;
    let mut pair = Pair::new(member, server);
    pair.link.max_payload = 548;
    pair.decide = Box::new(|_| large_grant());
    let registration = pair.expect_registration();
    assert_eq!(registration.auth_key.as_ref().map(Vec::len), Some(1500));
    let fragments = pair.wire.iter().filter(|packet| packet.payload[16] == 53);
    assert!(fragments.clone().any(|packet| packet.to_server), "the ML-KEM key must be fragmented");
    assert!(
        fragments.clone().any(|packet| !packet.to_server),
        "the registration response must be fragmented"
    );
    assert!(pair.wire.iter().all(|packet| packet.payload.len() <= 548));
}

#[test]
fn falls_back_to_small_fragments_when_large_packets_are_lost() {
    // UDP payload sizes for IPv4 packets of 1200 bytes and of 576 bytes, the smallest size used.
    for max_payload in [1200 - 28, 576 - 28] {
        let mut pair = Pair::new(member_config(), server_config());
        pair.link.max_payload = max_payload;
        pair.decide = Box::new(|_| large_grant());
        let registration = pair.expect_registration();
        assert_eq!(registration.auth_key.as_ref().map(Vec::len), Some(1500));
    }
}

#[test]
fn small_request_can_trigger_refragmentation_of_large_response() {
    let mut server = server_config();
    let mut member = member_config();
    let classic = vec![IkeProposal::from_key_exchange(KeyExchangeChoice::X25519)];
    (member.proposals, server.proposals) = (classic.clone(), classic);
    let mut pair = Pair::new(member, server);
    pair.link.max_payload = 1172;
    pair.decide = Box::new(|_| large_grant());
    pair.expect_registration();
    let to_server = |length: usize| {
        let mut sent = pair.wire.iter().filter(|packet| packet.to_server);
        sent.any(|packet| packet.payload.len() > length)
    };
    assert!(!to_server(1172), "every request was short enough");
}

#[test]
fn fragments_survive_loss_duplication_and_reordering() {
    for seed in 1..20 {
        let mut member = member_config();
        let mut server = server_config();
        member.fragment_size = 548;
        server.fragment_size = 548;
        let mut pair = Pair::with_seed(member, server, seed);
        pair.link = Link {
            loss_percent: 15,
            duplicate_percent: 30,
            jitter: Duration::from_millis(100),
            max_payload: 548,
            ..Link::default()
        };
        pair.expect_registration();
        assert_eq!(pair.open_registrations.len(), 1, "seed {seed}");
    }
}

#[test]
fn retransmitted_request_gets_identical_response() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.expect_registration();
    let wire = pair.wire.clone();
    let last_request = wire.iter().rfind(|packet| packet.to_server).expect("GSA_AUTH");
    let response = wire.iter().rfind(|packet| !packet.to_server).expect("the GSA_AUTH response");
    for _ in 0..3 {
        let before = pair.wire.len();
        pair.inject_to_server(member_address(), &last_request.payload);
        pair.drain_outputs();
        assert_eq!(pair.wire.len(), before + 1);
        assert_eq!(pair.wire[before].payload, response.payload);
        // A replay gets no response if it comes from another address or sooner than a member would
        // retransmit.
        let other_address = std::net::SocketAddr::from(([203, 0, 113, 1], 848));
        pair.inject_to_server(other_address, &last_request.payload);
        pair.inject_to_server(member_address(), &last_request.payload);
        pair.drain_outputs();
        assert_eq!(pair.wire.len(), before + 1);
        pair.run_for(Duration::from_millis(200));
    }
    assert_eq!(pair.open_registrations.len(), 1);
    // Older requests are outside the window.
    let before = pair.wire.len();
    for packet in wire.iter().filter(|packet| packet.to_server && *packet != last_request) {
        if packet.payload[18] != 34 {
            pair.inject_to_server(member_address(), &packet.payload);
        }
    }
    pair.drain_outputs();
    assert_eq!(pair.wire.len(), before);
}

#[test]
fn only_first_retransmitted_fragment_triggers_response() {
    // Stop as soon as GSA_AUTH is sent, so that IKE_INTERMEDIATE is the last request the key server
    // received.
    let mut member = member_config();
    member.fragment_size = 548;
    let mut pair = Pair::new(member, server_config());
    for _ in 0..200 {
        pair.run_for(Duration::from_millis(1));
        if pair.wire.iter().any(|packet| packet.to_server && packet.payload[18] == 39) {
            pair.link.loss_percent = 100;
            break;
        }
    }
    let sent: Vec<_> = pair
        .wire
        .iter()
        .filter(|packet| packet.to_server && packet.payload[16] == 53 && packet.payload[18] == 43)
        .cloned()
        .collect();
    let responses = |pair: &mut Pair, payload: &[u8]| {
        let before = pair.wire.len();
        pair.inject_to_server(member_address(), payload);
        while let Some(transmit) = pair.server.poll_transmit() {
            assert_eq!(transmit.remote, member_address());
            pair.wire.push(crate::support::CapturedPacket {
                to_server: false,
                local: transmit.local,
                remote: transmit.remote,
                payload: transmit.payload,
            });
        }
        pair.wire.len() - before
    };
    assert!(responses(&mut pair, &sent[0].payload) > 0);
    assert_eq!(responses(&mut pair, &sent[1].payload), 0);
}

#[test]
fn ignores_retransmissions_while_decision_is_pending() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.decide = Box::new(|_| Decision::Wait);
    pair.run_for(Duration::from_secs(5));
    assert_eq!(pair.open_registrations.len(), 1);
    let requests =
        pair.wire.iter().filter(|packet| packet.to_server && packet.payload[18] == 39).count();
    assert!(requests > 2, "the member retransmitted its request");
    let responses =
        pair.wire.iter().filter(|packet| !packet.to_server && packet.payload[18] == 39).count();
    assert_eq!(responses, 0, "no response must be sent before the caller decides");
    let handle = pair.open_registrations[0].0;
    pair.server
        .accept(pair.now, handle, grants::default_grant(), &mut pair.entropy)
        .expect("still open");
    pair.expect_registration();
    let again = pair.server.accept(pair.now, handle, grants::default_grant(), &mut pair.entropy);
    assert_eq!(again, Err(responder::RegistrationResponseError::Stale));
}

#[test]
fn decision_timeout_results_in_registration_failed() {
    let mut member = member_config();
    member.retransmission.max_retransmissions = 30;
    let mut pair = Pair::new(member, server_config());
    pair.decide = Box::new(|_| Decision::Wait);
    assert!(matches!(
        pair.run_until_event(),
        Event::Rejected(responder::RegistrationRejection::RegistrationFailed)
    ));
    let handle = pair.open_registrations[0].0;
    assert!(
        pair.server.accept(pair.now, handle, grants::default_grant(), &mut pair.entropy).is_err()
    );
}

#[test]
fn key_server_deletes_idle_ike_sa() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.expect_registration();
    assert!(matches!(pair.run_until_event(), Event::Deleted));
    assert!(pair.member.is_closed());
    assert_eq!(pair.server.ike_sa_counts(), (0, 0));
    assert!(matches!(pair.server_events.as_slice(), [responder::Event::Closed { .. }]));
}

#[test]
fn retransmits_delete_then_drops_ike_sa_of_dead_member() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.expect_registration();
    pair.link.loss_percent = 100;
    pair.run_for(Duration::from_secs(200));
    assert_eq!(pair.server.ike_sa_counts(), (0, 0));
    let deletes: Vec<_> =
        pair.wire.iter().filter(|s| !s.to_server && s.payload[18] == 37).collect();
    assert_eq!(deletes.len(), 8);
    assert!(deletes.iter().all(|delete| delete.payload == deletes[0].payload));
}

#[test]
fn the_member_can_delete_probe_leave_and_register_again() {
    let mut pair = Pair::new(member_config(), server_config());
    let first = pair.expect_registration();
    let now = pair.now;
    let group = first.group.clone();
    assert!(pair.member.send_liveness_check(now, &mut pair.entropy));
    assert!(!pair.member.send_liveness_check(now, &mut pair.entropy), "one request at a time");
    pair.run_for(Duration::from_millis(100));

    let parameters = crate::support::registration_parameters();
    assert!(pair.member.register(pair.now, parameters, &mut pair.entropy));
    pair.expect_registration();
    let again = &pair.open_registrations[1].1;
    assert!(!again.is_initial);
    assert_eq!(again.identity, crate::support::member_identity());

    assert!(pair.member.leave_group(pair.now, &group, true, &mut pair.entropy));
    assert!(matches!(pair.run_until_event(), Event::Left));
    let left = pair.server_events.iter().any(|event| {
        matches!(event, responder::Event::Left { group, reason, .. }
            if *group == Identification::from_group_id(crate::support::GROUP)
                && *reason == gikev2::wire::NotifyType::NO_PROPOSAL_CHOSEN)
    });
    assert!(left);

    assert!(pair.member.delete_ike_sa(pair.now, &mut pair.entropy));
    assert!(matches!(pair.run_until_event(), Event::Deleted));
    pair.run_for(Duration::from_secs(6));
    assert_eq!(pair.server.ike_sa_counts(), (0, 0));
}

#[test]
fn old_response_does_not_match_new_request() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.expect_registration();
    let old =
        pair.wire.iter().rfind(|packet| !packet.to_server).expect("a response").payload.clone();
    let parameters = crate::support::registration_parameters();
    assert!(pair.member.register(pair.now, parameters, &mut pair.entropy));
    pair.inject_to_member(&old);
    assert!(pair.member.poll_event().is_none());
    pair.expect_registration();
}

#[test]
fn a_probe_of_a_dead_key_server_fails() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.expect_registration();
    pair.link.loss_percent = 100;
    assert!(pair.member.send_liveness_check(pair.now, &mut pair.entropy));
    assert!(matches!(pair.run_until_event(), Event::Failed(_)));
}

#[test]
fn childless_authentication_needs_no_group() {
    let mut member = member_config();
    member.purpose = gikev2::initiator::IkeSaPurpose::ChildlessAuthentication;
    member.proposals = vec![IkeProposal::from_key_exchange(KeyExchangeChoice::X25519)];
    let mut pair = Pair::new(member, server_config());
    match pair.run_until_event() {
        Event::Authenticated { peer } => assert_eq!(peer, crate::support::server_identity()),
        other => panic!("{other:?}"),
    }
    assert!(
        pair.server_events
            .iter()
            .any(|event| matches!(event, responder::Event::Authenticated { .. }))
    );
    assert_eq!(pair.member.socket_addresses(), (member_address(), server_address()));
    assert!(pair.open_registrations.is_empty());
}

#[test]
fn same_seed_produces_same_packets() {
    let run = || {
        let mut pair = Pair::with_seed(member_config(), server_config(), 99);
        pair.link.loss_percent = 20;
        pair.expect_registration();
        pair.wire.into_iter().map(|packet| packet.payload).collect::<Vec<_>>()
    };
    assert!(run() == run());
}
