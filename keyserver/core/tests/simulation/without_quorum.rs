use std::collections::BTreeSet;
use std::time::Duration;

use crds::policy::WithoutQuorum;
use gikev2::initiator::RegistrationParameters;
use gikev2::responder::Refusal;
use gikev2::wire::{Identification, Spi};
use keyserver_core::audit::AuditEvent;
use keyserver_core::server::{AdminError, AdminRequest, Role};

use crate::world::{GROUP, GROUP_ID, Member, World, policy};

/// A wait that is longer than a normal failover, after which a key server treats the quorum as
/// lost.
const LOST: Duration = Duration::from_secs(6);

/// Returns the SPIs of the group's traffic keys on key server `node`.
fn keys_at(world: &World, node: usize) -> Vec<u32> {
    let state = world.nodes[node].server.state();
    let group = state.group(GROUP_ID).expect("the group");
    group.associations.keys().map(|key| key.spi.0).collect()
}

/// Creates a simulation with five key servers and five members, in which the last two key servers
/// are partitioned and have lost the quorum.
fn split(seed: u64) -> World {
    let mut world = World::new(5, seed);
    world.put_policy(&policy()).expect("accepted");
    world.join(5);
    world.advance(Duration::from_secs(5));
    world.cut_off(&[3, 4]);
    world.advance(LOST);
    world
}

/// Asserts that the member's pending attempt is rejected, then retries it, as a member does when no
/// other key server accepts it.
fn come_back(world: &mut World, number: u8, node: usize) {
    world.settle();
    let refusal = world.member(number).refusal;
    assert_eq!(refusal, Some(Refusal::RegistrationFailed));
    world.register_again(number, node);
    world.settle();
}

#[test]
fn a_minority_registers_members_with_the_keys_that_are_committed_and_makes_none() {
    let mut world = split(90);
    let committed = keys_at(&world, 3);
    let state = world.nodes[3].server.state().clone();
    world.add(Member::new(6), 3);
    come_back(&mut world, 6, 3);
    let now = world.now;
    let newcomer = world.member(6);
    assert_eq!(newcomer.registrations, 1);
    assert_eq!((newcomer.rekey_sas, newcomer.sender_ids.len()), (0, 1));
    assert!(newcomer.keys.keys().all(|spi| committed.contains(&spi.0)));
    let ours = newcomer.outbound(now, 1).expect("a key to send with");
    let theirs = world.member(1).outbound(now, 1).expect("a key");
    assert!(world.member(1).opens(now, ours) && world.member(6).opens(now, theirs));
    let told = world.nodes[3].server.group_status(now, GROUP);
    assert_eq!(told.map(|status| status.members_without_quorum), Some(1));

    // After three key lifetimes, the majority has new keys. The minority only has expired keys and
    // must reject registrations.
    let rekeys = world.rekeys().len();
    world.advance(Duration::from_secs(60));
    assert!(world.rekeys().len() >= rekeys + 3);
    assert_eq!(
        world.nodes[3].server.state(),
        &state,
        "the minority's state should not change"
    );
    assert_eq!(*world.nodes[3].server.role(), Role::NoQuorum);
    world.add(Member::new(7), 4);
    come_back(&mut world, 7, 4);
    assert_eq!(world.member(7).refusal, Some(Refusal::RegistrationFailed));

    // After the partition heals, the key server deletes the IKE SA, which makes the member
    // re-register.
    world.reunite();
    world.advance(Duration::from_secs(1));
    world.add(Member::new(7), 4);
    world.register_again(6, 3);
    world.expects_traffic = true;
    world.advance(Duration::from_secs(40));
    assert_eq!(world.nodes[3].server.state(), world.nodes[0].server.state());
}

#[test]
fn members_hear_that_there_is_a_quorum_again_and_the_audit_trail_tells_all_of_it() {
    let mut world = split(91);
    world.add(Member::new(6), 3);
    come_back(&mut world, 6, 3);
    world.advance(Duration::from_secs(9));
    assert!(
        !world.member(6).ike_sa_closed,
        "the IKE SA should stay up until the quorum returns"
    );
    world.reunite();
    world.advance(Duration::from_secs(1));
    assert!(world.member(6).ike_sa_closed);
    let first = |is: fn(&AuditEvent) -> bool| world.audit.iter().position(is);
    let places = [
        first(|event| matches!(event, AuditEvent::QuorumLost)),
        first(|event| matches!(event, AuditEvent::RegisteredWithoutQuorum { .. })),
        first(|event| matches!(event, AuditEvent::QuorumRestored { .. })),
    ];
    assert!(places[0].is_some() && places.is_sorted(), "{places:?}");
}

#[test]
fn no_sender_id_is_granted_twice_with_a_key_whatever_happens_to_key_servers() {
    let mut world = World::new(3, 92);
    let mut policy = policy();
    policy.sender_id_bits = 12;
    policy.security_associations[0].lifetime_ms = 600_000;
    world.put_policy(&policy).expect("accepted");
    world.join(2);
    let mut granted: BTreeSet<(Spi, u32)> = BTreeSet::new();
    let mut alone = 0;
    for round in 0..150_u32 {
        let node = usize::try_from(1 + round % 2).expect("a node");
        match round % 5 {
            0 => world.cut_off(&[1, 2]),
            2 => {
                // A restart loses the record of which reserved Sender-IDs were granted.
                world.kill(node);
                world.restart(node);
                world.cut_off(&[node]);
            }
            3 => world.reunite(),
            _ => {}
        }
        if round == 70 {
            let mut changed = policy.clone();
            changed.sender_id_bits = 16;
            // Start a new epoch that the partitioned key server does not see yet.
            world.cut_off(&[1]);
            world.put_policy(&changed).expect("accepted");
        }
        world.advance(LOST);
        let before = world.member(1).registrations;
        for _ in 0..2 {
            if world.member(1).registrations == before {
                world.register_again(1, node);
                world.settle();
            }
        }
        let role = world.nodes[node].server.role().clone();
        let member = world.member(1);
        if member.registrations == before {
            assert_eq!(role, Role::NoQuorum, "round {round}");
            continue;
        }
        alone += u32::from(role == Role::NoQuorum);
        for spi in member.keys.keys() {
            for id in &member.sender_ids {
                assert!(
                    granted.insert((*spi, *id)),
                    "round {round}: Sender-ID {id} was reused"
                );
            }
        }
    }
    assert!(alone > 30, "{alone} registrations without a quorum");
}

#[test]
fn an_eviction_on_the_other_side_holds_against_a_member_of_the_minority() {
    let mut world = split(93);
    world.register_again(2, 3);
    come_back(&mut world, 2, 3);
    assert_eq!(world.member(2).registrations, 2);
    let evict = |member: &str| AdminRequest::Evict {
        group: GROUP.to_owned(),
        member: member.to_owned(),
    };
    world.admin(evict("m-2.member.getvpn")).expect("evicted");
    world.advance(Duration::from_secs(3));
    let now = world.now;
    let current = world.member(1).outbound(now, 1).expect("a usable key");
    assert!(!world.member(2).opens(now, current));
    world.reunite();
    world.advance(Duration::from_secs(1));
    world.register_again(2, 3);
    world.settle();
    assert_eq!(world.member(2).refusal, Some(Refusal::AuthorizationFailed));
    // The minority also rejects a member that was evicted before the partition.
    world.cut_off(&[3, 4]);
    world.advance(LOST);
    world.register_again(2, 4);
    world.settle();
    assert_eq!(world.member(2).refusal, Some(Refusal::AuthorizationFailed));
    let (now, request) = (world.now, evict("m-1.member.getvpn"));
    let asked = world.nodes[3]
        .server
        .handle_admin(now, request, &mut world.entropy);
    assert_eq!(asked, Err(AdminError::NoQuorum));
}

#[test]
fn a_group_may_refuse_newcomers_without_a_quorum_and_a_change_of_the_primary_admits_nobody() {
    for without_quorum in [WithoutQuorum::Register, WithoutQuorum::Refuse] {
        let mut world = World::new(3, 94);
        let mut policy = policy();
        policy.registration.without_quorum = without_quorum;
        world.put_policy(&policy).expect("accepted");
        world.join(3);
        world.advance(Duration::from_secs(5));
        world.cut_off(&[2]);
        world.advance(Duration::from_secs(2));
        world.add(Member::new(4), 2);
        come_back(&mut world, 4, 2);
        assert_eq!(world.member(4).refusal, Some(Refusal::RegistrationFailed));
        world.advance(LOST);
        world.register_again(4, 2);
        world.settle();
        let admitted = u32::from(without_quorum == WithoutQuorum::Register);
        assert_eq!(world.member(4).registrations, admitted);
    }
}

#[test]
fn whoever_wants_more_than_a_key_server_without_a_quorum_has_is_sent_to_another() {
    let mut world = split(95);
    world.add(Member::new(6), 3);
    come_back(&mut world, 6, 3);
    let parameters = RegistrationParameters {
        group: Identification::group(GROUP_ID),
        capabilities: Vec::new(),
        sender_ids: Some(1),
        acknowledges: true,
        used_traffic_keys: Vec::new(),
    };
    let now = world.now;
    let mut initiator = world.member(6).initiator.take().expect("an IKE SA");
    assert!(initiator.register(now, parameters, &mut world.entropy));
    world.member(6).initiator = Some(initiator);
    world.settle();
    let member = world.member(6);
    assert_eq!(member.refusal, Some(Refusal::RegistrationFailed));
    assert_eq!(member.registrations, 1);
}

#[test]
fn a_key_server_that_starts_without_a_quorum_gives_nobody_keys_that_have_ended() {
    let mut world = split(97);
    world.kill(3);
    // Let all keys on the stopped key server expire. Its stored state does not show how much time
    // has passed.
    world.advance(Duration::from_secs(60));
    world.restart(3);
    world.cut_off(&[3]);
    world.advance(LOST);
    let mut receiver = Member::new(6);
    receiver.sender = false;
    world.add(receiver, 3);
    come_back(&mut world, 6, 3);
    let member = world.member(6);
    assert_eq!(member.refusal, Some(Refusal::RegistrationFailed));
    assert!(member.keys.is_empty());
}

#[test]
fn whoever_reaches_a_key_server_with_a_quorum_is_not_kept_by_one_without() {
    let mut world = split(98);
    for number in [1, 6] {
        if number == 6 {
            world.add(Member::new(6), 3);
        } else {
            world.register_again(number, 3);
        }
        world.settle();
        let refusal = world.member(number).refusal;
        assert_eq!(refusal, Some(Refusal::RegistrationFailed));
        world.register_again(number, 0);
        world.settle();
        assert_eq!(
            world.member(number).rekey_sas,
            1,
            "the member should have a Rekey SA"
        );
    }
    let told = world.nodes[3].server.group_status(world.now, GROUP);
    assert_eq!(told.map(|status| status.members_without_quorum), Some(0));
}

#[test]
fn a_member_that_starts_again_and_again_leaves_room_for_others() {
    let mut world = World::new(3, 99);
    let mut policy = policy();
    policy.security_associations[0].lifetime_ms = 3_600_000;
    world.limits.ike_sas = 12;
    world.put_policy(&policy).expect("accepted");
    world.join(2);
    // Restart the key server so that the IKE SA limit takes effect.
    world.kill(2);
    world.restart(2);
    world.advance(Duration::from_secs(5));
    world.cut_off(&[2]);
    world.advance(LOST);
    for round in 0..30 {
        world.register_again(1, 2);
        come_back(&mut world, 1, 2);
        assert_eq!(world.member(1).registrations, 2 + round);
        world.advance(Duration::from_secs(30));
    }
    world.add(Member::new(3), 2);
    come_back(&mut world, 3, 2);
    assert_eq!(world.member(3).registrations, 1);
    let told = world.nodes[2].server.group_status(world.now, GROUP);
    assert_eq!(told.map(|status| status.members_without_quorum), Some(2));
}

#[test]
fn a_member_that_registers_without_end_does_not_use_up_what_is_set_aside() {
    let mut world = split(100);
    world.add(Member::new(6), 3);
    world.settle();
    // Each degraded registration takes two attempts, because the first attempt is always rejected.
    for _ in 0..40 {
        world.register_again(6, 3);
        world.settle();
    }
    assert_eq!(world.member(6).registrations, 10);
}

#[test]
fn two_to_eight_key_servers_survive_the_loss_of_one() {
    for count in 2..=8 {
        let mut world = World::new(count, 96);
        world.put_policy(&policy()).expect("accepted");
        world.join(4);
        world.advance(Duration::from_secs(5));
        world.kill(0);
        if count == 2 {
            // A cluster of two loses its quorum when the primary fails.
            world.leader = None;
            world.cut_off(&[1]);
        } else {
            world.elect(Some(1));
        }
        world.advance(LOST);
        world.add(Member::new(5), count - 1);
        if count == 2 {
            come_back(&mut world, 5, 1);
        }
        world.settle();
        assert_eq!(world.member(5).registrations, 1, "with {count} key servers");
        let now = world.now;
        let spi = world.member(5).outbound(now, 1).expect("a key");
        assert!(world.member(1).opens(now, spi), "with {count} key servers");
    }
}
