//! Tests for reconfiguring a running member.

use crds::member_config::{FailureMode, MemberDirection};
use std::sync::Arc;
use std::time::Duration;

use gikev2::Secret;
use gikev2::crypto::signature::PrivateKey;
use gikev2::exchange::authentication::{CertificateCredentials, Credentials};
use gikev2::exchange::identity::IdentityPattern;
use gikev2::exchange::proposal::{IkeProposal, KeyExchangeChoice};
use gikev2::initiator::NatTraversal;
use gikev2::wire::{IdType, Identification};
use gm_core::data_plane::Direction;
use gm_core::ip::Family;
use gm_core::member::traffic_plan::RuleOrigin;
use gm_core::member::{GroupSettings, MemberEventKind, ReconfigureOutcome, RegistrationReason};
use gm_core::spd::Selector;

use super::world::{World, server_address, settings};

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn flow() -> Selector {
    let any = Family::V4.address_range();
    Selector {
        protocol: Some(6),
        source_ports: 8080..=8080,
        ..Selector::from_address_ranges(any, any)
    }
}

fn reconfigure(world: &mut World, groups: Vec<GroupSettings>) -> ReconfigureOutcome {
    reconfigure_with(world, groups, Vec::new())
}

fn reconfigure_with(
    world: &mut World,
    groups: Vec<GroupSettings>,
    allow_plaintext: Vec<Selector>,
) -> ReconfigureOutcome {
    let now = world.now;
    let mut entropy = test_support::SeededEntropy::new(99);
    world.member.reconfigure(groups, FailureMode::FailClosed, allow_plaintext, now, &mut entropy)
}

// GET VPN row 149
#[test]
fn bypass_and_direction_changes_apply_without_registration() {
    let mut world = World::registered(1);
    world.member.take_changed_flag();
    let attempts = world.attempts.len();
    let mut new = settings(7, 1);
    new.bypass = vec![flow()];
    new.direction = MemberDirection::InboundOnly;
    assert_eq!(
        reconfigure_with(&mut world, vec![new], vec![flow()]),
        ReconfigureOutcome::default()
    );
    assert!(world.member.take_changed_flag());
    let plan = world.member.build_traffic_plan();
    assert_eq!(plan.entries[0].selector, flow());
    assert_eq!(plan.allow_plaintext, [flow()]);
    let plane = world.member.build_data_plane();
    assert_eq!(plane.local_bypass, [flow()]);
    assert_eq!(plane.groups[0].direction, Direction::ReceiveOnly);
    assert_eq!(world.spis(), [0x1700], "the key is still there");
    world.run_for(seconds(60));
    assert_eq!(world.attempts.len(), attempts);
}

#[test]
fn the_same_settings_again_change_nothing() {
    let mut world = World::registered(1);
    world.member.take_changed_flag();
    assert_eq!(reconfigure(&mut world, vec![settings(7, 1)]), ReconfigureOutcome::default());
    assert!(!world.member.take_changed_flag());
}

// GET VPN row 148
#[test]
fn new_credentials_and_key_servers_wait_for_the_next_registration() {
    let mut world = World::registered(2);
    let attempts = world.attempts.len();
    let mut new = settings(7, 2);
    new.credentials = Credentials::PreSharedKey(Secret::from_slice(b"renewed, and as good as old"));
    new.key_servers.reverse();
    assert_eq!(reconfigure(&mut world, vec![new]), ReconfigureOutcome::default());
    world.run_for(seconds(60));
    assert_eq!(world.attempts.len(), attempts);
    // Force a new IKE SA, which must start with the first key server of the new list.
    let now = world.now;
    world.member.memberships_mut()[0].force_reregistration(now, true);
    world.run_for(seconds(1));
    assert_eq!(world.attempts[attempts].1, server_address(1));
}

#[test]
fn new_certificate_triggers_registration_and_keeps_keys() {
    let mut world = World::registered(1);
    let attempts = world.attempts.len();
    let mut new = settings(7, 1);
    let mut key = hex::decode("302e020100300506032b657004220420").expect("bytes");
    key.extend([7; 32]);
    new.credentials = Credentials::Certificate(CertificateCredentials {
        chain: vec![b"another".to_vec()],
        signer: Arc::new(PrivateKey::from_pkcs8(&key).expect("a key")),
        trust_anchors: Arc::default(),
    });
    assert_eq!(reconfigure(&mut world, vec![new]), ReconfigureOutcome::default());
    assert_eq!(world.spis(), [0x1700]);
    world.run_for(seconds(4));
    assert!(world.attempts.len() > attempts);
    let due = world.events.iter().any(|event| {
        let reason = RegistrationReason::CertificateRenewed;
        matches!(event, MemberEventKind::RegistrationDue { reason: why, .. } if *why == reason)
    });
    assert!(due);
}

#[test]
fn new_proposals_apply_to_next_registration() {
    let mut world = World::registered(1);
    let offered = |world: &World| (world.status().proposals.len(), world.status().proposal);
    let hybrid = "AES256GCM-SHA384-X25519MLKEM768".to_owned();
    assert_eq!(offered(&world), (3, Some(hybrid)));
    let mut new = settings(7, 1);
    new.proposals = vec![IkeProposal::from_key_exchange(KeyExchangeChoice::P384)];
    assert_eq!(reconfigure(&mut world, vec![new]), ReconfigureOutcome::default());
    let now = world.now;
    world.member.memberships_mut()[0].force_reregistration(now, false);
    world.run_until_registered();
    let plain = "AES256GCM-SHA384-ECP384".to_owned();
    assert_eq!(offered(&world), (1, Some(plain)));
}

#[test]
fn new_nat_traversal_mode_applies_to_next_registration() {
    let mut world = World::registered(1);
    let new = GroupSettings { nat_traversal: NatTraversal::Required, ..settings(7, 1) };
    assert_eq!(reconfigure(&mut world, vec![new]), ReconfigureOutcome::default());
    let now = world.now;
    world.member.memberships_mut()[0].force_reregistration(now, false);
    world.run_until_registered();
    world.run_for(seconds(25));
    assert_eq!(world.keep_alives.len(), 2, "the member registered on port 4500");
}

#[test]
fn identity_change_triggers_registration_and_keeps_keys() {
    let mut world = World::registered(1);
    let mut new = settings(7, 1);
    new.identity = Identification::from_fqdn("renamed.member.getvpn");
    let result = reconfigure(&mut world, vec![new]);
    assert_eq!(result.registering, [7]);
    let attempts = world.attempts.len();
    world.run_for(Duration::from_millis(100));
    assert_eq!(world.attempts.len(), attempts + 1);
    assert!(world.has_event(|event| matches!(
        event,
        MemberEventKind::RegistrationStarted { reason: RegistrationReason::Reconfigured, .. }
    )));
    assert_eq!(world.spis(), [0x1700]);
    assert_eq!(world.left.len(), 1, "the old identity left the group");
    assert!(!world.member.is_failing_closed());
}

#[test]
fn reregisters_when_key_server_is_no_longer_trusted() {
    let mut world = World::registered(2);
    let mut new = settings(7, 2);
    new.key_server_identities = vec![IdentityPattern::new(IdType::FQDN, "ks-1.keyserver.getvpn")];
    let result = reconfigure(&mut world, vec![new]);
    assert_eq!(result.registering, [7]);
    world.run_until_registered();
    assert_eq!(world.status().key_server, Some(server_address(1)));
}

#[test]
fn adding_group_at_runtime_does_not_block_traffic() {
    let mut world = World::registered_with_spare_group(1, 8);
    let result = reconfigure(&mut world, vec![settings(7, 1), settings(8, 1)]);
    assert_eq!(result.added, [8]);
    assert!(world.member.take_changed_flag());
    assert!(!world.member.is_failing_closed(), "traffic of group 7 continues");
    assert_eq!(world.spis(), [0x1700]);
    world.run_for(seconds(2));
    assert!(world.member.memberships()[1].is_registered());
    assert_eq!(world.spis(), [0x1700, 0x1800]);
    assert_eq!(world.member.memberships()[0].status(world.now).registrations, 1);
}

// GET VPN row 36
#[test]
fn a_group_added_later_is_exposed_until_a_key_server_admits_the_member() {
    let mut world = World::registered_with_spare_group(1, 8);
    assert!(!world.member.is_failing_open());
    world.set_servers_up(false);
    reconfigure(&mut world, vec![settings(7, 1), settings(8, 1)]);
    world.run_for(seconds(30));
    let plan = world.member.build_traffic_plan();
    assert!(plan.exposed && !plan.closed);
    // Once the first group fails closed, all traffic is blocked.
    let now = world.now;
    world.member.memberships_mut()[0].force_reregistration(now, true);
    let plan = world.member.build_traffic_plan();
    assert!(plan.closed && !plan.exposed);
    world.set_servers_up(true);
    world.run_for(seconds(300));
    let plan = world.member.build_traffic_plan();
    assert!(!plan.exposed && !plan.closed);
}

#[test]
fn group_added_before_first_registration_fails_closed() {
    let mut world = World::with_spare_group(1, 8);
    reconfigure(&mut world, vec![settings(7, 1), settings(8, 1)]);
    assert!(world.member.is_failing_closed());
    world.run_for(seconds(2));
    assert!(!world.member.is_failing_closed());
}

// GET VPN rows 12, 107, 147
#[test]
fn removing_group_leaves_it_and_deletes_its_keys() {
    let mut world = World::registered_with_spare_group(1, 8);
    let with_own_list = || GroupSettings { bypass: vec![flow()], ..settings(8, 1) };
    reconfigure(&mut world, vec![settings(7, 1), with_own_list()]);
    world.run_for(seconds(2));
    let result = reconfigure(&mut world, vec![with_own_list()]);
    assert_eq!(result.removed, [7]);
    assert!(world.member.take_changed_flag());
    assert_eq!(world.spis(), [0x1800]);
    let plane = world.member.build_data_plane();
    assert_eq!(plane.associations[0].group, 0, "group indices are renumbered");
    let plan = world.member.build_traffic_plan();
    let origins: Vec<_> = plan.entries.iter().map(|entry| entry.origin).collect();
    assert_eq!(
        origins,
        [RuleOrigin::Local, RuleOrigin::Group(8)],
        "group 7's rules are removed and the local bypass remains"
    );
    world.run_for(seconds(1));
    assert_eq!(world.left.len(), 1);
    assert_eq!(world.status().registrations, 1, "the other group is unaffected");
}

#[test]
fn only_changed_key_servers_reset_backoff() {
    let mut world = World::new(2);
    world.servers[0].up = false;
    reconfigure(&mut world, vec![settings(7, 1)]);
    world.run_for(seconds(300));
    let attempts = world.attempts.len();
    // Service updates reapply the same settings often, which must not shorten the backoff.
    for _ in 0..20 {
        reconfigure(&mut world, vec![settings(7, 1)]);
    }
    world.run_for(Duration::from_millis(10));
    assert_eq!(world.attempts.len(), attempts);
    let result = reconfigure(&mut world, vec![settings(7, 2)]);
    assert_eq!(result.registering, [7]);
    world.run_for(seconds(3));
    assert!(world.member.memberships()[0].is_registered());
}

#[test]
fn recreated_group_replaces_keys_and_keeps_rules() {
    let mut world = World::registered(1);
    let rules = world.member.build_traffic_plan();
    let now = world.now;
    world.groups[0].teks.clear();
    world.groups[0].add_tek(0x2000, now, seconds(3600));
    world.member.memberships_mut()[0].handle_group_recreated(now);
    assert_eq!(world.spis(), [0x1700], "the old key stays until the registration");
    world.run_until_registered();
    assert_eq!(world.spis(), [0x2000]);
    assert_eq!(world.member.build_traffic_plan(), rules);
}

#[test]
fn old_keys_expire_soon_if_recreated_group_rejects_member() {
    let mut world = World::registered(1);
    world.servers[0].rejection =
        Some(gikev2::responder::RegistrationRejection::AuthorizationFailed);
    let now = world.now;
    world.member.memberships_mut()[0].handle_group_recreated(now);
    world.run_for(seconds(31));
    assert!(world.spis().is_empty());
    let plan = world.member.build_traffic_plan();
    assert_eq!(plan.entries.len(), 1, "the policy stays, so protected traffic is dropped");
}
