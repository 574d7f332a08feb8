//! Tests of member certificate expiry.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use crds::policy::GroupPolicy;
use gikev2::wire::Identification;
use keyserver_core::audit::AuditEvent;
use keyserver_core::identity::MemberIdentity;
use keyserver_core::outcome::Outcome;
use keyserver_core::state::command::RekeyReason;

use crate::registration::{SYNTHETIC_MEMBER_ADDRESS, register_as};
use crate::world::{GROUP, GROUP_ID, World};

/// Returns a policy whose keys outlast the test, so that synthetic members are not removed for
/// missing scheduled rekeys.
fn policy() -> GroupPolicy {
    let mut policy = crate::world::policy();
    policy.security_associations[0].lifetime_ms = 3_600_000;
    policy
}

/// Registers a synthetic member whose certificate expires after `seconds`.
fn register_with_certificate(world: &mut World, number: u32, name: &str, seconds: u64) {
    let not_after = i64::try_from(world.unix_ms() / 1_000 + seconds).expect("a date");
    let identity = MemberIdentity::new(&Identification::from_fqdn(name), None);
    let other_names = vec![MemberIdentity::from_certificate_expiry(not_after)];
    let outcome = register_as(world, number, identity, other_names);
    assert!(matches!(outcome, Outcome::Registered { .. }));
}

fn members(world: &mut World) -> Vec<String> {
    let rows = world.primary().members(GROUP).expect("the group");
    rows.into_iter().map(|row| row.identity).collect()
}

#[test]
fn expired_member_is_notified_and_excluded_without_traffic_loss() {
    let mut world = World::new(3, 210);
    world.put_policy(&policy()).expect("accepted");
    world.join(4);
    world.expects_traffic = true;
    register_with_certificate(&mut world, 1, "late", 60);
    register_with_certificate(&mut world, 2, "renewed", 60);
    let notifications = Rc::new(Cell::new(0));
    let seen = notifications.clone();
    world.should_drop = Box::new(move |datagram| {
        seen.set(seen.get() + usize::from(datagram.remote == SYNTHETIC_MEMBER_ADDRESS));
        false
    });
    world.advance(Duration::from_secs(50));
    register_with_certificate(&mut world, 3, "renewed", 3_600);
    world.advance(Duration::from_secs(15));
    assert_eq!(members(&mut world).len(), 6);
    let before = world.rekeys().len();
    notifications.set(0);
    world.advance(Duration::from_secs(10));
    let remaining = members(&mut world);
    assert_eq!(remaining.len(), 5);
    assert!(!remaining.contains(&"FQDN:late".to_owned()), "{remaining:?}");
    let reasons: Vec<RekeyReason> =
        world.rekeys()[before..].iter().map(|rekey| rekey.reason).collect();
    assert_eq!(reasons[..2], [RekeyReason::KeyEncryptionKey, RekeyReason::Replaced]);
    assert!(notifications.get() > 0, "the expired member should be notified of its exclusion");
    let expired = world.audit.iter().filter_map(|event| match event {
        AuditEvent::CertificateExpired { identity, .. } => Some(identity.as_str()),
        _ => None,
    });
    // The events of all key servers are collected, but only the primary reports the expiry.
    assert_eq!(expired.collect::<Vec<_>>(), ["FQDN:late"]);
    let group = world.primary().state().group(GROUP_ID).expect("the group");
    assert!(
        group.members.former_member_leaves().is_empty(),
        "the expired member's key tree leaf should be freed"
    );
    assert!(group.members.evicted_identities().is_empty());
    register_with_certificate(&mut world, 4, "late", 3_600);
    world.advance(Duration::from_secs(120));
    assert_eq!(members(&mut world).len(), 6);
}

#[test]
fn new_primary_enforces_certificate_expiry() {
    let mut world = World::new(3, 211);
    world.put_policy(&policy()).expect("accepted");
    world.join(1);
    register_with_certificate(&mut world, 1, "late", 300);
    world.advance(Duration::from_secs(5));
    world.elect(Some(1));
    let expired = |world: &World| {
        let mut events = world.audit.iter();
        events.any(|event| matches!(event, AuditEvent::CertificateExpired { .. }))
    };
    world.advance(Duration::from_secs(290));
    assert!(!expired(&world));
    world.advance(Duration::from_secs(60));
    assert!(expired(&world));
}

#[test]
fn new_primary_finishes_the_rekey_for_an_expired_member() {
    // The primary fails after it has committed the removal, or the removal and the new KEK.
    for commits in [1, 2] {
        let mut world = World::new(3, 212);
        world.put_policy(&policy()).expect("accepted");
        world.join(1);
        register_with_certificate(&mut world, 1, "late", 60);
        while members(&mut world).len() == 2 {
            world.commit_budget = commits;
            world.advance(Duration::from_millis(100));
        }
        let replacements = |world: &World| {
            world.rekeys().iter().filter(|it| it.reason == RekeyReason::Replaced).count()
        };
        assert_eq!(replacements(&world), 0);
        world.elect(None);
        world.commit_budget = 1_000;
        for primary in [1, 2] {
            world.elect(Some(primary));
            world.advance(Duration::from_secs(10));
            assert_eq!(replacements(&world), 1);
        }
    }
}
