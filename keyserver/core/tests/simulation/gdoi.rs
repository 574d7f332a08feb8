//! Tests of groups in which GDOI and G-IKEv2 members share the same traffic keys.

use std::collections::BTreeSet;
use std::time::Duration;

use crds::policy::{AntiReplay, Encapsulation, GdoiPolicy, GroupPolicy, SignatureAlgorithm};
use gdoi::initiator::InitiatorError;
use gdoi::wire::NotifyType;
use gikev2::wire::Spi;
use keyserver_core::audit::RejectionCause;
use keyserver_core::log_time::LogTime;
use keyserver_core::server::AdminRequest;
use keyserver_core::state::command::{Action, Command, CommandKey};

use crate::world::{GROUP, GROUP_ID, Router, World, multicast};

/// Returns the default test policy, adjusted to allow GDOI routers.
pub(crate) fn policy() -> GroupPolicy {
    let mut policy = crate::world::policy();
    policy.registration.gdoi = Some(GdoiPolicy::default());
    policy.prestaged_keys = 0;
    policy.rekey.signature = SignatureAlgorithm::RsaPss3072;
    let association = &mut policy.security_associations[0];
    association.anti_replay = AntiReplay::Counter;
    association.encapsulation = Encapsulation::Raw;
    policy
}

/// Creates a simulation with `members` G-IKEv2 members and `routers` GDOI routers.
pub(crate) fn world(seed: u64, policy: &GroupPolicy, members: u8, routers: u8) -> World {
    let mut world = World::new(3, seed);
    world.put_policy(policy).expect("accepted");
    world.join(members);
    for number in 1..=routers {
        world.add_router(Router::new(number), usize::from(number) % 3);
    }
    world.settle();
    world
}

/// Asserts that every router has the members' current key, and that routers and members have the
/// same key material for each shared SPI.
fn assert_same_keys(world: &mut World) {
    let now = world.now;
    let current = world.member(1).outbound_spi(now, 1).expect("a usable key");
    for router in world.routers.values() {
        assert!(router.keys.contains_key(&current), "{}", router.address);
        for (spi, (key, _)) in &router.keys {
            let held = world.members.values().next().expect("a member").keys.get(spi);
            assert!(held.is_none_or(|held| held.material == *key));
        }
    }
}

pub(crate) fn evict(world: &mut World, member: &str) {
    let request = AdminRequest::Evict { group: GROUP.to_owned(), member: member.to_owned() };
    world.admin(request).expect("evicted");
}

#[test]
fn routers_get_shared_keys_and_unique_sender_ids() {
    let mut world = world(200, &policy(), 3, 3);
    assert!(world.routers.values().all(|router| router.registrations == 1));
    assert_same_keys(&mut world);
    let members = world.members.values().flat_map(|it| &it.sender_ids);
    let routers = world.routers.values().flat_map(|it| &it.sender_ids);
    let ids: Vec<u32> = members.chain(routers).copied().collect();
    assert_eq!(ids.len(), 6);
    assert_eq!(BTreeSet::from_iter(&ids).len(), 6, "{ids:?}");
    let rows = world.primary().members(GROUP).expect("the group");
    assert!(rows.iter().any(|row| row.identity == "Address:10.99.1.1"));
    assert!(rows.iter().all(|row| row.gdoi == row.identity.starts_with("Address:")));
    let status = world.status().gdoi.expect("the group has GDOI enabled");
    assert_eq!(status.members, 3);
    assert!(status.losses.iter().any(|loss| loss.contains("quantum")));
}

#[test]
fn group_without_gdoi_rejects_routers() {
    let mut policy = policy();
    policy.registration.gdoi = None;
    let mut world = world(201, &policy, 1, 1);
    assert_eq!(
        world.router(1).rejection,
        None,
        "the key server should ignore GDOI while no group enables it"
    );

    let mut other = self::policy();
    (other.name, other.group_id) = ("other".into(), GROUP_ID + 1);
    world.put_policy(&other).expect("accepted");
    world.add_router(Router::new(2), 0);
    world.settle();
    let refused = Some(NotifyType::NO_PROPOSAL_CHOSEN);
    assert_eq!(world.router(2).rejection, refused);
    assert_eq!(world.status().members, 1);
    assert_eq!(world.status().gdoi, None);
}

#[test]
fn concurrent_registration_limit_applies_to_routers() {
    let mut policy = policy();
    policy.registration.request_limit = 2;
    let mut world = world(206, &policy, 0, 0);
    for number in 1..=5 {
        world.add_router(Router::new(number), 0);
    }
    world.settle();
    let registered = |world: &World| world.routers.values().map(|it| it.registrations).sum::<u32>();
    assert_eq!(registered(&world), 2);
    world.advance(Duration::from_secs(15));
    assert_eq!(registered(&world), 5, "the remaining routers should register by retransmitting");
}

#[test]
fn rejects_router_with_non_numeric_group_id() {
    let mut world = world(207, &policy(), 0, 0);
    let mut router = Router::new(1);
    router.group = gikev2::wire::Identification::from_key_id(b"voice");
    world.add_router(router, 0);
    world.settle();
    let refused = Some(NotifyType::INVALID_ID_INFORMATION);
    assert_eq!(world.router(1).rejection, refused);
    assert_eq!(world.last_rejection(), Some(("KeyID:voice", RejectionCause::NonNumericGroupId)));
}

#[test]
fn routers_acknowledge_all_rekeys_across_failovers() {
    for transport in [policy().rekey.transport, multicast()] {
        let mut policy = policy();
        policy.rekey.transport = transport;
        policy.rekey.kek_lifetime_seconds = 60;
        let mut world = world(202, &policy, 2, 2);
        for round in 0..12 {
            let old = round % 3;
            let new = (round + 1) % 3;
            world.kill(old);
            world.elect(Some(new));
            world.advance(Duration::from_millis(12_345));
            world.restart(old);
            assert_same_keys(&mut world);
        }
        for router in world.routers.values() {
            assert_eq!(router.registrations, 1);
            assert!(router.rekeys.len() > 6, "{:?}", router.rekeys);
            assert_eq!(router.gikev2_messages, 0);
            assert!(router.rekey_errors.is_empty(), "{:?}", router.rekey_errors);
        }
        let rows = world.primary().members(GROUP).expect("the group");
        assert!(rows.iter().all(|row| row.missed_rekeys == 0), "{rows:?}");
    }
}

#[test]
fn evicted_router_is_locked_out_and_other_routers_reregister() {
    let mut world = world(203, &policy(), 2, 3);
    world.router(2).auto_reregister = false;
    let held: BTreeSet<Spi> = world.router(2).keys.keys().copied().collect();
    evict(&mut world, "Address:10.99.2.1");
    world.advance(Duration::from_secs(5));
    let now = world.now;
    let current = world.member(1).outbound_spi(now, 1).expect("a usable key");
    assert!(!held.contains(&current));
    assert!(world.router(2).keys.keys().all(|spi| held.contains(spi)));
    for number in [1, 3] {
        assert_eq!(world.router(number).registrations, 2);
        assert!(world.router(number).keys.contains_key(&current));
    }
    assert_eq!(world.member(1).registrations, 1);
    world.register_router(2, 0);
    world.settle();
    let refused = Some(NotifyType::AUTHENTICATION_FAILED);
    assert_eq!(world.router(2).rejection, refused);
}

#[test]
fn routers_stay_registered_through_member_eviction_and_signing_key_rotation() {
    let mut world = world(204, &policy(), 3, 2);
    evict(&mut world, "m-3.member.getvpn");
    world.advance(Duration::from_secs(5));
    assert_same_keys(&mut world);
    let key = crate::world::rsa_key(1);
    let request = AdminRequest::ImportSigningKey {
        group: GROUP.to_owned(),
        label: "next".to_owned(),
        private_key: key,
        overwrite: true,
    };
    world.admin(request).expect("accepted");
    world.advance(Duration::from_secs(60));
    assert_eq!(
        world.status().signing_key.expect("a key").label,
        "next",
        "the imported signing key should be active"
    );
    assert_same_keys(&mut world);
    assert!(world.routers.values().all(|router| router.registrations == 1));
}

#[test]
fn evicting_router_that_switched_to_gikev2_revokes_gdoi_kek() {
    let mut policy = policy();
    policy.rekey.transport = multicast();
    let mut world = world(208, &policy, 1, 2);
    world.router(2).auto_reregister = false;
    let mut member = crate::world::Member::new(2);
    member.identity = gikev2::wire::Identification::from_ip_address(world.router(2).ip());
    world.add_member(member, 0);
    world.settle();
    assert_eq!(world.status().gdoi.expect("the group has GDOI enabled").members, 1);
    evict(&mut world, "Address:10.99.2.1");
    world.advance(Duration::from_secs(5));
    let now = world.now;
    let current = world.member(1).outbound_spi(now, 1).expect("a usable key");
    assert!(world.router(1).keys.contains_key(&current));
    assert!(!world.router(2).keys.contains_key(&current));
}

#[test]
fn new_epoch_deletes_all_router_keys() {
    let mut policy = policy();
    let mut world = world(209, &policy, 1, 1);
    world.router(1).auto_reregister = false;
    policy.sender_id_bits = 16;
    world.put_policy(&policy).expect("accepted");
    world.advance(Duration::from_secs(4));
    assert!(world.router(1).keys.is_empty());
}

#[test]
fn gdoi_can_be_enabled_and_disabled_on_live_group() {
    let mut without = policy();
    without.registration.gdoi = None;
    let mut world = world(205, &without, 2, 0);
    world.advance(Duration::from_secs(5));
    world.put_policy(&policy()).expect("accepted");
    world.advance(Duration::from_secs(2));
    world.add_router(Router::new(1), 0);
    world.advance(Duration::from_secs(30));
    assert_same_keys(&mut world);
    world.put_policy(&without).expect("accepted");
    world.advance(Duration::from_secs(5));
    assert!(world.router(1).keys.is_empty(), "the router should have deleted its keys");
    world.advance(Duration::from_secs(60));
    let failure = world.router(1).failure.as_ref();
    assert!(matches!(failure, Some(InitiatorError::NoResponse { .. })));
    assert_eq!(world.status().members, 2);
    assert!(world.members.values().all(|it| it.registrations == 1));
}

#[test]
fn gdoi_settings_are_encoded_as_command_suffix() {
    let command = |policy: GroupPolicy| Command {
        key: CommandKey([1; 16]),
        time: LogTime::from_millis(1),
        unix_ms: 1,
        proposer: "ks-0".to_owned(),
        action: Action::PutGroup(Box::new(policy)),
    };
    let mut without_gdoi = policy();
    without_gdoi.registration.gdoi = None;
    let with_gdoi = command(policy());
    let without_gdoi = command(without_gdoi);
    let encode = |command: &Command| command.encode().expect("a command");
    assert!(encode(&with_gdoi).starts_with(&encode(&without_gdoi)));
    assert_ne!(encode(&with_gdoi), encode(&without_gdoi));
    for command in [with_gdoi, without_gdoi] {
        assert_eq!(Command::decode(&encode(&command)).expect("a command"), command);
    }
}
