//! Tests of how a member handles IKE_SA_INIT responses: INVALID_KE_PAYLOAD, errors, forgeries,
//! repeated cookies and timeouts.

use std::time::Duration;

use gikev2::exchange::proposal::{IkeProposal, KeyExchangeChoice};
use gikev2::initiator::{Event, InitiatorError};
use gikev2::responder::RejectReason;
use gikev2::wire::message::write_clear;
use gikev2::wire::{ExchangeType, Flags, Header, Message, Notify, NotifyType, Payload};

use super::{clear_notify, openings};
use crate::support::{Pair, member_config, server_config};

/// Builds the header of a response to the member's first request.
fn header_of_answer(pair: &Pair) -> Header {
    let request = Message::parse(&pair.wire[0].payload).expect("a message");
    Header {
        flags: Flags::new(false, true),
        ..request.header
    }
}

#[test]
fn another_key_exchange_method_is_asked_for_and_the_full_offer_is_repeated() {
    let mut member = member_config();
    member.proposals = [
        KeyExchangeChoice::X25519,
        KeyExchangeChoice::P256,
        KeyExchangeChoice::P384,
    ]
    .map(IkeProposal::with)
    .to_vec();
    let mut server = server_config();
    server.proposals = vec![IkeProposal::with(KeyExchangeChoice::P384)];
    let mut pair = Pair::new(member, server);
    pair.registered();
    let openings = openings(&pair);
    assert_eq!(openings.len(), 4);
    let wanted =
        clear_notify(openings[1], NotifyType::INVALID_KE_PAYLOAD).expect("INVALID_KE_PAYLOAD");
    assert_eq!(wanted.data, [0, 20]);
    let first = Message::parse(&openings[0].payload)
        .expect("a message")
        .clear;
    let second = Message::parse(&openings[2].payload)
        .expect("a message")
        .clear;
    assert_eq!(first[0], second[0], "the SA payload is never narrowed");
}

#[test]
fn a_method_that_was_not_offered_is_not_believed() {
    let mut member = member_config();
    member.proposals = vec![IkeProposal::with(KeyExchangeChoice::P256)];
    let mut pair = Pair::new(member, server_config());
    pair.collect();
    let header = header_of_answer(&pair);
    let lie = Notify::new(NotifyType::INVALID_KE_PAYLOAD, &[0, 14]);
    let forged = write_clear(&header, &[Payload::Notify(lie)]).expect("a message");
    pair.inject_to_member(&forged);
    pair.registered();
}

#[test]
fn a_forged_refusal_does_not_end_the_attempt_when_the_real_answer_comes() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.collect();
    let header = header_of_answer(&pair);
    for notify_type in [
        NotifyType::NO_PROPOSAL_CHOSEN,
        NotifyType::AUTHENTICATION_FAILED,
    ] {
        let forged = write_clear(&header, &[Payload::Notify(Notify::empty(notify_type))])
            .expect("a message");
        pair.inject_to_member(&forged);
    }
    pair.registered();
}

#[test]
fn an_answer_that_was_not_offered_is_ignored_and_the_real_one_believed() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.collect();
    // Capture the key server's response and modify it, for example by removing the key wrap
    // transform or duplicating a transform.
    pair.run_for(Duration::from_millis(6));
    let genuine = pair
        .wire
        .iter()
        .find(|sighting| !sighting.to_server)
        .expect("a response")
        .payload
        .clone();
    let message = Message::parse(&genuine).expect("a message");
    let changes: [fn(&mut gikev2::wire::Proposal); 3] = [
        |answer| {
            answer.transforms.pop();
        },
        |answer| answer.transforms.push(answer.transforms[0].clone()),
        |answer| answer.number = 9,
    ];
    for change in changes {
        let mut payloads = message.clear.clone();
        let Payload::SecurityAssociation(answer) = &mut payloads[0] else {
            panic!("SA comes first")
        };
        change(&mut answer.proposals[0]);
        let forged = write_clear(&message.header, &payloads).expect("a message");
        pair.inject_to_member(&forged);
        assert!(
            pair.member.poll_transmit().is_none(),
            "the member must ignore the forged response"
        );
    }
    pair.registered();
}

#[test]
fn no_common_algorithm_is_said_so() {
    let mut member = member_config();
    member.proposals = vec![IkeProposal::with(KeyExchangeChoice::P256)];
    let mut server = server_config();
    server.proposals = vec![IkeProposal::with(KeyExchangeChoice::P384)];
    let mut pair = Pair::new(member, server);
    assert!(matches!(
        pair.outcome(),
        Event::Failed(InitiatorError::NoProposalChosen)
    ));
    assert!(pair.rejections().contains(&&RejectReason::NoProposalChosen));
    assert_eq!(pair.server.ike_sa_counts(), (0, 0));
}

#[test]
fn endless_cookies_end_the_attempt() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.link.loss_percent = 100;
    for round in 1..=10u8 {
        pair.collect();
        let request = Message::parse(&pair.wire[0].payload)
            .expect("a message")
            .header;
        let header = Header {
            flags: Flags::new(false, true),
            ..request
        };
        let cookie = Notify::new(NotifyType::COOKIE, &[round; 16]);
        pair.inject_to_member(
            &write_clear(&header, &[Payload::Notify(cookie)]).expect("a message"),
        );
    }
    assert!(matches!(
        pair.outcome(),
        Event::Failed(InitiatorError::TooManyRetries)
    ));
}

#[test]
fn a_silent_key_server_is_given_up() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.link.loss_percent = 100;
    assert!(matches!(
        pair.outcome(),
        Event::Failed(InitiatorError::NoAnswer {
            exchange: ExchangeType::IKE_SA_INIT
        })
    ));
    assert_eq!(pair.wire.len(), 8, "the request and seven retransmissions");
    assert!(
        pair.wire
            .windows(2)
            .all(|pair| pair[0].payload == pair[1].payload)
    );
    assert!(pair.member.is_closed());
}
