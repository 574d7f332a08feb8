//! Tests of authenticated GSA_REKEY content: new Rekey SAs, signing key changes, deletions and rule
//! violations.

use std::time::{Duration, Instant};

use gikev2::Secret;
use gikev2::crypto::signature::Signer;
use gikev2::rekey::RekeyError;
use gikev2::rekey::receiver::{Receiver, RekeyOutcome};
use gikev2::rekey::sender::{KeyUpdate, NewRekeySaKey};
use gikev2::wire::{
    Delete, GroupSecurityAssociation, Notify, NotifyType, RekeySpi, SaPolicy, Spi, Transform,
};

use crate::support::grants::{self, sequential_key};
use crate::support::group::{
    NO_FRAGMENTATION, SECOND_REKEY_SPI, build_rekey, delete_data, ed25519_private_key,
    example_rekey, expect_accepted, new_data_sa, registered_member, rekey_sa_keys,
};
use crate::support::pki::{KeyType, private_key};

fn expect_rejected(receiver: &mut Receiver, now: Instant, datagram: &[u8]) -> RekeyError {
    match receiver.handle_rekey(now, datagram) {
        Err(error) => error,
        Ok(other) => panic!("{other:?}"),
    }
}

/// Builds a rekey on the first Rekey SA that installs the second Rekey SA with `material`.
fn build_successor_rekey(message_id: u32, material: &Secret, signer: &dyn Signer) -> Vec<u8> {
    let gsa = GroupSecurityAssociation {
        policies: vec![SaPolicy::Rekey(grants::rekey_policy(SECOND_REKEY_SPI, None))],
        group_wide: Some(grants::group_wide(false)),
    };
    let keys = KeyUpdate {
        rekey: Some((SECOND_REKEY_SPI, NewRekeySaKey::Plain(material))),
        ..KeyUpdate::default()
    };
    build_rekey(message_id, Some(&gsa), keys, &[], signer)
}

#[test]
fn new_rekey_sa_replaces_old_after_deactivation_delay() {
    let signer = ed25519_private_key();
    let (pair, mut receiver) = registered_member(&signer, 0);
    let material = sequential_key(0x55, 68);
    let change = build_successor_rekey(0, &material, &signer);
    let message = expect_accepted(&mut receiver, pair.now, std::slice::from_ref(&change));
    assert_eq!(message.new_rekey, Some(SECOND_REKEY_SPI));
    assert_eq!(receiver.active_spi(), Some(SECOND_REKEY_SPI));

    // The old Rekey SA accepts new messages until the deactivation delay (DTD) ends. After that it
    // only recognizes duplicates.
    expect_accepted(
        &mut receiver,
        pair.now + Duration::from_secs(1),
        &example_rekey(1, &signer, NO_FRAGMENTATION),
    );
    let late = pair.now + Duration::from_secs(21);
    let error =
        expect_rejected(&mut receiver, late, &example_rekey(2, &signer, NO_FRAGMENTATION)[0]);
    assert_eq!(error, RekeyError::UnknownSpi { announced: false });
    assert!(matches!(
        receiver.handle_rekey(late, &example_rekey(1, &signer, NO_FRAGMENTATION)[0]),
        Ok(RekeyOutcome::Duplicate { acknowledgement: Some(_) })
    ));

    // Message IDs restart at zero on the new Rekey SA.
    let gsa = new_data_sa(Spi(0xc0ff_ee03));
    let key = sequential_key(7, 36);
    let rekey_on_new_sa = gikev2::rekey::sender::RekeyMessage {
        spi: SECOND_REKEY_SPI,
        message_id: 0,
        gsa: Some(&gsa),
        keys: KeyUpdate { data: vec![(Spi(0xc0ff_ee03), &key)], ..KeyUpdate::default() },
        deletes: &[],
        notifies: &[],
    };
    let datagrams =
        gikev2::rekey::sender::build(&rekey_on_new_sa, &rekey_sa_keys(&material), &signer, None)
            .expect("a message");
    expect_accepted(&mut receiver, late, &datagrams);
    receiver.handle_timeout(late + Duration::from_secs(120));
    assert!(!receiver.matches_message_spi(&change), "the old Rekey SA must be removed");
}

#[test]
fn rekey_can_change_signing_key_but_not_algorithm() {
    let signer = ed25519_private_key();
    let (pair, mut receiver) = registered_member(&signer, 0);
    let other = private_key(KeyType::Ed25519);
    let rsa = private_key(KeyType::RsaPss);
    let gsa = new_data_sa(Spi(0xc0ff_ee02));
    let key = sequential_key(7, 36);
    let update_with = |auth_key| KeyUpdate {
        data: vec![(Spi(0xc0ff_ee02), &key)],
        auth_key: Some(auth_key),
        ..KeyUpdate::default()
    };
    let bad = build_rekey(0, Some(&gsa), update_with(rsa.public_key_spki()), &[], &signer);
    assert!(matches!(expect_rejected(&mut receiver, pair.now, &bad), RekeyError::Content(_)));
    let good = build_rekey(1, Some(&gsa), update_with(other.public_key_spki()), &[], &signer);
    expect_accepted(&mut receiver, pair.now, &[good]);
    let old = example_rekey(2, &signer, NO_FRAGMENTATION);
    assert!(matches!(expect_rejected(&mut receiver, pair.now, &old[0]), RekeyError::Signature(_)));
    expect_accepted(&mut receiver, pair.now, &example_rekey(2, &other, NO_FRAGMENTATION));
}

#[test]
fn rejects_rekey_with_transport_mode() {
    let signer = ed25519_private_key();
    let (pair, mut receiver) = registered_member(&signer, 0);
    let gsa = new_data_sa(Spi(0xc0ff_ee02));
    let key = sequential_key(7, 36);
    let mut rekey = |message_id, notifies: &[Notify]| {
        let message = gikev2::rekey::sender::RekeyMessage {
            spi: grants::REKEY_SPI,
            message_id,
            gsa: Some(&gsa),
            keys: KeyUpdate { data: vec![(Spi(0xc0ff_ee02), &key)], ..KeyUpdate::default() },
            deletes: &[],
            notifies,
        };
        let keys = rekey_sa_keys(&grants::rekey_material());
        let datagrams = gikev2::rekey::sender::build(&message, &keys, &signer, None);
        receiver.handle_rekey(pair.now, &datagrams.expect("a message")[0])
    };
    match rekey(0, &[Notify::without_data(NotifyType::USE_TRANSPORT_MODE)]) {
        Err(RekeyError::Content(rule)) => assert!(rule.contains("transport mode"), "{rule}"),
        other => panic!("{other:?}"),
    }
    assert!(matches!(rekey(1, &[]), Ok(RekeyOutcome::Accepted(_))));
}

#[test]
fn handles_every_kind_of_delete() {
    let signer = ed25519_private_key();
    let (pair, mut receiver) = registered_member(&signer, 0);
    let mut delete = |message_id, deletes: &[Delete]| {
        let datagram = build_rekey(message_id, None, KeyUpdate::default(), deletes, &signer);
        expect_accepted(&mut receiver, pair.now, &[datagram]).deletes.clone()
    };
    let named = delete(0, &[delete_data(grants::DATA_SPI)]);
    assert_eq!(
        (named.data, named.all_data, named.excluded),
        (vec![grants::DATA_SPI], false, false)
    );
    let all = delete(1, &[Delete::for_all_data_sas()]);
    assert_eq!((all.data, all.all_data, all.excluded), (vec![], true, false));
    let ike = delete(2, &[Delete::IkeSa]);
    assert_eq!(
        (ike.data, ike.all_data, ike.excluded),
        (vec![], false, false),
        "an IKE SA delete in a rekey must be ignored"
    );
    let exclusion = delete(3, &[Delete::for_all_data_sas(), Delete::new_member_exclusion()]);
    assert_eq!((exclusion.data, exclusion.all_data, exclusion.excluded), (vec![], true, true));
}

#[test]
fn the_whole_gsa_can_be_deleted_at_once() {
    let signer = ed25519_private_key();
    let (pair, mut receiver) = registered_member(&signer, 0);
    let datagram = build_rekey(0, None, KeyUpdate::default(), &[Delete::Everything], &signer);
    let message = expect_accepted(&mut receiver, pair.now, &[datagram]);
    assert!(message.deletes.all_data && message.deletes.excluded);
    assert_eq!(receiver.active_spi(), None);
    let next = example_rekey(1, &signer, NO_FRAGMENTATION);
    assert!(matches!(
        expect_rejected(&mut receiver, pair.now, &next[0]),
        RekeyError::UnknownSpi { .. }
    ));
}

#[test]
fn authenticated_rekey_with_invalid_content_is_not_applied() {
    let signer = ed25519_private_key();
    let (pair, mut receiver) = registered_member(&signer, 0);
    let spi = Spi(0xc0ff_ee02);
    let key = sequential_key(7, 36);
    let short = sequential_key(7, 32);
    let material = sequential_key(0x55, 68);
    let plain = || new_data_sa(spi);
    let data = || KeyUpdate { data: vec![(spi, &key)], ..KeyUpdate::default() };
    let rekey_gsa = |algorithm: Option<&[u8]>, spi: RekeySpi| GroupSecurityAssociation {
        policies: vec![SaPolicy::Rekey(grants::rekey_policy(spi, algorithm))],
        group_wide: None,
    };
    let rekey = |spi| KeyUpdate {
        rekey: Some((spi, NewRekeySaKey::Plain(&material))),
        ..KeyUpdate::default()
    };

    let mut with_bits = plain();
    with_bits.group_wide = Some(grants::group_wide(true));
    let mut no_lifetime = plain();
    let mut esn = plain();
    let mut doubled = plain();
    doubled.policies.push(SaPolicy::Data(grants::data_policy(spi)));
    if let Some(SaPolicy::Data(policy)) = no_lifetime.policies.first_mut() {
        policy.lifetime_seconds = None;
    }
    if let Some(SaPolicy::Data(policy)) = esn.policies.first_mut() {
        policy.transforms[1] = Transform::new_sequence_numbers(gikev2::wire::SequenceNumbersId(1));
    }
    let other_key = || gikev2::wire::WrappedKey { key_id: 0, kwk_id: 9, encrypted: vec![0; 40] };
    let cases: Vec<(&str, GroupSecurityAssociation, KeyUpdate<'_>)> = vec![
        ("GWP_SENDER_ID_BITS", with_bits, data()),
        ("no lifetime", no_lifetime, data()),
        ("64-bit sequence numbers", esn, data()),
        ("a policy twice", doubled, data()),
        ("a policy without key", plain(), KeyUpdate::default()),
        ("a key without policy", rekey_gsa(None, SECOND_REKEY_SPI), data()),
        (
            "a key without salt",
            plain(),
            KeyUpdate { data: vec![(spi, &short)], ..KeyUpdate::default() },
        ),
        ("GCAUTH", rekey_gsa(Some(grants::ED25519), SECOND_REKEY_SPI), rekey(SECOND_REKEY_SPI)),
        (
            "the SPI of the carrying Rekey SA",
            rekey_gsa(None, grants::REKEY_SPI),
            rekey(grants::REKEY_SPI),
        ),
        ("keys of another Rekey SA", rekey_gsa(None, SECOND_REKEY_SPI), rekey(RekeySpi([7; 16]))),
        ("half an SPI", rekey_gsa(None, RekeySpi([0; 16])), rekey(RekeySpi([0; 16]))),
        (
            "a WRAP_KEY without Key ID",
            plain(),
            KeyUpdate { wrap_keys: vec![other_key()], ..data() },
        ),
    ];
    let mut message_id = 0;
    for (label, gsa, keys) in cases {
        let datagram = build_rekey(message_id, Some(&gsa), keys, &[], &signer);
        let error = expect_rejected(&mut receiver, pair.now, &datagram);
        assert!(
            matches!(error, RekeyError::Content(_) | RekeyError::Unreadable(_)),
            "{label}: {error:?}"
        );
        message_id += 1;
    }
    let empty = build_rekey(message_id, None, KeyUpdate::default(), &[], &signer);
    assert!(matches!(expect_rejected(&mut receiver, pair.now, &empty), RekeyError::Content(_)));
    assert_eq!(receiver.active_spi(), Some(grants::REKEY_SPI));
    expect_accepted(
        &mut receiver,
        pair.now,
        &example_rekey(message_id + 1, &signer, NO_FRAGMENTATION),
    );
}

#[test]
fn rekey_may_repeat_policy_of_its_own_rekey_sa() {
    let signer = ed25519_private_key();
    let (pair, mut receiver) = registered_member(&signer, 0);
    let spi = gikev2::wire::Spi(0x2222);
    let material = sequential_key(0x40, 36);
    let gsa = GroupSecurityAssociation {
        policies: vec![
            SaPolicy::Rekey(grants::rekey_policy(grants::REKEY_SPI, None)),
            SaPolicy::Data(grants::data_policy(spi)),
        ],
        group_wide: None,
    };
    let keys = KeyUpdate { data: vec![(spi, &material)], ..KeyUpdate::default() };
    let datagram = build_rekey(0, Some(&gsa), keys, &[], &signer);
    let message = expect_accepted(&mut receiver, pair.now, &[datagram]);
    assert_eq!((message.data.len(), message.new_rekey), (1, None));
    assert_eq!(receiver.active_spi(), Some(grants::REKEY_SPI));
}

#[test]
fn recognizes_announced_spi_after_missed_rekey() {
    let signer = ed25519_private_key();
    let (pair, mut receiver) = registered_member(&signer, 0);
    let mut policy = grants::rekey_policy(SECOND_REKEY_SPI, None);
    let third = RekeySpi(*b"rekeysa5rekeysa6");
    policy.next_spis = vec![third];
    let gsa =
        GroupSecurityAssociation { policies: vec![SaPolicy::Rekey(policy)], group_wide: None };
    let material = sequential_key(0x55, 68);
    let keys = KeyUpdate {
        rekey: Some((SECOND_REKEY_SPI, NewRekeySaKey::Plain(&material))),
        ..KeyUpdate::default()
    };
    expect_accepted(&mut receiver, pair.now, &[build_rekey(0, Some(&gsa), keys, &[], &signer)]);
    let mut lost = example_rekey(5, &ed25519_private_key(), NO_FRAGMENTATION)[0].clone();
    lost[..16].copy_from_slice(&third.0);
    assert_eq!(
        expect_rejected(&mut receiver, pair.now, &lost),
        RekeyError::UnknownSpi { announced: true }
    );
}

#[test]
fn receiver_is_ahead_only_of_registration_that_missed_a_rekey() {
    let signer = ed25519_private_key();
    let key = sequential_key(0x55, 68);
    let exclusion = [Delete::for_all_data_sas(), Delete::new_member_exclusion()];
    let messages = [
        example_rekey(5, &signer, NO_FRAGMENTATION).remove(0),
        build_successor_rekey(5, &key, &signer),
        build_rekey(5, None, KeyUpdate::default(), &exclusion, &signer),
    ];
    for message in messages {
        let (mut pair, mut receiver) = registered_member(&signer, 5);
        let parameters = crate::support::registration_parameters();
        assert!(pair.member.register(pair.now, parameters, &mut pair.entropy));
        let mut registration = pair.expect_registration();
        assert!(!receiver.is_newer_than(&registration), "nothing is newer");
        let before = receiver.rekey_position();
        expect_accepted(&mut receiver, pair.now, &[message]);
        assert!(receiver.is_newer_than(&registration));
        assert_ne!(receiver.rekey_position(), before);
        // A registration whose initial Message ID accounts for the rekey is up to date, even for an
        // excluded member, unless the Rekey SA was replaced.
        if let Some(SaPolicy::Rekey(policy)) = registration.gsa.policies.first_mut() {
            policy.initial_message_id = Some(6);
        }
        let replaced = receiver.active_spi() == Some(SECOND_REKEY_SPI);
        assert_eq!(receiver.is_newer_than(&registration), replaced);
    }
}

#[test]
fn stale_registration_does_not_roll_back_replay_state() {
    let signer = ed25519_private_key();
    let (pair, mut receiver) = registered_member(&signer, 5);
    expect_accepted(&mut receiver, pair.now, &example_rekey(9, &signer, NO_FRAGMENTATION));
    // Apply a registration that predates message 9.
    let algorithm = signer.algorithm().algorithm_identifier();
    let mut again =
        crate::support::Pair::new(crate::support::member_config(), crate::support::server_config());
    let auth_key = signer.public_key_spki().to_vec();
    again.decide = Box::new(move |_| {
        crate::support::Decision::accept(grants::with_auth_key(algorithm, auth_key.clone()))
    });
    let mut registration = again.expect_registration();
    receiver.handle_registration(pair.now, &mut registration).expect("the same group");
    let old = example_rekey(9, &signer, NO_FRAGMENTATION);
    assert!(matches!(
        receiver.handle_rekey(pair.now + Duration::from_secs(1), &old[0]),
        Ok(RekeyOutcome::Duplicate { .. })
    ));
    let older = example_rekey(8, &signer, NO_FRAGMENTATION);
    assert!(matches!(
        expect_rejected(&mut receiver, pair.now, &older[0]),
        RekeyError::Replayed { expected: 10, .. }
    ));
}
