//! Tests that arbitrary input causes no panic and never grows state beyond the limits.

use std::net::SocketAddr;
use std::time::Duration;

use gikev2::Entropy;
use gikev2::initiator::IkeSaPurpose;
use gikev2::rekey::acknowledgement;
use gikev2::responder::RejectReason;
use gikev2::wire::message::write_unencrypted;
use gikev2::wire::{Message, Payload, Spi, VendorId};
use proptest::prelude::*;
use test_support::SeededEntropy;

use crate::support::group::{
    NO_FRAGMENTATION, ed25519_private_key, example_rekey, registered_member,
};
use crate::support::{Pair, member_address, member_config, server_config};

/// A single modification of a datagram.
#[derive(Debug, Clone)]
enum Mutation {
    Flip(usize, u8),
    Set(usize, u8),
    Truncate(usize),
    Insert(usize, Vec<u8>),
    Repeat(usize, usize),
    /// Sets the header's Length field to the datagram's length.
    FixLength,
}

fn mutation() -> impl Strategy<Value = Mutation> {
    prop_oneof![
        (any::<usize>(), 0u8..8).prop_map(|(at, bit)| Mutation::Flip(at, bit)),
        (any::<usize>(), any::<u8>()).prop_map(|(at, value)| Mutation::Set(at, value)),
        any::<usize>().prop_map(Mutation::Truncate),
        (any::<usize>(), prop::collection::vec(any::<u8>(), 0..40))
            .prop_map(|(at, bytes)| Mutation::Insert(at, bytes)),
        (any::<usize>(), any::<usize>()).prop_map(|(at, length)| Mutation::Repeat(at, length)),
        Just(Mutation::FixLength),
    ]
}

fn mutate(datagram: &mut Vec<u8>, mutation: &Mutation) {
    let length = datagram.len();
    if length == 0 {
        return;
    }
    match mutation {
        Mutation::Flip(at, bit) => datagram[at % length] ^= 1 << bit,
        Mutation::Set(at, value) => datagram[at % length] = *value,
        Mutation::Truncate(at) => datagram.truncate(at % length),
        Mutation::Insert(at, bytes) => {
            let at = at % length;
            datagram.splice(at..at, bytes.iter().copied());
        }
        Mutation::Repeat(at, count) => {
            let at = at % length;
            let count = count % 64;
            let piece: Vec<u8> = datagram[at..(at + count).min(length)].to_vec();
            datagram.extend(piece);
        }
        Mutation::FixLength => {
            if let (Ok(total), Some(field)) = (u32::try_from(length), datagram.get_mut(24..28)) {
                field.copy_from_slice(&total.to_be_bytes());
            }
        }
    }
}

fn config_with_small_limits() -> gikev2::responder::Config {
    let mut server = server_config();
    server.limits.max_half_open = 20;
    server.limits.max_half_open_per_source = 8;
    server.limits.cookie_threshold = 1000;
    server.limits.cookie_threshold_per_source = 1000;
    server
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn arbitrary_bytes_create_no_state(datagrams in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..400), 1..20)) {
        let mut pair = Pair::new(member_config(), config_with_small_limits());
        pair.drain_outputs();
        for datagram in &datagrams {
            pair.inject_to_server(member_address(), datagram);
            pair.inject_to_member(datagram);
            let _ = acknowledgement::parse(datagram);
        }
        prop_assert_eq!(pair.server.ike_sa_counts(), (0, 0));
        pair.expect_registration();
    }

    /// Sends a plausible header followed by an arbitrary payload chain.
    #[test]
    fn tolerates_arbitrary_payload_chains(
        exchange in prop::sample::select(vec![34u8, 35, 36, 37, 39, 40, 41, 42, 43, 44, 240]),
        flags in any::<u8>(),
        first in any::<u8>(),
        chain in prop::collection::vec(any::<u8>(), 0..300),
        zero_responder in any::<bool>(),
    ) {
        let mut datagram = vec![7; 8];
        datagram.extend([if zero_responder { 0 } else { 9 }; 8]);
        datagram.extend([first, 0x20, exchange, flags]);
        datagram.extend([0; 4]);
        let length = u32::try_from(28 + chain.len()).expect("short");
        datagram.extend(length.to_be_bytes());
        datagram.extend(&chain);
        let mut pair = Pair::new(member_config(), config_with_small_limits());
        pair.drain_outputs();
        pair.inject_to_server(member_address(), &datagram);
        pair.inject_to_member(&datagram);
        prop_assert!(pair.server.ike_sa_counts().0 <= 1);
        pair.expect_registration();
    }

    /// Injects mutated copies of genuine messages during a registration, which must still succeed.
    #[test]
    fn mutated_traffic_does_not_disturb_a_registration(
        seed in any::<u64>(),
        mutations in prop::collection::vec(mutation(), 1..6),
    ) {
        let mut pair = Pair::with_seed(member_config(), config_with_small_limits(), 42);
        let mut rng = SeededEntropy::new(seed);
        let other_address = SocketAddr::from(([203, 0, 113, 1], 848));
        for _ in 0..60 {
            pair.run_for(Duration::from_millis(1));
            let Some(index) = pair.wire.len().checked_sub(1) else { continue };
            let chosen = usize::try_from(rng.random_below(index as u64 + 1)).expect("small");
            let packet = pair.wire[chosen].clone();
            let mut payload = packet.payload.clone();
            for mutation in &mutations {
                mutate(&mut payload, mutation);
            }
            if payload == packet.payload {
                continue;
            }
            if packet.to_server {
                pair.inject_to_server(other_address, &payload);
            } else if payload.get(18) != Some(&34) {
                // Skip IKE_SA_INIT responses: they are unauthenticated, so the member cannot detect
                // a modified key. All later messages are authenticated.
                pair.inject_to_member(&payload);
            }
        }
        let registration = pair.expect_registration();
        prop_assert!(registration.data[0].1 == crate::support::grants::data_material());
        let (all, half_open) = pair.server.ike_sa_counts();
        prop_assert!(half_open <= 20 && all <= 30);
    }

    /// A mutated rekey must not change the member's state.
    #[test]
    fn rejects_mutated_rekeys(mutations in prop::collection::vec(mutation(), 1..5), fragmented in any::<bool>()) {
        let signer = ed25519_private_key();
        let (pair, mut receiver) = registered_member(&signer, 5);
        let size = if fragmented { 548 } else { NO_FRAGMENTATION };
        let genuine = example_rekey(5, &signer, size);
        let mut forged = genuine[0].clone();
        for mutation in &mutations {
            mutate(&mut forged, mutation);
        }
        prop_assume!(forged != genuine[0]);
        prop_assert!(receiver.handle_rekey(pair.now, &forged).is_err());
        crate::support::group::expect_accepted(&mut receiver, pair.now, &genuine);
    }
}

#[test]
fn sa_init_flood_stays_within_limits() {
    let mut pair = Pair::new(member_config(), config_with_small_limits());
    let mut entropy = SeededEntropy::new(3);
    pair.drain_outputs();
    let genuine = pair.wire[0].payload.clone();
    for _ in 0..2000 {
        let mut sa_init = genuine.clone();
        entropy.fill(&mut sa_init[..8]);
        let source = SocketAddr::from((
            [203, 0, 113, u8::try_from(entropy.random_below(200)).expect("small")],
            848,
        ));
        pair.inject_to_server(source, &sa_init);
        let (all, half_open) = pair.server.ike_sa_counts();
        assert!(all <= 20 && half_open <= 20);
        while pair.server.poll_transmit().is_some() {}
        while pair.server.poll_event().is_some() {}
    }
    pair.link.loss_percent = 100;
    pair.run_for(Duration::from_secs(40));
    assert_eq!(pair.server.ike_sa_counts(), (0, 0));
}

#[test]
fn sa_init_size_limit_allows_large_keys_but_rejects_oversized_requests() {
    let mut pair = Pair::new(member_config(), config_with_small_limits());
    pair.drain_outputs();
    let genuine = pair.wire[0].payload.clone();
    let message = Message::parse(&genuine).expect("a message");
    let source = SocketAddr::from(([203, 0, 113, 1], 848));
    for (bytes, expected_sas) in [(4_000, 0), (2_500, 1)] {
        let mut payloads = message.unencrypted.clone();
        payloads.push(Payload::VendorId(VendorId(vec![0; bytes])));
        let sa_init = write_unencrypted(&message.header, &payloads).expect("a message");
        pair.inject_to_server(source, &sa_init);
        assert_eq!(pair.server.ike_sa_counts().0, expected_sas, "{bytes} more");
    }
}

#[test]
fn limits_reassembly_size_before_authentication() {
    for (spis, accepted) in [(7_000, true), (10_000, false)] {
        let mut member = member_config();
        if let IkeSaPurpose::Registration(parameters) = &mut member.purpose {
            parameters.used_traffic_keys = vec![Spi(0x1000); spis];
        }
        let mut pair = Pair::new(member, server_config());
        pair.run_for(Duration::from_secs(1));
        let rejections = pair.rejections();
        let is_malformed = |reason: &&RejectReason| matches!(reason, RejectReason::Malformed(_));
        assert_eq!(rejections.iter().any(is_malformed), !accepted);
        assert_eq!(pair.open_registrations.len(), usize::from(accepted));
        assert_eq!(pair.server.ike_sa_counts().0, usize::from(accepted));
    }
}
