//! Tests of how a member handles IKE_SA_INIT responses: INVALID_KE_PAYLOAD, errors, forgeries,
//! repeated cookies and timeouts.

use std::time::Duration;

use gikev2::exchange::proposal::{IkeProposal, KeyExchangeChoice};
use gikev2::initiator::{Event, InitiatorError};
use gikev2::responder::RejectReason;
use gikev2::wire::message::write_unencrypted;
use gikev2::wire::{ExchangeType, Flags, Header, Message, Notify, NotifyType, Payload};

use super::{find_unencrypted_notify, sa_init_packets};
use crate::support::{Pair, member_config, server_config};

/// Builds the header of a response to the member's first request.
fn response_header(pair: &Pair) -> Header {
    let request = Message::parse(&pair.wire[0].payload).expect("a message");
    Header { flags: Flags::new(false, true), ..request.header }
}

#[test]
fn retries_with_requested_ke_method_and_full_offer() {
    let mut member = member_config();
    member.proposals =
        [KeyExchangeChoice::X25519, KeyExchangeChoice::P256, KeyExchangeChoice::P384]
            .map(IkeProposal::from_key_exchange)
            .to_vec();
    let mut server = server_config();
    server.proposals = vec![IkeProposal::from_key_exchange(KeyExchangeChoice::P384)];
    let mut pair = Pair::new(member, server);
    pair.expect_registration();
    let packets = sa_init_packets(&pair);
    assert_eq!(packets.len(), 4);
    let notify = find_unencrypted_notify(packets[1], NotifyType::INVALID_KE_PAYLOAD)
        .expect("INVALID_KE_PAYLOAD");
    assert_eq!(notify.data, [0, 20]);
    let first = Message::parse(&packets[0].payload).expect("a message").unencrypted;
    let second = Message::parse(&packets[2].payload).expect("a message").unencrypted;
    assert_eq!(first[0], second[0], "the SA payload is never narrowed");
}

#[test]
fn ignores_request_for_ke_method_not_offered() {
    let mut member = member_config();
    member.proposals = vec![IkeProposal::from_key_exchange(KeyExchangeChoice::P256)];
    let mut pair = Pair::new(member, server_config());
    pair.drain_outputs();
    let header = response_header(&pair);
    let forged_notify = Notify::new(NotifyType::INVALID_KE_PAYLOAD, &[0, 14]);
    let forged = write_unencrypted(&header, &[Payload::Notify(forged_notify)]).expect("a message");
    pair.inject_to_member(&forged);
    pair.expect_registration();
}

#[test]
fn forged_error_does_not_abort_registration() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.drain_outputs();
    let header = response_header(&pair);
    for notify_type in [NotifyType::NO_PROPOSAL_CHOSEN, NotifyType::AUTHENTICATION_FAILED] {
        let forged =
            write_unencrypted(&header, &[Payload::Notify(Notify::without_data(notify_type))])
                .expect("a message");
        pair.inject_to_member(&forged);
    }
    pair.expect_registration();
}

#[test]
fn ignores_response_with_proposal_not_offered() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.drain_outputs();
    // Capture the key server's response and modify it, for example by removing the key wrap
    // transform or duplicating a transform.
    pair.run_for(Duration::from_millis(6));
    let genuine =
        pair.wire.iter().find(|packet| !packet.to_server).expect("a response").payload.clone();
    let message = Message::parse(&genuine).expect("a message");
    let changes: [fn(&mut gikev2::wire::Proposal); 3] = [
        |selection| {
            selection.transforms.pop();
        },
        |selection| selection.transforms.push(selection.transforms[0].clone()),
        |selection| selection.number = 9,
    ];
    for change in changes {
        let mut payloads = message.unencrypted.clone();
        let Payload::SecurityAssociation(selection) = &mut payloads[0] else {
            panic!("SA comes first")
        };
        change(&mut selection.proposals[0]);
        let forged = write_unencrypted(&message.header, &payloads).expect("a message");
        pair.inject_to_member(&forged);
        assert!(
            pair.member.poll_transmit().is_none(),
            "the member must ignore the forged response"
        );
    }
    pair.expect_registration();
}

#[test]
fn reports_no_proposal_chosen() {
    let mut member = member_config();
    member.proposals = vec![IkeProposal::from_key_exchange(KeyExchangeChoice::P256)];
    let mut server = server_config();
    server.proposals = vec![IkeProposal::from_key_exchange(KeyExchangeChoice::P384)];
    let mut pair = Pair::new(member, server);
    assert!(matches!(pair.run_until_event(), Event::Failed(InitiatorError::NoProposalChosen)));
    assert!(pair.rejections().contains(&&RejectReason::NoProposalChosen));
    assert_eq!(pair.server.ike_sa_counts(), (0, 0));
}

#[test]
fn fails_after_too_many_cookies() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.link.loss_percent = 100;
    for round in 1..=10u8 {
        pair.drain_outputs();
        let request = Message::parse(&pair.wire[0].payload).expect("a message").header;
        let header = Header { flags: Flags::new(false, true), ..request };
        let cookie = Notify::new(NotifyType::COOKIE, &[round; 16]);
        pair.inject_to_member(
            &write_unencrypted(&header, &[Payload::Notify(cookie)]).expect("a message"),
        );
    }
    assert!(matches!(pair.run_until_event(), Event::Failed(InitiatorError::TooManyRetries)));
}

#[test]
fn gives_up_on_unresponsive_key_server() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.link.loss_percent = 100;
    assert!(matches!(
        pair.run_until_event(),
        Event::Failed(InitiatorError::NoResponse { exchange: ExchangeType::IKE_SA_INIT })
    ));
    assert_eq!(pair.wire.len(), 8, "the request and seven retransmissions");
    assert!(pair.wire.windows(2).all(|pair| pair[0].payload == pair[1].payload));
    assert!(pair.member.is_closed());
}
