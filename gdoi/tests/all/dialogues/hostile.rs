//! Tests that unauthenticated messages change no state and get no response.

use std::net::SocketAddr;
use std::time::Duration;

use gdoi::initiator;
use gdoi::wire::{Chain, Cookies, ExchangeType, Header, Notification, NotifyType, PayloadType};
use gikev2::wire::IkeSpi;

use crate::support::{Pair, member_address, member_config, server_config};

#[test]
fn no_changed_bit_in_an_encrypted_message_gets_an_answer() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.registered();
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
        for at in (28..message.len()).step_by(7) {
            let mut damaged = message.clone();
            damaged[at] ^= 0x10;
            fresh.inject_to_server(member_address(), &damaged);
            fresh.collect();
            assert_eq!(fresh.wire.len(), before, "byte {at} of message {number}");
        }
        fresh.registered();
    }
}

#[test]
fn an_address_without_a_key_hears_nothing_and_leaves_no_state() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.collect();
    let opening = pair.wire[0].1.clone();
    pair.inject_to_server(SocketAddr::from(([10, 1, 0, 3], 848)), &opening);
    pair.collect();
    assert_eq!(pair.wire.len(), 1);
    assert_eq!(pair.server.association_counts(), (0, 0));
    assert_eq!(pair.rejections(), ["unknown_address"]);
}

#[test]
fn aggressive_mode_is_refused_without_an_answer() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.collect();
    let mut opening = pair.wire[0].1.clone();
    opening[18] = ExchangeType::AGGRESSIVE_MODE.0;
    pair.inject_to_server(member_address(), &opening);
    pair.collect();
    assert_eq!(pair.wire.len(), 1);
    assert_eq!(pair.rejections(), ["exchange"]);
}

#[test]
fn half_open_associations_are_limited_and_end() {
    let mut server = server_config();
    server.limits.half_open_per_source = 3;
    let mut pair = Pair::new(member_config(), server);
    pair.link.lost = 100;
    pair.collect();
    let opening = pair.wire[0].1.clone();
    for number in 0..5 {
        let mut other = opening.clone();
        other[7] = number;
        pair.inject_to_server(member_address(), &other);
    }
    assert_eq!(pair.server.association_counts(), (3, 3));
    pair.collect();
    assert_eq!(pair.rejections(), ["half_open_limit", "half_open_limit"]);
    // After the grace period, a new request evicts the oldest half-open SA.
    pair.run_for(Duration::from_secs(3));
    pair.inject_to_server(member_address(), &opening);
    assert_eq!(pair.server.association_counts(), (3, 3));
    pair.run_for(Duration::from_secs(40));
    assert_eq!(pair.server.association_counts(), (0, 0));
}

#[test]
fn an_error_in_clear_stops_nobody_and_explains_a_failure() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.link.lost = 100;
    pair.collect();
    let header = Header::parse(&pair.wire[0].1).expect("a header");
    let mut chain = Chain::new();
    let notification = Notification {
        doi: 2,
        protocol: 1,
        spi: Vec::new(),
        notify_type: NotifyType::NO_PROPOSAL_CHOSEN,
        data: Vec::new(),
    };
    let written = chain.push(PayloadType::NOTIFICATION, |writer| {
        notification.write(writer)
    });
    written.expect("fits");
    let cookies = Cookies {
        responder: IkeSpi([1; 8]),
        ..header.cookies
    };
    let header = Header {
        cookies,
        exchange: ExchangeType::INFORMATIONAL,
        ..header
    };
    pair.inject_to_member(&header.write_clear(&chain).expect("fits"));
    assert!(!pair.member.is_closed());
    let initiator::Event::Failed(error) = pair.outcome() else {
        panic!("expected the registration to fail")
    };
    assert!(error.to_string().contains("NO-PROPOSAL-CHOSEN"), "{error}");
}
