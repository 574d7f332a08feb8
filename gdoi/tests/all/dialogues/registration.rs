//! Tests of main mode and GROUPKEY-PULL over a reliable link.

use std::time::Duration;

use gdoi::crypto::{AesKeyLength, HashAlgorithm, KeyExchangeGroup};
use gdoi::initiator;
use gdoi::phase1::Proposal;
use gdoi::responder;
use gdoi::wire::{ISAKMP_VERSION, KeyDownload, NotifyType, VERSION_OFFSET};
use gikev2::wire::Identification;

use crate::support::{
    GROUP, Pair, group, member_address, member_config, server_address, server_config,
};

#[test]
fn registration_authenticates_member_and_delivers_policy_and_keys() {
    let mut pair = Pair::new(member_config(), server_config());
    let registration = pair.expect_registration();
    assert_eq!(registration.policy, group::policy());
    assert!(registration.keys == group::keys());
    assert_eq!(registration.sequence, Some(4));
    assert_eq!(registration.peer, Identification::from_ip_address(server_address().ip()));
    let [request] = &pair.requests[..] else { panic!("one request") };
    assert_eq!(request.identity, Identification::from_ip_address(member_address().ip()));
    assert_eq!(request.group, Identification::from_group_id(GROUP));
    assert_eq!(request.remote, member_address());
    assert_eq!(pair.accepted, [1]);
    assert_eq!(pair.server.total_and_half_open_sa_counts(), (1, 0));
    // Expect exactly six main mode messages and four GROUPKEY-PULL messages.
    assert_eq!(pair.wire.len(), 10);
    let version = |message: &(bool, Vec<u8>)| message.1[VERSION_OFFSET] == ISAKMP_VERSION;
    assert!(pair.wire.iter().all(version));
}

#[test]
fn registers_with_every_proposal() {
    for proposal in Proposal::ALL {
        let mut member = member_config();
        member.proposals = vec![proposal];
        let mut pair = Pair::new(member, server_config());
        pair.expect_registration();
        assert_eq!(pair.requests[0].proposal, proposal);
    }
}

#[test]
fn key_server_preference_selects_proposal() {
    use {AesKeyLength::Aes128, HashAlgorithm::Sha1, KeyExchangeGroup as Group};
    let preferred = Proposal::new(Aes128, Sha1, Group::Modp2048);
    let mut server = server_config();
    server.proposals = vec![preferred, Proposal::ALL[0]];
    let mut pair = Pair::new(member_config(), server);
    pair.expect_registration();
    assert_eq!(pair.requests[0].proposal, preferred);
}

#[test]
fn requests_multiple_sender_ids_and_reregisters_on_same_sa() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.requested_sender_ids = 3;
    pair.expect_registration();
    let group = Identification::from_group_id(GROUP);
    let again = pair.member.register(pair.now, group, &mut pair.entropy);
    assert!(again);
    pair.expect_registration();
    assert_eq!(pair.accepted, [3, 3]);
    assert_eq!(pair.wire.len(), 14);
}

#[test]
fn sa_stays_usable_after_unknown_group_is_rejected() {
    let mut member = member_config();
    member.group = Identification::from_group_id(99);
    let mut pair = Pair::new(member, server_config());
    let outcome = pair.run_until_event();
    let expected = NotifyType::INVALID_ID_INFORMATION;
    assert!(matches!(outcome, initiator::Event::Rejected(reason) if reason == expected));
    let group = Identification::from_group_id(GROUP);
    assert!(pair.member.register(pair.now, group, &mut pair.entropy));
    pair.expect_registration();
}

#[test]
fn either_peer_can_delete_phase1_sa() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.expect_registration();
    pair.member.close(&mut pair.entropy);
    assert!(pair.member.is_closed());
    pair.run_for(Duration::from_secs(1));
    assert_eq!(pair.server.total_and_half_open_sa_counts(), (0, 0));
    let closed = &pair.server_events[..];
    assert!(matches!(closed, [responder::Event::Closed { .. }]));

    let mut pair = Pair::new(member_config(), server_config());
    pair.expect_registration();
    pair.run_for(Duration::from_secs(61));
    assert!(pair.member.is_closed(), "the idle SA should have been deleted");
    assert!(matches!(pair.member_events[..], [initiator::Event::Deleted]));
}

#[test]
fn wrong_psk_times_out_with_hint() {
    let mut member = member_config();
    member.pre_shared_key = gikev2::Secret::from_slice(b"not that one");
    let mut pair = Pair::new(member, server_config());
    let initiator::Event::Failed(error) = pair.run_until_event() else {
        panic!("expected the registration to fail")
    };
    assert!(error.to_string().contains("pre-shared key"), "{error}");
    let rejections = pair.rejections();
    assert!(!rejections.is_empty());
    assert!(rejections.iter().all(|reason| *reason == "authentication"));
}

#[test]
fn incomplete_key_download_is_not_sent() {
    type KeysFn = fn() -> KeyDownload;
    let cases: [(&str, KeysFn); 4] = [
        ("assigned no Sender-ID", || KeyDownload { sender_ids: None, ..group::keys() }),
        ("no key for a TEK in the policy", || KeyDownload { teks: Vec::new(), ..group::keys() }),
        ("no key for the policy's KEK", || KeyDownload { kek: None, ..group::keys() }),
        ("rekey signatures is missing", || KeyDownload {
            kek: Some(group::kek_keys(group::KEK, false)),
            ..group::keys()
        }),
    ];
    for (rule, keys) in cases {
        let mut pair = Pair::new(member_config(), server_config());
        pair.keys = keys;
        pair.run_for(Duration::from_secs(1));
        let [error] = &pair.errors[..] else { panic!("{rule}: {:?}", pair.errors) };
        assert!(error.to_string().contains(rule), "{error}");
        assert_eq!(pair.wire.iter().filter(|(to_server, _)| !to_server).count(), 4);
    }
}
