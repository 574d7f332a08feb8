//! Tests of the key server's DoS protection against unverified source addresses: cookies, limits
//! and response sizes.

use std::net::SocketAddr;
use std::time::Duration;

use gikev2::responder::RejectReason;
use gikev2::wire::message::write_unencrypted;
use gikev2::wire::{
    ExchangeType, Flags, Header, IkeSpi, Message, NotifyType, Payload, PayloadType, VendorId,
};

use super::{exchange, find_unencrypted_notify, sa_init_packets, sa_init_request};
use crate::support::{Pair, member_address, member_config, server_config};

#[test]
fn requires_and_accepts_cookie_under_load() {
    let mut server = server_config();
    server.limits.cookie_threshold = 0;
    let mut pair = Pair::new(member_config(), server);
    pair.expect_registration();
    let packets = sa_init_packets(&pair);
    assert_eq!(packets.len(), 4, "request, cookie, request with cookie, response");
    assert!(find_unencrypted_notify(packets[1], NotifyType::COOKIE).is_some());
    assert!(packets[1].payload.len() < packets[0].payload.len());
    assert_eq!(
        &packets[1].payload[8..16],
        [0; 8],
        "a stateless cookie response must have a zero responder SPI"
    );
    let retry = Message::parse(&packets[2].payload).expect("a message");
    assert!(
        matches!(&retry.unencrypted[0], Payload::Notify(notify) if notify.notify_type == NotifyType::COOKIE)
    );
    let first = Message::parse(&packets[0].payload).expect("a message");
    assert_eq!(retry.unencrypted[1..], first.unencrypted[..], "the rest is identical");
}

#[test]
fn keeps_no_state_without_valid_cookie() {
    let mut server = server_config();
    server.limits.cookie_threshold = 0;
    let mut pair = Pair::new(member_config(), server);
    pair.drain_outputs();
    for seed in 0..50 {
        let source = SocketAddr::from(([203, 0, 113, seed], 848));
        pair.inject_to_server(source, &sa_init_request(u64::from(seed) + 100));
    }
    assert_eq!(pair.server.ike_sa_counts(), (0, 0));
}

#[test]
fn only_busy_source_is_asked_for_cookie() {
    let mut server = server_config();
    server.limits.cookie_threshold_per_source = 3;
    let mut pair = Pair::new(member_config(), server);
    let noisy = SocketAddr::from(([203, 0, 113, 9], 848));
    for seed in 100..120 {
        pair.inject_to_server(noisy, &sa_init_request(seed));
    }
    assert_eq!(pair.server.ike_sa_counts(), (3, 3));
    pair.expect_registration();
    assert!(pair.wire.iter().filter(|packet| packet.remote == member_address()).all(|packet| {
        exchange(packet) != 34 || find_unencrypted_notify(packet, NotifyType::COOKIE).is_none()
    }));
}

#[test]
fn half_open_ike_sas_are_capped_and_expire() {
    let mut server = server_config();
    server.limits.cookie_threshold = 10_000;
    server.limits.cookie_threshold_per_source = 10_000;
    server.limits.max_half_open = 40;
    server.limits.max_half_open_per_source = 10;
    let mut pair = Pair::new(member_config(), server);
    for source in 0..10u8 {
        for request in 0..20u64 {
            let address = SocketAddr::from(([203, 0, 113, source], 848));
            pair.inject_to_server(
                address,
                &sa_init_request(1000 + u64::from(source) * 100 + request),
            );
        }
    }
    assert_eq!(pair.server.ike_sa_counts(), (40, 40));
    pair.drain_outputs();
    assert!(pair.rejections().iter().any(|reason| **reason == RejectReason::HalfOpenLimit));
    pair.link.loss_percent = 100;
    pair.run_for(Duration::from_secs(31));
    assert_eq!(pair.server.ike_sa_counts(), (0, 0));
}

#[test]
fn sa_init_response_is_no_longer_than_request() {
    for childless in [false, true] {
        let mut server = server_config();
        server.childless = childless;
        let mut pair = Pair::new(member_config(), server);
        pair.expect_registration();
        let mut packets = pair.wire.iter().filter(|packet| exchange(packet) == 34);
        let request = packets.next().expect("a request");
        let response = packets.next().expect("a response");
        assert!(response.payload.len() <= request.payload.len());
    }
}

#[test]
fn retransmitted_sa_init_gets_same_response_and_no_new_ike_sa() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.link.loss_percent = 100;
    let request = sa_init_request(7);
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
    let responses: Vec<_> = pair.wire.iter().filter(|packet| packet.remote == source).collect();
    assert_eq!(responses.len(), 4);
    assert!(responses.iter().all(|response| response.payload == responses[0].payload));
    assert_eq!(pair.server.ike_sa_counts().0, 1);
}

#[test]
fn rate_limits_responses_for_unknown_ike_sas() {
    let mut pair = Pair::new(member_config(), server_config());
    let header = Header {
        initiator_spi: IkeSpi([1; 8]),
        responder_spi: IkeSpi([2; 8]),
        next_payload: PayloadType::NONE,
        exchange: ExchangeType::GSA_AUTH,
        flags: Flags::new(true, false),
        message_id: 9,
    };
    let stray = write_unencrypted(&header, &[Payload::VendorId(VendorId::new_getvpn())])
        .expect("a message");
    let source = SocketAddr::from(([203, 0, 113, 5], 848));
    for _ in 0..100 {
        pair.inject_to_server(source, &stray);
    }
    pair.drain_outputs();
    let responses: Vec<_> = pair.wire.iter().filter(|packet| packet.remote == source).collect();
    assert_eq!(responses.len(), 10);
    assert!(find_unencrypted_notify(responses[0], NotifyType::INVALID_IKE_SPI).is_some());
    let echoed = Message::parse(&responses[0].payload).expect("a message").header;
    assert_eq!(
        (echoed.initiator_spi, echoed.responder_spi, echoed.message_id),
        (IkeSpi([1; 8]), IkeSpi([2; 8]), 9)
    );
}
