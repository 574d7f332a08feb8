//! Membership tests against GDOI key servers.

mod world;

use crds::member_config::{FailureMode, KeyProtocol};
use gdoi::crypto::{AesKeyLength, HashAlgorithm};
use gdoi::push::acknowledgement;
use gdoi::wire::{
    AddressPreservation, Delete, Direction, Encapsulation, Endpoint, EspTransform, GroupPolicy,
    NotifyType, TekPolicy,
};
use gikev2::wire::{RekeySpi, Spi};
use gm_core::esp::{self, SenderId};
use gm_core::member::MemberEventKind;
use test_support::gdoi::group;

use self::group::{KEK, TEK, kek_policy, tek_policy};
use self::world::{World, key_server, policy_with_teks};
use crate::world::server_address;

const NEXT_TEK: Spi = Spi(0x2000);
const OTHER_KEK: RekeySpi = RekeySpi([8; 16]);
/// A destination that the initial policy protects. Only later policies protect `OTHER_HOST`.
const FIRST_HOST: [u8; 4] = [10, 2, 0, 1];
const OTHER_HOST: [u8; 4] = [10, 3, 0, 1];

fn tek_for_other_host(spi: Spi) -> TekPolicy {
    TekPolicy {
        destination: Endpoint::from_single_address(OTHER_HOST.into(), 0),
        ..tek_policy(spi)
    }
}

fn register_again(world: &mut World) {
    world.member.memberships_mut()[0].force_reregistration(world.now, false);
    world.run(1);
}

#[test]
fn registration_provides_rules_keys_sender_id_and_rekey_address() {
    let mut world = World::new(FailureMode::FailClosed);
    world.policy.kek.as_mut().expect("a KEK").destination.port = 0;
    assert!(world.member.is_failing_closed());
    world.run(1);
    let status = world.status();
    assert_eq!((status.protocol, status.reason), (KeyProtocol::Gdoi, None));
    assert!(status.proposals.contains(&"AES256CBC-SHA256-MODP2048".to_owned()));
    assert!(
        !world.member.is_failing_closed()
            && world.protects(FIRST_HOST)
            && !world.protects(OTHER_HOST)
    );
    let sa = &world.member.build_data_plane().associations[0];
    assert_eq!((sa.spi.0, sa.encapsulation), (TEK.0, esp::Encapsulation::Raw));
    assert_eq!((sa.sender_id_bits, &sa.sender_ids[..]), (12, &[SenderId(1)][..]));
    let rekeys = world.member.memberships()[0].rekey_multicast_address();
    assert_eq!(rekeys, "239.192.1.1:848".parse().ok());
}

#[test]
fn push_is_always_acknowledged_and_keeps_omitted_delays() {
    let mut world = World::registered();
    let datagram = world.push(vec![tek_policy(NEXT_TEK)]);
    world.deliver(server_address(1), &datagram);
    world.run(1);
    assert_eq!(world.outbound_spis(), [TEK.0]);
    world.run(2);
    assert_eq!(world.outbound_spis(), [NEXT_TEK.0]);
    let deletion = world.build_push(KEK, &GroupPolicy::default(), &[Delete::Teks(vec![TEK])]);
    world.deliver(server_address(0), &deletion);
    world.deliver(server_address(0), &datagram);
    world.run(4);
    assert_eq!(world.status().traffic_keys.len(), 2);
    world.run(2);
    let status = world.status();
    assert_eq!(status.traffic_keys.len(), 1);
    assert_eq!((status.rekeys_accepted, status.rekeys_repeated), (2, 1));
    assert_eq!((status.rekeys_refused["replayed"], status.registrations), (1, 1));
    let acknowledged = world.acknowledgements.iter().map(|sent| {
        let acknowledged = acknowledgement::parse(&sent.payload).expect("an acknowledgement");
        assert!(acknowledged.verify(&group::kek(KEK)));
        (sent.remote, acknowledged.sequence)
    });
    let expected = [(0, 1), (1, 1), (0, 2)].map(|(to, number)| (server_address(to), number));
    assert_eq!(acknowledged.collect::<Vec<_>>(), expected);
}

#[test]
fn sends_with_longest_lived_key_of_registration() {
    let mut world = World::new(FailureMode::FailClosed);
    world.policy.teks[0].lifetime_seconds = 60;
    world.policy.teks.push(tek_policy(NEXT_TEK));
    world.run(1);
    assert_eq!(world.outbound_spis(), [NEXT_TEK.0]);
}

#[test]
fn reregisters_with_next_key_server_before_tek_expires() {
    for has_kek in [true, false] {
        let mut world = World::new(FailureMode::FailClosed);
        world.policy.kek.take_if(|_| !has_kek);
        world.run(3400);
        assert_eq!(world.status().registrations, 1);
        world.servers[0] = None;
        world.policy.teks = vec![tek_policy(NEXT_TEK)];
        world.run(190);
        let status = world.status();
        assert_eq!(status.key_server, Some(server_address(1)));
        assert_eq!((status.registrations, status.sender_id), (2, Some(2)));
        assert_eq!(world.outbound_spis(), [NEXT_TEK.0]);
        assert!(!world.events.contains(&MemberEventKind::KeysExpired));
    }
}

#[test]
fn phase_1_expiry_does_not_affect_membership() {
    let mut world = World::new(FailureMode::FailClosed);
    world.policy.kek = None;
    world.policy.teks[0].lifetime_seconds = 100_000;
    world.run(90_000);
    let status = world.status();
    assert_eq!((status.registrations, status.failed_attempts), (1, 0));
}

#[test]
fn reregisters_before_kek_expiry_and_after_kek_deletion() {
    let mut world = World::new(FailureMode::FailClosed);
    world.policy.kek.as_mut().expect("a KEK").lifetime_seconds = 300;
    world.run(1);
    world.policy.kek = Some(kek_policy(OTHER_KEK, HashAlgorithm::Sha256));
    world.run(298);
    assert_eq!(world.status().registrations, 2);
    let all = [Delete::Teks(vec![Spi::ZERO]), Delete::Keks(vec![RekeySpi::ZERO])];
    let deletion = world.build_push(OTHER_KEK, &GroupPolicy::default(), &all);
    world.rejection = Some(NotifyType::AUTHENTICATION_FAILED);
    world.deliver(server_address(0), &deletion);
    world.run(6);
    assert_eq!(world.status().reason.as_deref(), Some("NotAuthorized"));
    assert!(world.outbound_spis().is_empty() && world.protects(FIRST_HOST));
    (world.rejection, world.policy) = (None, group::policy());
    world.run(30);
    assert_eq!((world.status().reason, world.outbound_spis()), (None, vec![TEK.0]));
}

#[test]
fn sender_id_is_not_used_with_keys_of_unrelated_key_server() {
    let mut world = World::registered();
    world.policy.kek = Some(kek_policy(OTHER_KEK, HashAlgorithm::Sha256));
    register_again(&mut world);
    world.push(vec![tek_policy(NEXT_TEK)]);
    world.run(3);
    assert_eq!(world.status().rekeys_refused["unknown_spi"], 1);
    assert_eq!(world.outbound_spis(), [TEK.0]);
}

#[test]
fn rejects_registration_older_than_last_push() {
    let mut world = World::registered();
    let replacing = world.build_push(
        KEK,
        &policy_with_teks(vec![tek_policy(NEXT_TEK)]),
        &[Delete::Teks(vec![TEK])],
    );
    world.racing_push = Some(replacing);
    world.servers[1] = None;
    register_again(&mut world);
    world.policy.teks = vec![tek_policy(NEXT_TEK)];
    assert_eq!(world.status().registrations, 1);
    world.run(10);
    assert_eq!(world.outbound_spis(), [NEXT_TEK.0]);
}

#[test]
fn distinguishes_timeouts_from_rejections_without_protocol_fallback() {
    let reason = |change: fn(&mut World)| {
        let mut world = World::new(FailureMode::FailClosed);
        change(&mut world);
        // `run` panics if the member sends anything other than GDOI.
        world.run(60);
        assert!(world.member.is_failing_closed());
        world.status().reason.expect("a reason")
    };
    assert_eq!(reason(|it| it.servers = vec![None, None]), "KeyServerUnreachable");
    assert_eq!(
        reason(|it| it.servers = vec![key_server(b"another"), key_server(b"another")]),
        "AuthenticationFailed"
    );
    assert_eq!(
        reason(|it| it.rejection = Some(NotifyType::INVALID_ID_INFORMATION)),
        "UnknownGroup"
    );
}

/// Returns unsupported TEK policies for [`OTHER_HOST`], each with a substring of the expected
/// error.
fn unsupported_teks() -> Vec<(TekPolicy, &'static str)> {
    let with = |change: fn(&mut TekPolicy), expected_cause| {
        let mut tek = tek_for_other_host(NEXT_TEK);
        change(&mut tek);
        (tek, expected_cause)
    };
    const CBC: EspTransform = EspTransform::AesCbc(AesKeyLength::Aes256, HashAlgorithm::Sha1);
    vec![
        with(|it| it.transform = CBC, "AES-CBC"),
        with(|it| it.encapsulation = Encapsulation::Transport, "transport mode"),
        with(|it| it.address_preservation = AddressPreservation::Source, "address preservation"),
        // A TEK policy that already fails parsing.
        with(|it| it.spi = Spi(5), "SPI of the TEK"),
    ]
}

#[test]
fn blocks_traffic_of_unsupported_tek_even_when_failing_open() {
    let mixed = TekPolicy { direction: Direction::Receive, ..tek_for_other_host(NEXT_TEK) };
    for (tek, expected_cause) in unsupported_teks().into_iter().chain([(mixed, "same direction")]) {
        for mode in [FailureMode::FailOpen, FailureMode::FailClosed] {
            let mut world = World::new(mode);
            world.policy.teks.push(tek.clone());
            world.run(1);
            let status = world.status();
            assert_eq!((status.reason.as_deref(), world.granted), (Some("PolicyUnusable"), 0));
            assert!(
                status.last_error.expect("a cause").contains(expected_cause),
                "{expected_cause}"
            );
            let plan = world.member.build_traffic_plan();
            match mode {
                FailureMode::FailOpen => {
                    assert!(world.protects(FIRST_HOST) && world.protects(OTHER_HOST))
                }
                FailureMode::FailClosed => assert!(plan.closed && plan.entries.is_empty()),
            }
            world.policy.teks.pop();
            world.run(31);
            assert!(world.status().registered && !world.protects(OTHER_HOST), "{expected_cause}");
        }
    }
}

#[test]
fn unsupported_tek_in_push_blocks_only_its_own_traffic() {
    for (tek, expected_cause) in unsupported_teks() {
        let mut world = World::registered();
        world.policy.teks.push(tek.clone());
        world.push(vec![tek]);
        assert!(world.protects(OTHER_HOST), "{expected_cause}");
        world.run(10);
        assert!(world.protects(OTHER_HOST) && world.protects(FIRST_HOST), "{expected_cause}");
        assert_eq!(world.outbound_spis(), [TEK.0]);
        let cause = world.status().last_error.expect("a cause");
        assert!(cause.contains(expected_cause), "{cause}");
    }
}

#[test]
fn only_registration_enables_receive_only_but_push_can_disable_it() {
    let receiving = |tek| TekPolicy { direction: Direction::Receive, ..tek };
    for (encrypting, _) in
        unsupported_teks().into_iter().chain([(tek_for_other_host(NEXT_TEK), "")])
    {
        let mut world = World::registered();
        world.push(vec![receiving(tek_for_other_host(Spi(0x3000)))]);
        assert!(world.protects(FIRST_HOST));
        world.policy.teks = vec![receiving(tek_policy(TEK))];
        world.run(10);
        assert!(!world.protects(FIRST_HOST) && !world.status().sends_encrypted);
        world.push(vec![encrypting]);
        assert!(world.protects(OTHER_HOST));
    }
}
