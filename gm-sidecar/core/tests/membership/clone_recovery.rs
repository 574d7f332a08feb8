//! Tests for recovery after the host was cloned or suspended.

use std::time::Duration;

use gm_core::member::{MemberEventKind, RegistrationReason};

use super::world::World;

fn registered_for(world: &World, reason: RegistrationReason) -> bool {
    world.has_event(
        |event| matches!(event, MemberEventKind::RegistrationStarted { reason: it, .. } if *it == reason),
    )
}

#[test]
fn clone_blocks_traffic_until_it_has_new_sender_id() {
    let mut world = World::registered(1);
    world.run_for(Duration::from_secs(10));
    let before = world.status().sender_id;
    world.set_servers_up(false);
    world.member.handle_vm_clone(world.now);
    assert!(world.spis().is_empty(), "keys are discarded immediately");
    world.run_for(Duration::from_secs(10));
    assert!(world.spis().is_empty());
    assert!(!world.member.is_failing_open());
    let plan = world.member.build_traffic_plan();
    assert!(!plan.entries.is_empty(), "the policy stays active");
    world.set_servers_up(true);
    world.run_until_registered();
    assert!(registered_for(&world, RegistrationReason::Cloned));
    assert_eq!(world.spis(), [0x1700]);
    assert_ne!(world.status().sender_id, before);
}

#[test]
fn suspended_member_keeps_keys_and_reregisters_over_new_ike_sa() {
    let mut world = World::registered(1);
    let before = world.status().sender_id;
    let attempts = world.attempts.len();
    world.member.handle_suspension(world.now);
    assert_eq!(world.spis(), [0x1700], "the keys stay in use");
    world.run_until_registered();
    assert!(registered_for(&world, RegistrationReason::Suspended));
    assert_eq!(world.attempts.len(), attempts + 1);
    assert_ne!(world.status().sender_id, before);
}
