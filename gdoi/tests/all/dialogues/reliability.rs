//! Tests with lost, duplicated, delayed and corrupted datagrams.

use std::time::Duration;

use gdoi::initiator;
use gikev2::wire::Identification;

use crate::support::{Link, Pair, group, member_address, member_config, server_config};

#[test]
fn a_bad_link_delays_registration_and_does_not_prevent_it() {
    let mut repeated = 0;
    for seed in 1..30 {
        let mut pair = Pair::with_seed(member_config(), server_config(), seed);
        pair.link = Link {
            lost: 20,
            repeated: 25,
            damaged: 5,
            jitter: Duration::from_millis(300),
        };
        let registration = pair.registered();
        assert!(registration.keys == group::keys(), "seed {seed}");
        assert_eq!(
            pair.requests.len(),
            1,
            "seed {seed}: expected one registration request"
        );
        assert_eq!(pair.accepted, [1], "seed {seed}: expected one admission");
        repeated += pair.wire.len() - 10;
    }
    assert!(repeated > 30, "the link caused too few retransmissions");
}

#[test]
fn a_refusal_that_is_lost_is_said_again() {
    for seed in 1..30 {
        let mut member = member_config();
        member.group = Identification::group(99);
        let mut pair = Pair::with_seed(member, server_config(), seed);
        pair.link.lost = 30;
        let outcome = pair.outcome();
        assert!(
            matches!(outcome, initiator::Event::Refused(_)),
            "seed {seed}"
        );
    }
}

#[test]
fn a_key_server_that_is_not_there_is_given_up() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.link.lost = 100;
    let outcome = pair.outcome();
    assert!(matches!(outcome, initiator::Event::Failed(_)));
    assert!(pair.member.is_closed());
    let repetitions = member_config().retransmission.repetitions;
    assert_eq!(pair.wire.len(), 1 + repetitions as usize);
    assert!(pair.wire.iter().all(|message| *message == pair.wire[0]));
}

#[test]
fn requests_that_come_again_get_the_same_answer_and_ask_nobody_twice() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.registered();
    let requests: Vec<Vec<u8>> = pair
        .wire
        .iter()
        .filter(|(from_member, _)| *from_member)
        .map(|(_, message)| message.clone())
        .collect();
    let answer = pair.wire.last().cloned().expect("ten messages");
    for request in &requests {
        pair.run_for(Duration::from_secs(1));
        pair.inject_to_server(member_address(), request);
    }
    pair.collect();
    // Only the last request of each exchange gets a response. Earlier requests are ignored.
    assert_eq!(pair.wire.len(), 12);
    assert_eq!(pair.wire.last(), Some(&answer));
    assert_eq!((pair.requests.len(), pair.accepted.len()), (1, 1));
}
