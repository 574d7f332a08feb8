//! Tests of unusual, malformed and truncated IKE_SA_INIT requests.

use std::net::SocketAddr;

use gikev2::wire::message::write_unencrypted;
use gikev2::wire::{Message, NotifyType, Payload};

use super::{find_unencrypted_notify, response_to, sa_init_request};
use crate::support::{Pair, member_config, server_config};

#[test]
fn unknown_payload_is_reported_if_critical_and_skipped_otherwise() {
    let request = sa_init_request(7);
    let source = SocketAddr::from(([203, 0, 113, 5], 848));
    for (critical, expected) in [(0x80, Some(vec![200])), (0x00, None)] {
        let mut pair = Pair::new(member_config(), server_config());
        // Insert a payload of unknown type 200 at the start of the chain.
        let mut altered = request.clone();
        altered.splice(28..28, [request[16], critical, 0, 4]);
        altered[16] = 200;
        let length = u32::try_from(altered.len()).expect("short");
        altered[24..28].copy_from_slice(&length.to_be_bytes());
        pair.inject_to_server(source, &altered);
        pair.drain_outputs();
        let response = response_to(&pair, source);
        let reported = find_unencrypted_notify(response, NotifyType::UNSUPPORTED_CRITICAL_PAYLOAD)
            .map(|notify| notify.data);
        assert_eq!(reported, expected);
        assert_eq!(pair.server.ike_sa_counts().0, usize::from(expected.is_none()));
    }
}

#[test]
fn malformed_sa_init_gets_invalid_syntax_and_creates_no_state() {
    let request = Message::parse(&sa_init_request(7))
        .map(|message| (message.header, message.unencrypted))
        .expect("parses");
    let (header, payloads) = request;
    let source = SocketAddr::from(([203, 0, 113, 5], 848));
    let doubled: Vec<Payload> = payloads.iter().chain(&payloads[..1]).cloned().collect();
    let without_nonce: Vec<Payload> =
        payloads.iter().filter(|payload| !matches!(payload, Payload::Nonce(_))).cloned().collect();
    for bad in [doubled, without_nonce] {
        let mut pair = Pair::new(member_config(), server_config());
        pair.inject_to_server(source, &write_unencrypted(&header, &bad).expect("a message"));
        pair.drain_outputs();
        let response = response_to(&pair, source);
        assert!(find_unencrypted_notify(response, NotifyType::INVALID_SYNTAX).is_some());
        assert_eq!(pair.server.ike_sa_counts(), (0, 0));
    }
}

#[test]
fn reordered_payloads_are_accepted() {
    let sa_init = sa_init_request(7);
    let message = Message::parse(&sa_init).expect("parses");
    let reordered: Vec<Payload> = message.unencrypted.iter().rev().cloned().collect();
    let mut pair = Pair::new(member_config(), server_config());
    let source = SocketAddr::from(([203, 0, 113, 5], 848));
    pair.inject_to_server(
        source,
        &write_unencrypted(&message.header, &reordered).expect("a message"),
    );
    assert_eq!(pair.server.ike_sa_counts(), (1, 1));
}

#[test]
fn truncated_sa_init_creates_no_state() {
    let request = sa_init_request(7);
    let source = SocketAddr::from(([203, 0, 113, 5], 848));
    let mut pair = Pair::new(member_config(), server_config());
    for length in 0..request.len() {
        let mut truncated = request[..length].to_vec();
        pair.inject_to_server(source, &truncated);
        if length >= 28 {
            let claimed = u32::try_from(length).expect("short");
            truncated[24..28].copy_from_slice(&claimed.to_be_bytes());
            pair.inject_to_server(source, &truncated);
        }
    }
    assert_eq!(pair.server.ike_sa_counts(), (0, 0));
}
