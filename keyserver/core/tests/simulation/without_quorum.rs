use std::collections::BTreeSet;
use std::time::Duration;

use crds::policy::WithoutQuorum;
use gikev2::initiator::RegistrationParameters;
use gikev2::responder::RegistrationRejection;
use gikev2::wire::{Identification, Spi};
use keyserver_core::audit::AuditEvent;
use keyserver_core::server::{AdminError, AdminRequest, Role};

use crate::world::{GROUP, GROUP_ID, Member, World, policy};

/// A wait that is longer than a normal failover, after which a key server treats the quorum as
/// lost.
const QUORUM_LOSS_WAIT: Duration = Duration::from_secs(6);

/// Returns the SPIs of the group's traffic keys on key server `node`.
fn traffic_spis_on_node(world: &World, node: usize) -> Vec<u32> {
    let state = world.nodes[node].server.state();
    let group = state.group(GROUP_ID).expect("the group");
    group.associations.keys().map(|key| key.spi.0).collect()
}

/// Creates a simulation with five key servers and five members, in which the last two key servers
/// are partitioned and have lost the quorum.
fn partitioned_world(seed: u64) -> World {
    let mut world = World::new(5, seed);
    world.put_policy(&policy()).expect("accepted");
    world.join(5);
    world.advance(Duration::from_secs(5));
    world.partition(&[3, 4]);
    world.advance(QUORUM_LOSS_WAIT);
    world
}

/// Asserts that the member's pending attempt is rejected, then retries it, as a member does when no
/// other key server accepts it.
fn retry_after_rejection(world: &mut World, number: u8, node: usize) {
    world.settle();
    let rejection = world.member(number).rejection;
    assert_eq!(rejection, Some(RegistrationRejection::RegistrationFailed));
    world.reregister(number, node);
    world.settle();
}

#[test]
fn minority_registers_members_with_committed_keys_only() {
    let mut world = partitioned_world(90);
    let committed = traffic_spis_on_node(&world, 3);
    let state = world.nodes[3].server.state().clone();
    world.add_member(Member::new(6), 3);
    retry_after_rejection(&mut world, 6, 3);
    let now = world.now;
    let newcomer = world.member(6);
    assert_eq!(newcomer.registrations, 1);
    assert_eq!((newcomer.rekey_sas, newcomer.sender_ids.len()), (0, 1));
    assert!(newcomer.keys.keys().all(|spi| committed.contains(&spi.0)));
    let ours = newcomer.outbound_spi(now, 1).expect("a key to send with");
    let theirs = world.member(1).outbound_spi(now, 1).expect("a key");
    assert!(world.member(1).can_decrypt(now, ours) && world.member(6).can_decrypt(now, theirs));
    let node_status = world.nodes[3].server.group_status(now, GROUP);
    assert_eq!(node_status.map(|status| status.members_without_quorum), Some(1));

    // After three key lifetimes, the majority has new keys. The minority only has expired keys and
    // must reject registrations.
    let rekeys = world.rekeys().len();
    world.advance(Duration::from_secs(60));
    assert!(world.rekeys().len() >= rekeys + 3);
    assert_eq!(world.nodes[3].server.state(), &state, "the minority's state should not change");
    assert_eq!(*world.nodes[3].server.role(), Role::NoQuorum);
    world.add_member(Member::new(7), 4);
    retry_after_rejection(&mut world, 7, 4);
    assert_eq!(world.member(7).rejection, Some(RegistrationRejection::RegistrationFailed));

    // After the partition heals, the key server deletes the IKE SA, which makes the member
    // re-register.
    world.heal_partition();
    world.advance(Duration::from_secs(1));
    world.add_member(Member::new(7), 4);
    world.reregister(6, 3);
    world.expects_traffic = true;
    world.advance(Duration::from_secs(40));
    assert_eq!(world.nodes[3].server.state(), world.nodes[0].server.state());
}

#[test]
fn restored_quorum_closes_ike_sa_and_is_audited() {
    let mut world = partitioned_world(91);
    world.add_member(Member::new(6), 3);
    retry_after_rejection(&mut world, 6, 3);
    world.advance(Duration::from_secs(9));
    assert!(!world.member(6).ike_sa_closed, "the IKE SA should stay up until the quorum returns");
    world.heal_partition();
    world.advance(Duration::from_secs(1));
    assert!(world.member(6).ike_sa_closed);
    let first = |predicate: fn(&AuditEvent) -> bool| world.audit.iter().position(predicate);
    let positions = [
        first(|event| matches!(event, AuditEvent::QuorumLost)),
        first(|event| matches!(event, AuditEvent::RegisteredWithoutQuorum { .. })),
        first(|event| matches!(event, AuditEvent::QuorumRestored { .. })),
    ];
    assert!(positions[0].is_some() && positions.is_sorted(), "{positions:?}");
}

#[test]
fn sender_ids_are_unique_per_key_across_partitions_and_restarts() {
    let mut world = World::new(3, 92);
    let mut policy = policy();
    policy.sender_id_bits = 12;
    policy.security_associations[0].lifetime_ms = 600_000;
    world.put_policy(&policy).expect("accepted");
    world.join(2);
    let mut granted: BTreeSet<(Spi, u32)> = BTreeSet::new();
    let mut degraded_count = 0;
    for round in 0..150_u32 {
        let node = usize::try_from(1 + round % 2).expect("a node");
        match round % 5 {
            0 => world.partition(&[1, 2]),
            2 => {
                // A restart loses the record of which reserved Sender-IDs were granted.
                world.kill(node);
                world.restart(node);
                world.partition(&[node]);
            }
            3 => world.heal_partition(),
            _ => {}
        }
        if round == 70 {
            let mut changed = policy.clone();
            changed.sender_id_bits = 16;
            // Start a new epoch that the partitioned key server does not see yet.
            world.partition(&[1]);
            world.put_policy(&changed).expect("accepted");
        }
        world.advance(QUORUM_LOSS_WAIT);
        let before = world.member(1).registrations;
        for _ in 0..2 {
            if world.member(1).registrations == before {
                world.reregister(1, node);
                world.settle();
            }
        }
        let role = world.nodes[node].server.role().clone();
        let member = world.member(1);
        if member.registrations == before {
            assert_eq!(role, Role::NoQuorum, "round {round}");
            continue;
        }
        degraded_count += u32::from(role == Role::NoQuorum);
        for spi in member.keys.keys() {
            for id in &member.sender_ids {
                assert!(granted.insert((*spi, *id)), "round {round}: Sender-ID {id} was reused");
            }
        }
    }
    assert!(degraded_count > 30, "{degraded_count} registrations without a quorum");
}

#[test]
fn eviction_by_majority_applies_to_member_registered_with_minority() {
    let mut world = partitioned_world(93);
    world.reregister(2, 3);
    retry_after_rejection(&mut world, 2, 3);
    assert_eq!(world.member(2).registrations, 2);
    let evict =
        |member: &str| AdminRequest::Evict { group: GROUP.to_owned(), member: member.to_owned() };
    world.admin(evict("m-2.member.getvpn")).expect("evicted");
    world.advance(Duration::from_secs(3));
    let now = world.now;
    let current = world.member(1).outbound_spi(now, 1).expect("a usable key");
    assert!(!world.member(2).can_decrypt(now, current));
    world.heal_partition();
    world.advance(Duration::from_secs(1));
    world.reregister(2, 3);
    world.settle();
    assert_eq!(world.member(2).rejection, Some(RegistrationRejection::AuthorizationFailed));
    // The minority also rejects a member that was evicted before the partition.
    world.partition(&[3, 4]);
    world.advance(QUORUM_LOSS_WAIT);
    world.reregister(2, 4);
    world.settle();
    assert_eq!(world.member(2).rejection, Some(RegistrationRejection::AuthorizationFailed));
    let now = world.now;
    let request = evict("m-1.member.getvpn");
    let result = world.nodes[3].server.handle_admin_request(now, request, &mut world.entropy);
    assert_eq!(result, Err(AdminError::NoQuorum));
}

#[test]
fn degraded_registration_requires_policy_and_quorum_loss_timeout() {
    for without_quorum in [WithoutQuorum::Register, WithoutQuorum::Refuse] {
        let mut world = World::new(3, 94);
        let mut policy = policy();
        policy.registration.without_quorum = without_quorum;
        world.put_policy(&policy).expect("accepted");
        world.join(3);
        world.advance(Duration::from_secs(5));
        world.partition(&[2]);
        world.advance(Duration::from_secs(2));
        world.add_member(Member::new(4), 2);
        retry_after_rejection(&mut world, 4, 2);
        assert_eq!(world.member(4).rejection, Some(RegistrationRejection::RegistrationFailed));
        world.advance(QUORUM_LOSS_WAIT);
        world.reregister(4, 2);
        world.settle();
        let admitted = u32::from(without_quorum == WithoutQuorum::Register);
        assert_eq!(world.member(4).registrations, admitted);
    }
}

#[test]
fn rejects_second_degraded_registration_on_same_ike_sa() {
    let mut world = partitioned_world(95);
    world.add_member(Member::new(6), 3);
    retry_after_rejection(&mut world, 6, 3);
    let parameters = RegistrationParameters {
        group: Identification::from_group_id(GROUP_ID),
        capabilities: Vec::new(),
        sender_ids: Some(1),
        supports_rekey_acks: true,
        used_traffic_keys: Vec::new(),
    };
    let now = world.now;
    let mut initiator = world.member(6).initiator.take().expect("an IKE SA");
    assert!(initiator.register(now, parameters, &mut world.entropy));
    world.member(6).initiator = Some(initiator);
    world.settle();
    let member = world.member(6);
    assert_eq!(member.rejection, Some(RegistrationRejection::RegistrationFailed));
    assert_eq!(member.registrations, 1);
}

#[test]
fn key_server_started_without_quorum_does_not_grant_expired_keys() {
    let mut world = partitioned_world(97);
    world.kill(3);
    // Let all keys on the stopped key server expire. Its stored state does not show how much time
    // has passed.
    world.advance(Duration::from_secs(60));
    world.restart(3);
    world.partition(&[3]);
    world.advance(QUORUM_LOSS_WAIT);
    let mut receiver = Member::new(6);
    receiver.sender = false;
    world.add_member(receiver, 3);
    retry_after_rejection(&mut world, 6, 3);
    let member = world.member(6);
    assert_eq!(member.rejection, Some(RegistrationRejection::RegistrationFailed));
    assert!(member.keys.is_empty());
}

#[test]
fn first_attempt_is_rejected_so_member_finds_key_server_with_quorum() {
    let mut world = partitioned_world(98);
    for number in [1, 6] {
        if number == 6 {
            world.add_member(Member::new(6), 3);
        } else {
            world.reregister(number, 3);
        }
        world.settle();
        let rejection = world.member(number).rejection;
        assert_eq!(rejection, Some(RegistrationRejection::RegistrationFailed));
        world.reregister(number, 0);
        world.settle();
        assert_eq!(world.member(number).rekey_sas, 1, "the member should have a Rekey SA");
    }
    let node_status = world.nodes[3].server.group_status(world.now, GROUP);
    assert_eq!(node_status.map(|status| status.members_without_quorum), Some(0));
}

#[test]
fn crash_looping_member_does_not_exhaust_ike_sas() {
    let mut world = World::new(3, 99);
    let mut policy = policy();
    policy.security_associations[0].lifetime_ms = 3_600_000;
    world.limits.max_ike_sas = 12;
    world.put_policy(&policy).expect("accepted");
    world.join(2);
    // Restart the key server so that the IKE SA limit takes effect.
    world.kill(2);
    world.restart(2);
    world.advance(Duration::from_secs(5));
    world.partition(&[2]);
    world.advance(QUORUM_LOSS_WAIT);
    for round in 0..30 {
        world.reregister(1, 2);
        retry_after_rejection(&mut world, 1, 2);
        assert_eq!(world.member(1).registrations, 2 + round);
        world.advance(Duration::from_secs(30));
    }
    world.add_member(Member::new(3), 2);
    retry_after_rejection(&mut world, 3, 2);
    assert_eq!(world.member(3).registrations, 1);
    let node_status = world.nodes[2].server.group_status(world.now, GROUP);
    assert_eq!(node_status.map(|status| status.members_without_quorum), Some(2));
}

#[test]
fn registration_flood_does_not_exhaust_reserved_sender_ids() {
    let mut world = partitioned_world(100);
    world.add_member(Member::new(6), 3);
    world.settle();
    // Each degraded registration takes two attempts, because the first attempt is always rejected.
    for _ in 0..40 {
        world.reregister(6, 3);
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
            world.partition(&[1]);
        } else {
            world.elect(Some(1));
        }
        world.advance(QUORUM_LOSS_WAIT);
        world.add_member(Member::new(5), count - 1);
        if count == 2 {
            retry_after_rejection(&mut world, 5, 1);
        }
        world.settle();
        assert_eq!(world.member(5).registrations, 1, "with {count} key servers");
        let now = world.now;
        let spi = world.member(5).outbound_spi(now, 1).expect("a key");
        assert!(world.member(1).can_decrypt(now, spi), "with {count} key servers");
    }
}
