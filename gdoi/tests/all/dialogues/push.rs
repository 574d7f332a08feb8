//! Tests of GROUPKEY-PUSH, from building on the key server to processing on the member.

use std::time::{Duration, Instant};

use gdoi::crypto::{Encoding, HashAlgorithm, SigningKey};
use gdoi::push::PushError;
use gdoi::push::acknowledgement;
use gdoi::push::receiver::{Accepted, Received, Receiver};
use gdoi::push::sender::{self, PushMessage};
use gdoi::wire::{Delete, GroupPolicy, KeyDownload, TekKeys};
use gikev2::wire::{Identification, RekeySpi, Spi};
use test_support::SeededEntropy;

use crate::support::group::{
    self, KEK, TEK, kek, kek_keys, kek_policy, signing_key, tek_keys, tek_policy,
};
use crate::support::{Pair, member_address, member_config, server_config};

const NEW_KEK: RekeySpi = RekeySpi([9; 16]);
const NEW_TEK: Spi = Spi(0xabcd_0001);

/// Returns the current time and a receiver that registered at sequence number 4.
fn member() -> (Instant, Receiver) {
    let mut pair = Pair::new(member_config(), server_config());
    let registration = pair.registered();
    let receiver = Receiver::from_registration(pair.now, &registration);
    (
        pair.now,
        receiver.expect("a KEK we can use").expect("a KEK"),
    )
}

fn usual() -> SigningKey {
    signing_key(HashAlgorithm::Sha256, Encoding::DigestInfo)
}

fn build(spi: RekeySpi, message: &PushMessage<'_>) -> Vec<u8> {
    sender::build(message, &kek(spi), &usual(), &mut SeededEntropy::new(3)).expect("a message")
}

fn new_tek() -> (GroupPolicy, KeyDownload) {
    let policy = GroupPolicy {
        teks: vec![tek_policy(NEW_TEK)],
        ..GroupPolicy::default()
    };
    let keys = KeyDownload {
        teks: vec![tek_keys(NEW_TEK)],
        ..KeyDownload::default()
    };
    (policy, keys)
}

fn accepted(received: Result<Received, PushError>) -> Box<Accepted> {
    match received {
        Ok(Received::Accepted(accepted)) => accepted,
        other => panic!("not accepted: {other:?}"),
    }
}

#[test]
fn a_rekey_brings_a_tek_once_and_copies_are_acknowledged_again() {
    let (now, mut member) = member();
    let (policy, keys) = new_tek();
    let datagram = build(
        KEK,
        &PushMessage {
            sequence: 5,
            deletes: &[Delete::Teks(vec![TEK])],
            update: Some((&policy, &keys)),
        },
    );
    assert!(member.owns(&datagram));
    let first = accepted(member.handle(now, &datagram));
    assert_eq!((first.spi, first.sequence), (KEK, 5));
    assert_eq!(first.policy.as_ref(), Some(&policy));
    assert!(first.keys == keys);
    assert_eq!(first.deletes.teks, [TEK]);
    assert!(!first.deletes.all_teks && !first.deletes.no_kek);

    let answer = first
        .acknowledgement
        .expect("the KEK policy requests acknowledgements");
    let parsed = acknowledgement::parse(&answer).expect("well-formed");
    assert_eq!((parsed.spi, parsed.sequence), (KEK, 5));
    let own = Identification::address(member_address().ip());
    assert_eq!(parsed.identity, own);
    assert!(parsed.verify(&kek(KEK)));
    assert!(!parsed.verify(&kek(NEW_KEK)));
    match member.handle(now, &datagram) {
        Ok(Received::Duplicate { acknowledgement }) => assert_eq!(acknowledgement, Some(answer)),
        other => panic!("not a duplicate: {other:?}"),
    }
}

#[test]
fn numbers_rise_under_each_kek_and_a_new_one_may_begin_anywhere() {
    let (now, mut member) = member();
    let (policy, keys) = new_tek();
    let tek = |spi, sequence| {
        let update = Some((&policy, &keys));
        build(
            spi,
            &PushMessage {
                sequence,
                deletes: &[],
                update,
            },
        )
    };
    for (sequence, last) in [(4, 4), (3, 4)] {
        let replayed = member.handle(now, &tek(KEK, sequence)).err();
        assert_eq!(replayed, Some(PushError::Replayed { sequence, last }));
    }
    accepted(member.handle(now, &tek(KEK, 9)));
    let (sequence, last) = (8, 9);
    let late = member.handle(now, &tek(KEK, 8)).err();
    assert_eq!(late, Some(PushError::Replayed { sequence, last }));

    // Send a new KEK under the old KEK. The signature key is omitted, so the new KEK inherits it.
    let policy = GroupPolicy {
        kek: Some(kek_policy(NEW_KEK, HashAlgorithm::Sha256)),
        ..GroupPolicy::default()
    };
    let keys = KeyDownload {
        kek: Some(kek_keys(NEW_KEK, false)),
        ..KeyDownload::default()
    };
    let update = Some((&policy, &keys));
    let message = PushMessage {
        sequence: 10,
        deletes: &[],
        update,
    };
    let unknown = member.handle(now, &tek(NEW_KEK, 0)).err();
    assert_eq!(unknown, Some(PushError::UnknownSpi));
    let new = accepted(member.handle(now, &build(KEK, &message)));
    assert_eq!(new.new_kek, Some(NEW_KEK));
    assert_eq!(member.current().map(|(spi, _)| spi), Some(NEW_KEK));
    let first = accepted(member.handle(now, &tek(NEW_KEK, 0)));
    assert_eq!(first.sequence, 0);
    // The old KEK remains usable until it is deleted.
    accepted(member.handle(now, &tek(KEK, 11)));
    let deletes = [Delete::Keks(vec![KEK])];
    let message = PushMessage {
        sequence: 1,
        deletes: &deletes,
        update: None,
    };
    let deleted = accepted(member.handle(now, &build(NEW_KEK, &message)));
    assert!(!deleted.deletes.no_kek);
    let gone = member.handle(now, &tek(KEK, 12)).err();
    assert_eq!(gone, Some(PushError::UnknownSpi));
}

#[test]
fn a_clean_slate_is_acknowledged_and_leaves_no_kek() {
    let (now, mut member) = member();
    let deletes = [
        Delete::Teks(vec![Spi::ZERO]),
        Delete::Keks(vec![RekeySpi::ZERO]),
    ];
    let message = PushMessage {
        sequence: 5,
        deletes: &deletes,
        update: None,
    };
    let datagram = build(KEK, &message);
    let all = accepted(member.handle(now, &datagram));
    assert!(all.deletes.all_teks && all.deletes.no_kek);
    assert!(all.acknowledgement.is_some());
    assert_eq!(member.current(), None);
    let copy = member.handle(now, &datagram);
    assert!(matches!(
        copy,
        Ok(Received::Duplicate {
            acknowledgement: Some(_)
        })
    ));
}

#[test]
fn no_changed_bit_is_accepted_or_uses_up_a_number() {
    let (now, mut member) = member();
    let (policy, keys) = new_tek();
    let update = Some((&policy, &keys));
    let message = PushMessage {
        sequence: 5,
        deletes: &[],
        update,
    };
    let datagram = build(KEK, &message);
    for at in (0..datagram.len()).step_by(3) {
        let mut damaged = datagram.clone();
        damaged[at] ^= 0x40;
        let received = member.handle(now, &damaged);
        assert!(received.is_err(), "byte {at}: {received:?}");
    }
    accepted(member.handle(now, &datagram));
}

#[test]
fn signatures_are_accepted_in_the_hash_of_the_policy_and_by_its_key_only() {
    let (now, mut member) = member();
    let deletes = [Delete::Teks(vec![TEK])];
    let signed = |sequence, key: &SigningKey| {
        let message = PushMessage {
            sequence,
            deletes: &deletes,
            update: None,
        };
        sender::build(&message, &kek(KEK), key, &mut SeededEntropy::new(4)).expect("a message")
    };
    let sha1 = |encoding| signing_key(HashAlgorithm::Sha1, encoding);
    for encoding in [Encoding::DigestInfo, Encoding::BareHash] {
        let refused = member.handle(now, &signed(5, &sha1(encoding))).err();
        assert_eq!(refused, Some(PushError::Signature));
    }
    let bare = signing_key(HashAlgorithm::Sha256, Encoding::BareHash);
    accepted(member.handle(now, &signed(5, &bare)));

    let policy = GroupPolicy {
        kek: Some(kek_policy(NEW_KEK, HashAlgorithm::Sha1)),
        ..GroupPolicy::default()
    };
    let keys = KeyDownload {
        kek: Some(kek_keys(NEW_KEK, true)),
        ..KeyDownload::default()
    };
    let update = Some((&policy, &keys));
    let message = PushMessage {
        sequence: 6,
        deletes: &[],
        update,
    };
    accepted(member.handle(now, &build(KEK, &message)));
    for (sequence, encoding) in [(1, Encoding::DigestInfo), (2, Encoding::BareHash)] {
        let message = PushMessage {
            sequence,
            deletes: &deletes,
            update: None,
        };
        let (kek, key) = (kek(NEW_KEK), sha1(encoding));
        let datagram = sender::build(&message, &kek, &key, &mut SeededEntropy::new(5));
        accepted(member.handle(now, &datagram.expect("a message")));
    }
}

#[test]
fn a_registration_that_raced_with_a_rekey_does_not_turn_it_back() {
    let mut pair = Pair::new(member_config(), server_config());
    let registration = pair.registered();
    let now = pair.now;
    let mut member = Receiver::from_registration(now, &registration)
        .expect("a KEK we can use")
        .expect("a KEK");
    let deletes = [Delete::Teks(vec![TEK])];
    let message = |sequence| PushMessage {
        sequence,
        deletes: &deletes,
        update: None,
    };
    accepted(member.handle(now, &build(KEK, &message(6))));
    member
        .handle_registration(now, &registration)
        .expect("the same KEK");
    let late = member.handle(now, &build(KEK, &message(5))).err();
    let (sequence, last) = (5, 6);
    assert_eq!(late, Some(PushError::Replayed { sequence, last }));

    let deletes = [Delete::Keks(vec![KEK])];
    let message = PushMessage {
        sequence: 7,
        deletes: &deletes,
        update: None,
    };
    accepted(member.handle(now, &build(KEK, &message)));
    let again = member.handle_registration(now, &registration);
    again.expect("the same KEK");
    assert_eq!(member.current(), None);
}

#[test]
fn a_kek_ends_with_its_lifetime_but_for_a_late_copy() {
    let (now, mut member) = member();
    let end = now + Duration::from_secs(86_400);
    assert_eq!(member.current(), Some((KEK, end)));
    let deletes = [Delete::Teks(vec![TEK])];
    let message = |sequence| PushMessage {
        sequence,
        deletes: &deletes,
        update: None,
    };
    accepted(member.handle(end + Duration::from_secs(20), &build(KEK, &message(5))));
    let (due, _) = member.poll_timeout().expect("an end");
    let too_late = member.handle(due, &build(KEK, &message(6))).err();
    assert_eq!(too_late, Some(PushError::UnknownSpi));
    member.handle_timeout(due);
    assert_eq!(member.current(), None);
    assert_eq!(member.poll_timeout(), None);
}

type Spoil = fn(&mut GroupPolicy, &mut KeyDownload);

#[test]
fn keys_that_do_not_fit_are_never_sent() {
    let cases: [(&str, Spoil); 5] = [
        ("must match the TEK policy", |_, keys| {
            keys.teks[0].encryption = gikev2::Secret::new(vec![1; 20]);
        }),
        ("has no matching policy", |policy, _| policy.teks.clear()),
        ("must not have the same key", |policy, keys| {
            policy.teks.push(tek_policy(TEK));
            let encryption = keys.teks[0].encryption.duplicate();
            keys.teks.push(TekKeys {
                encryption,
                ..tek_keys(TEK)
            });
        }),
        ("a rekey must not carry Sender-IDs", |_, keys| {
            keys.sender_ids = group::keys().sender_ids;
        }),
        // A member that creates one SA per policy would reuse IVs.
        ("unique among the SA TEK payloads", |policy, _| {
            policy.teks.push(policy.teks[0].clone());
        }),
    ];
    for (rule, spoil) in cases {
        let (mut policy, mut keys) = new_tek();
        spoil(&mut policy, &mut keys);
        let message = PushMessage {
            sequence: 1,
            deletes: &[],
            update: Some((&policy, &keys)),
        };
        let built = sender::build(&message, &kek(KEK), &usual(), &mut SeededEntropy::new(1));
        let error = built.expect_err(rule).to_string();
        assert!(error.contains(rule), "{error}");
    }
}
