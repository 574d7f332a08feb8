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
use self::world::{World, key_server, only};
use crate::world::server_address;

const NEXT: Spi = Spi(0x2000);
const OTHER_KEK: RekeySpi = RekeySpi([8; 16]);
/// A destination that the initial policy protects. Only later policies protect `OTHER_HOST`.
const FIRST: [u8; 4] = [10, 2, 0, 1];
const OTHER: [u8; 4] = [10, 3, 0, 1];

fn for_other_traffic(spi: Spi) -> TekPolicy {
    TekPolicy {
        destination: Endpoint::single(OTHER.into(), 0),
        ..tek_policy(spi)
    }
}

fn register_again(world: &mut World) {
    world.member.memberships_mut()[0].register_again(world.now, false);
    world.run(1);
}

#[test]
fn a_registration_brings_rules_keys_a_sender_id_and_the_address_of_rekeys() {
    let mut world = World::new(FailureMode::FailClosed);
    world.policy.kek.as_mut().expect("a KEK").destination.port = 0;
    assert!(world.member.is_closed());
    world.run(1);
    let status = world.status();
    assert_eq!((status.protocol, status.reason), (KeyProtocol::Gdoi, None));
    assert!(
        status
            .proposals
            .contains(&"AES256CBC-SHA256-MODP2048".to_owned())
    );
    assert!(!world.member.is_closed() && world.protects(FIRST) && !world.protects(OTHER));
    let sa = &world.member.data_plane().associations[0];
    assert_eq!(
        (sa.spi.0, sa.encapsulation),
        (TEK.0, esp::Encapsulation::Raw)
    );
    assert_eq!(
        (sa.sender_id_bits, &sa.sender_ids[..]),
        (12, &[SenderId(1)][..])
    );
    let rekeys = world.member.memberships()[0].rekey_group();
    assert_eq!(rekeys, "239.192.1.1:848".parse().ok());
}

#[test]
fn a_push_is_acknowledged_each_time_and_keeps_the_delays_that_it_leaves_out() {
    let mut world = World::registered();
    let datagram = world.push(vec![tek_policy(NEXT)]);
    world.deliver(server_address(1), &datagram);
    world.run(1);
    assert_eq!(world.sealing(), [TEK.0]);
    world.run(2);
    assert_eq!(world.sealing(), [NEXT.0]);
    let deletion = world.build(KEK, &GroupPolicy::default(), &[Delete::Teks(vec![TEK])]);
    world.deliver(server_address(0), &deletion);
    world.deliver(server_address(0), &datagram);
    world.run(4);
    assert_eq!(world.status().traffic_keys.len(), 2);
    world.run(2);
    let status = world.status();
    assert_eq!(status.traffic_keys.len(), 1);
    assert_eq!((status.rekeys_accepted, status.rekeys_repeated), (2, 1));
    assert_eq!(
        (status.rekeys_refused["replayed"], status.registrations),
        (1, 1)
    );
    let said = world.acknowledgements.iter().map(|sent| {
        let said = acknowledgement::parse(&sent.payload).expect("an acknowledgement");
        assert!(said.verify(&group::kek(KEK)));
        (sent.remote, said.sequence)
    });
    let expected = [(0, 1), (1, 1), (0, 2)].map(|(to, number)| (server_address(to), number));
    assert_eq!(said.collect::<Vec<_>>(), expected);
}

#[test]
fn of_the_keys_of_a_registration_the_one_that_lives_longest_is_sent_with() {
    let mut world = World::new(FailureMode::FailClosed);
    world.policy.teks[0].lifetime_seconds = 60;
    world.policy.teks.push(tek_policy(NEXT));
    world.run(1);
    assert_eq!(world.sealing(), [NEXT.0]);
}

#[test]
fn without_rekeys_it_registers_before_its_key_ends_and_at_the_next_key_server() {
    for has_kek in [true, false] {
        let mut world = World::new(FailureMode::FailClosed);
        world.policy.kek.take_if(|_| !has_kek);
        world.run(3400);
        assert_eq!(world.status().registrations, 1);
        world.servers[0] = None;
        world.policy.teks = vec![tek_policy(NEXT)];
        world.run(190);
        let status = world.status();
        assert_eq!(status.key_server, Some(server_address(1)));
        assert_eq!((status.registrations, status.sender_id), (2, Some(2)));
        assert_eq!(world.sealing(), [NEXT.0]);
        assert!(!world.events.contains(&MemberEventKind::KeysExpired));
    }
}

#[test]
fn the_end_of_phase_1_changes_nothing() {
    let mut world = World::new(FailureMode::FailClosed);
    world.policy.kek = None;
    world.policy.teks[0].lifetime_seconds = 100_000;
    world.run(90_000);
    let status = world.status();
    assert_eq!((status.registrations, status.failed_attempts), (1, 0));
}

#[test]
fn it_registers_before_its_kek_ends_and_when_that_is_deleted() {
    let mut world = World::new(FailureMode::FailClosed);
    world.policy.kek.as_mut().expect("a KEK").lifetime_seconds = 300;
    world.run(1);
    world.policy.kek = Some(kek_policy(OTHER_KEK, HashAlgorithm::Sha256));
    world.run(298);
    assert_eq!(world.status().registrations, 2);
    let all = [
        Delete::Teks(vec![Spi::ZERO]),
        Delete::Keks(vec![RekeySpi::ZERO]),
    ];
    let deletion = world.build(OTHER_KEK, &GroupPolicy::default(), &all);
    world.refusal = Some(NotifyType::AUTHENTICATION_FAILED);
    world.deliver(server_address(0), &deletion);
    world.run(6);
    assert_eq!(world.status().reason.as_deref(), Some("NotAuthorized"));
    assert!(world.sealing().is_empty() && world.protects(FIRST));
    (world.refusal, world.policy) = (None, group::policy());
    world.run(30);
    assert_eq!(
        (world.status().reason, world.sealing()),
        (None, vec![TEK.0])
    );
}

#[test]
fn a_sender_id_of_one_key_server_is_not_used_with_keys_of_an_unrelated_one() {
    let mut world = World::registered();
    world.policy.kek = Some(kek_policy(OTHER_KEK, HashAlgorithm::Sha256));
    register_again(&mut world);
    world.push(vec![tek_policy(NEXT)]);
    world.run(3);
    assert_eq!(world.status().rekeys_refused["unknown_spi"], 1);
    assert_eq!(world.sealing(), [TEK.0]);
}

#[test]
fn an_answer_that_a_push_has_overtaken_is_not_taken() {
    let mut world = World::registered();
    let replacing = world.build(
        KEK,
        &only(vec![tek_policy(NEXT)]),
        &[Delete::Teks(vec![TEK])],
    );
    world.overtaking = Some(replacing);
    world.servers[1] = None;
    register_again(&mut world);
    world.policy.teks = vec![tek_policy(NEXT)];
    assert_eq!(world.status().registrations, 1);
    world.run(10);
    assert_eq!(world.sealing(), [NEXT.0]);
}

#[test]
fn silence_and_refusals_are_told_apart_and_never_lead_to_the_other_protocol() {
    let reason = |change: fn(&mut World)| {
        let mut world = World::new(FailureMode::FailClosed);
        change(&mut world);
        // `run` panics if the member sends anything other than GDOI.
        world.run(60);
        assert!(world.member.is_closed());
        world.status().reason.expect("a reason")
    };
    assert_eq!(
        reason(|it| it.servers = vec![None, None]),
        "KeyServerUnreachable"
    );
    assert_eq!(
        reason(|it| it.servers = vec![key_server(b"another"), key_server(b"another")]),
        "AuthenticationFailed"
    );
    assert_eq!(
        reason(|it| it.refusal = Some(NotifyType::INVALID_ID_INFORMATION)),
        "UnknownGroup"
    );
}

/// Returns unsupported TEK policies for [`OTHER_HOST`], each with a substring of the expected
/// error.
fn lacking() -> Vec<(TekPolicy, &'static str)> {
    let with = |change: fn(&mut TekPolicy), words| {
        let mut tek = for_other_traffic(NEXT);
        change(&mut tek);
        (tek, words)
    };
    const CBC: EspTransform = EspTransform::AesCbc(AesKeyLength::Aes256, HashAlgorithm::Sha1);
    vec![
        with(|it| it.transform = CBC, "AES-CBC"),
        with(
            |it| it.encapsulation = Encapsulation::Transport,
            "transport mode",
        ),
        with(
            |it| it.address_preservation = AddressPreservation::Source,
            "address preservation",
        ),
        // A TEK policy that already fails parsing.
        with(|it| it.spi = Spi(5), "SPI of the TEK"),
    ]
}

#[test]
fn what_is_ordered_in_a_way_that_we_lack_is_held_back_also_by_a_member_that_fails_open() {
    let mixed = TekPolicy {
        direction: Direction::Receive,
        ..for_other_traffic(NEXT)
    };
    for (tek, words) in lacking().into_iter().chain([(mixed, "same direction")]) {
        for mode in [FailureMode::FailOpen, FailureMode::FailClosed] {
            let mut world = World::new(mode);
            world.policy.teks.push(tek.clone());
            world.run(1);
            let status = world.status();
            assert_eq!(
                (status.reason.as_deref(), world.granted),
                (Some("PolicyUnusable"), 0)
            );
            assert!(
                status.last_error.expect("a cause").contains(words),
                "{words}"
            );
            let plan = world.member.traffic_plan();
            match mode {
                FailureMode::FailOpen => assert!(world.protects(FIRST) && world.protects(OTHER)),
                FailureMode::FailClosed => assert!(plan.closed && plan.entries.is_empty()),
            }
            world.policy.teks.pop();
            world.run(31);
            assert!(
                world.status().registered && !world.protects(OTHER),
                "{words}"
            );
        }
    }
}

#[test]
fn what_a_push_orders_in_such_a_way_is_held_back_at_once_and_other_traffic_goes_on() {
    for (tek, words) in lacking() {
        let mut world = World::registered();
        world.policy.teks.push(tek.clone());
        world.push(vec![tek]);
        assert!(world.protects(OTHER), "{words}");
        world.run(10);
        assert!(world.protects(OTHER) && world.protects(FIRST), "{words}");
        assert_eq!(world.sealing(), [TEK.0]);
        let cause = world.status().last_error.expect("a cause");
        assert!(cause.contains(words), "{cause}");
    }
}

#[test]
fn only_a_registration_lets_traffic_go_unencrypted_and_any_push_stops_that() {
    let receiving = |tek| TekPolicy {
        direction: Direction::Receive,
        ..tek
    };
    for (encrypting, _) in lacking().into_iter().chain([(for_other_traffic(NEXT), "")]) {
        let mut world = World::registered();
        world.push(vec![receiving(for_other_traffic(Spi(0x3000)))]);
        assert!(world.protects(FIRST));
        world.policy.teks = vec![receiving(tek_policy(TEK))];
        world.run(10);
        assert!(!world.protects(FIRST) && !world.status().sends_encrypted);
        world.push(vec![encrypting]);
        assert!(world.protects(OTHER));
    }
}
