//! Tests of GROUPKEY-PUSH, from building on the key server to processing on the member.

use std::time::{Duration, Instant};

use gdoi::crypto::{DigestEncoding, HashAlgorithm, SigningKey};
use gdoi::push::PushError;
use gdoi::push::acknowledgement;
use gdoi::push::receiver::{AcceptedPush, PushOutcome, Receiver};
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
fn registered_member() -> (Instant, Receiver) {
    let mut pair = Pair::new(member_config(), server_config());
    let registration = pair.expect_registration();
    let receiver = Receiver::from_registration(pair.now, &registration);
    (pair.now, receiver.expect("a KEK we can use").expect("a KEK"))
}

fn default_signing_key() -> SigningKey {
    signing_key(HashAlgorithm::Sha256, DigestEncoding::DigestInfo)
}

fn build(spi: RekeySpi, message: &PushMessage<'_>) -> Vec<u8> {
    sender::build_datagram(message, &kek(spi), &default_signing_key(), &mut SeededEntropy::new(3))
        .expect("a message")
}

fn new_tek() -> (GroupPolicy, KeyDownload) {
    let policy = GroupPolicy { teks: vec![tek_policy(NEW_TEK)], ..GroupPolicy::default() };
    let keys = KeyDownload { teks: vec![tek_keys(NEW_TEK)], ..KeyDownload::default() };
    (policy, keys)
}

fn expect_accepted(received: Result<PushOutcome, PushError>) -> Box<AcceptedPush> {
    match received {
        Ok(PushOutcome::Accepted(accepted)) => accepted,
        other => panic!("not accepted: {other:?}"),
    }
}

#[test]
fn applies_rekey_once_and_acknowledges_duplicates() {
    let (now, mut member) = registered_member();
    let (policy, keys) = new_tek();
    let datagram = build(
        KEK,
        &PushMessage {
            sequence: 5,
            deletes: &[Delete::Teks(vec![TEK])],
            update: Some((&policy, &keys)),
        },
    );
    assert!(member.matches_message_spi(&datagram));
    let first = expect_accepted(member.handle_message(now, &datagram));
    assert_eq!((first.spi, first.sequence), (KEK, 5));
    assert_eq!(first.policy.as_ref(), Some(&policy));
    assert!(first.keys == keys);
    assert_eq!(first.deletes.teks, [TEK]);
    assert!(!first.deletes.all_teks && !first.deletes.no_kek);

    let ack = first.acknowledgement.expect("the KEK policy requests acknowledgements");
    let parsed = acknowledgement::parse(&ack).expect("well-formed");
    assert_eq!((parsed.spi, parsed.sequence), (KEK, 5));
    let identity = Identification::from_ip_address(member_address().ip());
    assert_eq!(parsed.identity, identity);
    assert!(parsed.verify(&kek(KEK)));
    assert!(!parsed.verify(&kek(NEW_KEK)));
    match member.handle_message(now, &datagram) {
        Ok(PushOutcome::Duplicate { acknowledgement }) => assert_eq!(acknowledgement, Some(ack)),
        other => panic!("not a duplicate: {other:?}"),
    }
}

#[test]
fn tracks_sequence_numbers_per_kek() {
    let (now, mut member) = registered_member();
    let (policy, keys) = new_tek();
    let tek = |spi, sequence| {
        let update = Some((&policy, &keys));
        build(spi, &PushMessage { sequence, deletes: &[], update })
    };
    for (sequence, last) in [(4, 4), (3, 4)] {
        let replayed = member.handle_message(now, &tek(KEK, sequence)).err();
        assert_eq!(replayed, Some(PushError::Replayed { sequence, last }));
    }
    expect_accepted(member.handle_message(now, &tek(KEK, 9)));
    let sequence = 8;
    let last = 9;
    let late = member.handle_message(now, &tek(KEK, 8)).err();
    assert_eq!(late, Some(PushError::Replayed { sequence, last }));

    // Send a new KEK under the old KEK. The signature key is omitted, so the new KEK inherits it.
    let policy = GroupPolicy {
        kek: Some(kek_policy(NEW_KEK, HashAlgorithm::Sha256)),
        ..GroupPolicy::default()
    };
    let keys = KeyDownload { kek: Some(kek_keys(NEW_KEK, false)), ..KeyDownload::default() };
    let update = Some((&policy, &keys));
    let message = PushMessage { sequence: 10, deletes: &[], update };
    let unknown = member.handle_message(now, &tek(NEW_KEK, 0)).err();
    assert_eq!(unknown, Some(PushError::UnknownSpi));
    let new = expect_accepted(member.handle_message(now, &build(KEK, &message)));
    assert_eq!(new.new_kek, Some(NEW_KEK));
    assert_eq!(member.active_kek().map(|(spi, _)| spi), Some(NEW_KEK));
    let first = expect_accepted(member.handle_message(now, &tek(NEW_KEK, 0)));
    assert_eq!(first.sequence, 0);
    // The old KEK remains usable until it is deleted.
    expect_accepted(member.handle_message(now, &tek(KEK, 11)));
    let deletes = [Delete::Keks(vec![KEK])];
    let message = PushMessage { sequence: 1, deletes: &deletes, update: None };
    let deleted = expect_accepted(member.handle_message(now, &build(NEW_KEK, &message)));
    assert!(!deleted.deletes.no_kek);
    let gone = member.handle_message(now, &tek(KEK, 12)).err();
    assert_eq!(gone, Some(PushError::UnknownSpi));
}

#[test]
fn delete_all_is_acknowledged_and_removes_every_kek() {
    let (now, mut member) = registered_member();
    let deletes = [Delete::Teks(vec![Spi::ZERO]), Delete::Keks(vec![RekeySpi::ZERO])];
    let message = PushMessage { sequence: 5, deletes: &deletes, update: None };
    let datagram = build(KEK, &message);
    let all = expect_accepted(member.handle_message(now, &datagram));
    assert!(all.deletes.all_teks && all.deletes.no_kek);
    assert!(all.acknowledgement.is_some());
    assert_eq!(member.active_kek(), None);
    let copy = member.handle_message(now, &datagram);
    assert!(matches!(copy, Ok(PushOutcome::Duplicate { acknowledgement: Some(_) })));
}

#[test]
fn rejects_corrupted_push_without_consuming_sequence_number() {
    let (now, mut member) = registered_member();
    let (policy, keys) = new_tek();
    let update = Some((&policy, &keys));
    let message = PushMessage { sequence: 5, deletes: &[], update };
    let datagram = build(KEK, &message);
    for offset in (0..datagram.len()).step_by(3) {
        let mut corrupted = datagram.clone();
        corrupted[offset] ^= 0x40;
        let received = member.handle_message(now, &corrupted);
        assert!(received.is_err(), "byte {offset}: {received:?}");
    }
    expect_accepted(member.handle_message(now, &datagram));
}

#[test]
fn signature_must_use_hash_from_kek_policy() {
    let (now, mut member) = registered_member();
    let deletes = [Delete::Teks(vec![TEK])];
    let signed = |sequence, key: &SigningKey| {
        let message = PushMessage { sequence, deletes: &deletes, update: None };
        sender::build_datagram(&message, &kek(KEK), key, &mut SeededEntropy::new(4))
            .expect("a message")
    };
    let sha1 = |encoding| signing_key(HashAlgorithm::Sha1, encoding);
    for encoding in [DigestEncoding::DigestInfo, DigestEncoding::BareHash] {
        let error = member.handle_message(now, &signed(5, &sha1(encoding))).err();
        assert_eq!(error, Some(PushError::Signature));
    }
    let bare = signing_key(HashAlgorithm::Sha256, DigestEncoding::BareHash);
    expect_accepted(member.handle_message(now, &signed(5, &bare)));

    let policy = GroupPolicy {
        kek: Some(kek_policy(NEW_KEK, HashAlgorithm::Sha1)),
        ..GroupPolicy::default()
    };
    let keys = KeyDownload { kek: Some(kek_keys(NEW_KEK, true)), ..KeyDownload::default() };
    let update = Some((&policy, &keys));
    let message = PushMessage { sequence: 6, deletes: &[], update };
    expect_accepted(member.handle_message(now, &build(KEK, &message)));
    for (sequence, encoding) in [(1, DigestEncoding::DigestInfo), (2, DigestEncoding::BareHash)] {
        let message = PushMessage { sequence, deletes: &deletes, update: None };
        let kek = kek(NEW_KEK);
        let key = sha1(encoding);
        let datagram = sender::build_datagram(&message, &kek, &key, &mut SeededEntropy::new(5));
        expect_accepted(member.handle_message(now, &datagram.expect("a message")));
    }
}

#[test]
fn stale_registration_does_not_roll_back_replay_state() {
    let mut pair = Pair::new(member_config(), server_config());
    let registration = pair.expect_registration();
    let now = pair.now;
    let mut member =
        Receiver::from_registration(now, &registration).expect("a KEK we can use").expect("a KEK");
    let deletes = [Delete::Teks(vec![TEK])];
    let message = |sequence| PushMessage { sequence, deletes: &deletes, update: None };
    expect_accepted(member.handle_message(now, &build(KEK, &message(6))));
    member.apply_registration(now, &registration).expect("the same KEK");
    let late = member.handle_message(now, &build(KEK, &message(5))).err();
    let sequence = 5;
    let last = 6;
    assert_eq!(late, Some(PushError::Replayed { sequence, last }));

    let deletes = [Delete::Keks(vec![KEK])];
    let message = PushMessage { sequence: 7, deletes: &deletes, update: None };
    expect_accepted(member.handle_message(now, &build(KEK, &message)));
    let again = member.apply_registration(now, &registration);
    again.expect("the same KEK");
    assert_eq!(member.active_kek(), None);
}

#[test]
fn expired_kek_is_usable_only_during_retention() {
    let (now, mut member) = registered_member();
    let end = now + Duration::from_secs(86_400);
    assert_eq!(member.active_kek(), Some((KEK, end)));
    let deletes = [Delete::Teks(vec![TEK])];
    let message = |sequence| PushMessage { sequence, deletes: &deletes, update: None };
    expect_accepted(member.handle_message(end + Duration::from_secs(20), &build(KEK, &message(5))));
    let (due, _) = member.poll_timeout().expect("an end");
    let too_late = member.handle_message(due, &build(KEK, &message(6))).err();
    assert_eq!(too_late, Some(PushError::UnknownSpi));
    member.handle_timeout(due);
    assert_eq!(member.active_kek(), None);
    assert_eq!(member.poll_timeout(), None);
}

type Mutation = fn(&mut GroupPolicy, &mut KeyDownload);

#[test]
fn build_rejects_keys_that_violate_policy() {
    let cases: [(&str, Mutation); 5] = [
        ("do not match the TEK policy", |_, keys| {
            keys.teks[0].encryption = gikev2::Secret::new(vec![1; 20]);
        }),
        ("that is not in the policy", |policy, _| policy.teks.clear()),
        ("have the same key", |policy, keys| {
            policy.teks.push(tek_policy(TEK));
            let encryption = keys.teks[0].encryption.clone_secret();
            keys.teks.push(TekKeys { encryption, ..tek_keys(TEK) });
        }),
        ("the rekey contains Sender-IDs", |_, keys| {
            keys.sender_ids = group::keys().sender_ids;
        }),
        // A member that creates one SA per policy would reuse IVs.
        ("unique among the SA TEK payloads", |policy, _| {
            policy.teks.push(policy.teks[0].clone());
        }),
    ];
    for (rule, mutate) in cases {
        let (mut policy, mut keys) = new_tek();
        mutate(&mut policy, &mut keys);
        let message = PushMessage { sequence: 1, deletes: &[], update: Some((&policy, &keys)) };
        let built = sender::build_datagram(
            &message,
            &kek(KEK),
            &default_signing_key(),
            &mut SeededEntropy::new(1),
        );
        let error = built.expect_err(rule).to_string();
        assert!(error.contains(rule), "{error}");
    }
}
