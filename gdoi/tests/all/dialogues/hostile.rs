//! Tests that unauthenticated messages change no state and get no response.

use std::net::SocketAddr;
use std::time::Duration;

use gdoi::initiator;
use gdoi::wire::{
    Cookies, ExchangeType, Header, Notification, NotifyType, PayloadChain, PayloadType,
};
use gikev2::wire::IkeSpi;

use crate::support::{Pair, member_address, member_config, server_config};

#[test]
fn corrupted_encrypted_messages_get_no_response() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.expect_registration();
    let wire = pair.wire.clone();
    // Flip bits throughout the body of each encrypted request.
    for number in [4, 6, 8] {
        let mut fresh = Pair::new(member_config(), server_config());
        // The same seed produces the same messages. Run until the target message is sent but not
        // yet delivered.
        while fresh.wire.len() <= number {
            fresh.run_for(Duration::from_millis(1));
        }
        let (_, message) = fresh.wire[number].clone();
        assert_eq!(message, wire[number].1);
        let before = fresh.wire.len();
        for offset in (28..message.len()).step_by(7) {
            let mut corrupted = message.clone();
            corrupted[offset] ^= 0x10;
            fresh.inject_to_server(member_address(), &corrupted);
            fresh.drain_outputs();
            assert_eq!(fresh.wire.len(), before, "byte {offset} of message {number}");
        }
        fresh.expect_registration();
    }
}

#[test]
fn unknown_address_gets_no_response_and_creates_no_state() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.drain_outputs();
    let first_message = pair.wire[0].1.clone();
    pair.inject_to_server(SocketAddr::from(([10, 1, 0, 3], 848)), &first_message);
    pair.drain_outputs();
    assert_eq!(pair.wire.len(), 1);
    assert_eq!(pair.server.total_and_half_open_sa_counts(), (0, 0));
    assert_eq!(pair.rejections(), ["unknown_address"]);
}

#[test]
fn silently_rejects_aggressive_mode() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.drain_outputs();
    let mut first_message = pair.wire[0].1.clone();
    first_message[18] = ExchangeType::AGGRESSIVE_MODE.0;
    pair.inject_to_server(member_address(), &first_message);
    pair.drain_outputs();
    assert_eq!(pair.wire.len(), 1);
    assert_eq!(pair.rejections(), ["exchange"]);
}

#[test]
fn half_open_sas_are_limited_and_expire() {
    let mut server = server_config();
    server.limits.max_half_open_per_source = 3;
    let mut pair = Pair::new(member_config(), server);
    pair.link.loss_percent = 100;
    pair.drain_outputs();
    let first_message = pair.wire[0].1.clone();
    for number in 0..5 {
        let mut other = first_message.clone();
        other[7] = number;
        pair.inject_to_server(member_address(), &other);
    }
    assert_eq!(pair.server.total_and_half_open_sa_counts(), (3, 3));
    pair.drain_outputs();
    assert_eq!(pair.rejections(), ["half_open_limit", "half_open_limit"]);
    // After the grace period, a new request evicts the oldest half-open SA.
    pair.run_for(Duration::from_secs(3));
    pair.inject_to_server(member_address(), &first_message);
    assert_eq!(pair.server.total_and_half_open_sa_counts(), (3, 3));
    pair.run_for(Duration::from_secs(40));
    assert_eq!(pair.server.total_and_half_open_sa_counts(), (0, 0));
}

#[test]
fn unencrypted_error_is_reported_but_does_not_abort() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.link.loss_percent = 100;
    pair.drain_outputs();
    let header = Header::parse(&pair.wire[0].1).expect("a header");
    let mut chain = PayloadChain::new();
    let notification = Notification {
        doi: 2,
        protocol: 1,
        spi: Vec::new(),
        notify_type: NotifyType::NO_PROPOSAL_CHOSEN,
        data: Vec::new(),
    };
    let written = chain.push(PayloadType::NOTIFICATION, |writer| notification.write(writer));
    written.expect("fits");
    let cookies = Cookies { responder: IkeSpi([1; 8]), ..header.cookies };
    let header = Header { cookies, exchange: ExchangeType::INFORMATIONAL, ..header };
    pair.inject_to_member(&header.build_unencrypted_message(&chain).expect("fits"));
    assert!(!pair.member.is_closed());
    let initiator::Event::Failed(error) = pair.run_until_event() else {
        panic!("expected the registration to fail")
    };
    assert!(error.to_string().contains("NO-PROPOSAL-CHOSEN"), "{error}");
}
