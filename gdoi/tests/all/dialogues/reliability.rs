//! Tests with lost, duplicated, delayed and corrupted datagrams.

use std::time::Duration;

use gdoi::initiator;
use gikev2::wire::Identification;

use crate::support::{Link, Pair, group, member_address, member_config, server_config};

#[test]
fn registers_over_unreliable_link() {
    let mut retransmissions = 0;
    for seed in 1..30 {
        let mut pair = Pair::with_seed(member_config(), server_config(), seed);
        pair.link = Link {
            loss_percent: 20,
            duplicate_percent: 25,
            corrupt_percent: 5,
            jitter: Duration::from_millis(300),
        };
        let registration = pair.expect_registration();
        assert!(registration.keys == group::keys(), "seed {seed}");
        assert_eq!(pair.requests.len(), 1, "seed {seed}: expected one registration request");
        assert_eq!(pair.accepted, [1], "seed {seed}: expected one admission");
        retransmissions += pair.wire.len() - 10;
    }
    assert!(retransmissions > 30, "the link caused too few retransmissions");
}

#[test]
fn retransmits_lost_rejection() {
    for seed in 1..30 {
        let mut member = member_config();
        member.group = Identification::from_group_id(99);
        let mut pair = Pair::with_seed(member, server_config(), seed);
        pair.link.loss_percent = 30;
        let outcome = pair.run_until_event();
        assert!(matches!(outcome, initiator::Event::Rejected(_)), "seed {seed}");
    }
}

#[test]
fn gives_up_on_unreachable_key_server() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.link.loss_percent = 100;
    let outcome = pair.run_until_event();
    assert!(matches!(outcome, initiator::Event::Failed(_)));
    assert!(pair.member.is_closed());
    let retransmissions = member_config().retransmission.max_retransmissions;
    assert_eq!(pair.wire.len(), 1 + retransmissions as usize);
    assert!(pair.wire.iter().all(|message| *message == pair.wire[0]));
}

#[test]
fn duplicate_requests_get_cached_response_without_new_events() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.expect_registration();
    let requests: Vec<Vec<u8>> = pair
        .wire
        .iter()
        .filter(|(from_member, _)| *from_member)
        .map(|(_, message)| message.clone())
        .collect();
    let response = pair.wire.last().cloned().expect("ten messages");
    for request in &requests {
        pair.run_for(Duration::from_secs(1));
        pair.inject_to_server(member_address(), request);
    }
    pair.drain_outputs();
    // Only the last request of each exchange gets a response. Earlier requests are ignored.
    assert_eq!(pair.wire.len(), 12);
    assert_eq!(pair.wire.last(), Some(&response));
    assert_eq!((pair.requests.len(), pair.accepted.len()), (1, 1));
}
