//! Tests of the key server's DoS protection against unverified source addresses: cookies, limits
//! and response sizes.

use std::net::SocketAddr;
use std::time::Duration;

use gikev2::responder::RejectReason;
use gikev2::wire::message::write_clear;
use gikev2::wire::{
    ExchangeType, Flags, Header, IkeSpi, Message, NotifyType, Payload, PayloadType, VendorId,
};

use super::{clear_notify, exchange, opening_request, openings};
use crate::support::{Pair, member_address, member_config, server_config};

#[test]
fn under_load_a_cookie_is_demanded_and_then_honoured() {
    let mut server = server_config();
    server.limits.cookie_threshold = 0;
    let mut pair = Pair::new(member_config(), server);
    pair.registered();
    let openings = openings(&pair);
    assert_eq!(
        openings.len(),
        4,
        "request, cookie, request with cookie, response"
    );
    assert!(clear_notify(openings[1], NotifyType::COOKIE).is_some());
    assert!(openings[1].payload.len() < openings[0].payload.len());
    assert_eq!(
        &openings[1].payload[8..16],
        [0; 8],
        "a stateless cookie response must have a zero responder SPI"
    );
    let repeated = Message::parse(&openings[2].payload).expect("a message");
    assert!(
        matches!(&repeated.clear[0], Payload::Notify(notify) if notify.notify_type == NotifyType::COOKIE)
    );
    let first = Message::parse(&openings[0].payload).expect("a message");
    assert_eq!(
        repeated.clear[1..],
        first.clear[..],
        "the rest is identical"
    );
}

#[test]
fn without_a_good_cookie_nothing_is_kept() {
    let mut server = server_config();
    server.limits.cookie_threshold = 0;
    let mut pair = Pair::new(member_config(), server);
    pair.collect();
    for seed in 0..50 {
        let source = SocketAddr::from(([203, 0, 113, seed], 848));
        pair.inject_to_server(source, &opening_request(u64::from(seed) + 100));
    }
    assert_eq!(pair.server.ike_sa_counts(), (0, 0));
}

#[test]
fn a_busy_source_gets_cookies_while_others_do_not() {
    let mut server = server_config();
    server.limits.cookie_threshold_per_source = 3;
    let mut pair = Pair::new(member_config(), server);
    let noisy = SocketAddr::from(([203, 0, 113, 9], 848));
    for seed in 100..120 {
        pair.inject_to_server(noisy, &opening_request(seed));
    }
    assert_eq!(pair.server.ike_sa_counts(), (3, 3));
    pair.registered();
    assert!(
        pair.wire
            .iter()
            .filter(|sighting| sighting.remote == member_address())
            .all(|sighting| {
                exchange(sighting) != 34 || clear_notify(sighting, NotifyType::COOKIE).is_none()
            })
    );
}

#[test]
fn half_open_ike_sas_are_capped_and_expire() {
    let mut server = server_config();
    server.limits.cookie_threshold = 10_000;
    server.limits.cookie_threshold_per_source = 10_000;
    server.limits.half_open = 40;
    server.limits.half_open_per_source = 10;
    let mut pair = Pair::new(member_config(), server);
    for source in 0..10u8 {
        for request in 0..20u64 {
            let address = SocketAddr::from(([203, 0, 113, source], 848));
            pair.inject_to_server(
                address,
                &opening_request(1000 + u64::from(source) * 100 + request),
            );
        }
    }
    assert_eq!(pair.server.ike_sa_counts(), (40, 40));
    pair.collect();
    assert!(
        pair.rejections()
            .iter()
            .any(|reason| **reason == RejectReason::HalfOpenLimit)
    );
    pair.link.loss_percent = 100;
    pair.run_for(Duration::from_secs(31));
    assert_eq!(pair.server.ike_sa_counts(), (0, 0));
}

#[test]
fn no_answer_to_an_unproven_address_is_longer_than_its_request() {
    for childless in [false, true] {
        let mut server = server_config();
        server.childless = childless;
        let mut pair = Pair::new(member_config(), server);
        pair.registered();
        let mut openings = pair.wire.iter().filter(|sighting| exchange(sighting) == 34);
        let (request, answer) = (
            openings.next().expect("a request"),
            openings.next().expect("a response"),
        );
        assert!(answer.payload.len() <= request.payload.len());
    }
}

#[test]
fn a_repeated_opening_gets_the_identical_answer_and_no_second_ike_sa() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.link.loss_percent = 100;
    let request = opening_request(7);
    let source = SocketAddr::from(([203, 0, 113, 5], 848));
    pair.inject_to_server(source, &request);
    for _ in 0..3 {
        // Only one request per burst gets a response, because no legitimate peer retransmits this
        // fast.
        for _ in 0..5 {
            pair.inject_to_server(source, &request);
        }
        pair.run_for(Duration::from_millis(200));
    }
    let answers: Vec<_> = pair
        .wire
        .iter()
        .filter(|sighting| sighting.remote == source)
        .collect();
    assert_eq!(answers.len(), 4);
    assert!(
        answers
            .iter()
            .all(|answer| answer.payload == answers[0].payload)
    );
    assert_eq!(pair.server.ike_sa_counts().0, 1);
}

#[test]
fn messages_for_unknown_ike_sas_are_answered_at_a_bounded_rate() {
    let mut pair = Pair::new(member_config(), server_config());
    let header = Header {
        initiator_spi: IkeSpi([1; 8]),
        responder_spi: IkeSpi([2; 8]),
        next_payload: PayloadType::NONE,
        exchange: ExchangeType::GSA_AUTH,
        flags: Flags::new(true, false),
        message_id: 9,
    };
    let stray = write_clear(&header, &[Payload::VendorId(VendorId::ours())]).expect("a message");
    let source = SocketAddr::from(([203, 0, 113, 5], 848));
    for _ in 0..100 {
        pair.inject_to_server(source, &stray);
    }
    pair.collect();
    let answers: Vec<_> = pair
        .wire
        .iter()
        .filter(|sighting| sighting.remote == source)
        .collect();
    assert_eq!(answers.len(), 10);
    assert!(clear_notify(answers[0], NotifyType::INVALID_IKE_SPI).is_some());
    let echoed = Message::parse(&answers[0].payload)
        .expect("a message")
        .header;
    assert_eq!(
        (
            echoed.initiator_spi,
            echoed.responder_spi,
            echoed.message_id
        ),
        (IkeSpi([1; 8]), IkeSpi([2; 8]), 9)
    );
}
