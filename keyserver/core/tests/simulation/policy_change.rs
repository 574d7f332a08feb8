use std::time::Duration;

use crds::policy::{EspEncryption, RekeyTransport};
use keyserver_core::audit::AuditEvent;
use keyserver_core::outcome::CommandError;
use keyserver_core::server::{AdminError, AdminRequest, AdminResponse};
use keyserver_core::state::command::RekeyReason;

use crate::world::{GROUP, World, multicast, policy};

#[test]
fn cipher_change_causes_no_traffic_loss() {
    let mut world = World::new(1, 60);
    let mut policy = policy();
    world.put_policy(&policy).expect("accepted");
    world.join(3);
    world.expects_traffic = true;
    world.advance(Duration::from_secs(25));
    policy.security_associations[0].encryption = EspEncryption::Aes128Gcm;
    world.expects_traffic = false;
    world.put_policy(&policy).expect("accepted");
    let now = world.now;
    assert_eq!(world.member(1).associations(), [2], "a new association");
    assert!(
        world.member(1).outbound_spi(now, 1).is_some(),
        "the old key is used until the new one is active"
    );
    world.advance(Duration::from_millis(1_100));
    world.expects_traffic = true;
    let now = world.now;
    let spi = world.member(1).outbound_spi(now, 2).expect("the new key");
    assert_eq!(world.member(2).keys[&spi].material.len(), 20);
    world.advance(Duration::from_secs(100));
    assert!(world.members.values().all(|member| member.registrations == 1));
    assert!(world.member(1).keys.values().all(|key| key.association == 2));
}

#[test]
fn lifetime_change_keeps_existing_keys() {
    let mut world = World::new(1, 61);
    let mut policy = policy();
    world.put_policy(&policy).expect("accepted");
    world.join(2);
    world.expects_traffic = true;
    let before: Vec<_> = world.member(1).keys.keys().copied().collect();
    policy.security_associations[0].lifetime_ms = 40_000;
    world.put_policy(&policy).expect("accepted");
    let after: Vec<_> = world.member(1).keys.keys().copied().collect();
    assert_eq!(before, after);
    world.advance(Duration::from_secs(200));
}

// GET VPN row 19
#[test]
fn the_same_policy_again_changes_nothing() {
    let mut world = World::new(1, 62);
    world.put_policy(&policy()).expect("accepted");
    world.join(1);
    let log = world.log.len();
    assert_eq!(world.put_policy(&policy()), Ok(AdminResponse::Done));
    assert_eq!(world.log.len(), log);
    let revision = world.primary().state().group(1234).map(|group| group.policy_revision);
    assert_eq!(revision, Some(1));
}

#[test]
fn security_associations_can_be_added_and_removed() {
    let mut world = World::new(1, 63);
    let mut policy = policy();
    world.put_policy(&policy).expect("accepted");
    world.join(2);
    let mut second = policy.security_associations[0].clone();
    second.name = "video".to_owned();
    second.order = 50;
    second.rules[0].source = "fd00::/16".parse().expect("a network");
    second.rules[0].destination = "fd00::/16".parse().expect("a network");
    policy.security_associations.push(second);
    world.put_policy(&policy).expect("accepted");
    world.advance(Duration::from_secs(2));
    assert_eq!(world.member(1).associations(), [2, 1], "SAs should be listed in policy order");
    world.expects_traffic = true;
    world.advance(Duration::from_secs(60));
    policy.security_associations.remove(0);
    world.put_policy(&policy).expect("accepted");
    world.advance(Duration::from_secs(60));
    assert_eq!(world.member(1).associations(), [2]);
    assert!(world.member(2).keys.values().all(|key| key.association == 2));
}

#[test]
fn the_transport_can_change_under_traffic() {
    let mut world = World::new(1, 64);
    let mut policy = policy();
    world.put_policy(&policy).expect("accepted");
    world.join(3);
    world.expects_traffic = true;
    policy.rekey.transport = multicast();
    world.put_policy(&policy).expect("accepted");
    world.advance(Duration::from_secs(100));
    if let RekeyTransport::Multicast { address, .. } = &mut policy.rekey.transport {
        *address = [239, 1, 2, 4].into();
    }
    world.put_policy(&policy).expect("accepted");
    world.advance(Duration::from_secs(100));
    policy.rekey.transport = RekeyTransport::Unicast;
    world.put_policy(&policy).expect("accepted");
    world.advance(Duration::from_secs(100));
    assert!(world.members.values().all(|member| member.registrations == 1));
}

#[test]
fn status_reports_when_an_sa_runs_out_of_keys() {
    let mut world = World::new(1, 69);
    let mut policy = policy();
    let mut long_lived = policy.security_associations[0].clone();
    long_lived.name = "video".to_owned();
    long_lived.order = 50;
    long_lived.lifetime_ms = 3_600_000;
    long_lived.rules[0].source = "fd00::/16".parse().expect("a network");
    long_lived.rules[0].destination = "fd00::/16".parse().expect("a network");
    policy.security_associations.push(long_lived);
    world.put_policy(&policy).expect("accepted");
    let left = world.status().keys_left_ms.expect("keys");
    assert!((20_000..60_000).contains(&left), "{left}");
    world.commit_budget = 0;
    world.advance(Duration::from_secs(60));
    let status = world.status();
    assert_eq!(status.keys_left_ms, Some(0));
    assert!(!status.traffic_keys.is_empty(), "the long-lived SA should still have keys");
}

#[test]
fn sender_id_width_change_starts_new_epoch() {
    let mut world = World::new(1, 65);
    let mut policy = policy();
    world.put_policy(&policy).expect("accepted");
    world.join(2);
    // No traffic may be lost, even though the members re-register at different times.
    world.expects_traffic = true;
    policy.sender_id_bits = 16;
    world.put_policy(&policy).expect("accepted");
    assert!(world.members.values().all(|member| member.excluded));
    world.advance(Duration::from_secs(1));
    world.reregister(1, 0);
    world.advance(Duration::from_secs(4));
    world.reregister(2, 0);
    world.advance(Duration::from_secs(60));
    let reasons: Vec<_> = world.rekeys().iter().map(|rekey| rekey.reason).collect();
    assert!(reasons.contains(&RekeyReason::Epoch));
    let missed =
        |event: &AuditEvent| matches!(event, AuditEvent::Delivered { unacknowledged: 1.., .. });
    assert!(
        !world.audit.iter().any(missed),
        "re-registering after the epoch rekey should not count as a missed rekey"
    );
}

#[test]
fn epoch_rekey_reaches_all_members_while_earlier_rekey_is_in_flight() {
    let mut world = World::new(1, 68);
    let mut policy = policy();
    policy.rekey.batch_size = 1;
    world.put_policy(&policy).expect("accepted");
    world.join(5);
    world.submit_admin(
        0,
        AdminRequest::Rekey { group: GROUP.to_owned(), replace: false, key_encryption_key: false },
    );
    policy.sender_id_bits = 16;
    world.put_policy(&policy).expect("accepted");
    world.advance(Duration::from_secs(2));
    for number in 1..=5 {
        assert!(world.member(number).excluded, "member {number}");
    }
}

#[test]
fn group_id_is_unique_and_immutable() {
    let mut world = World::new(1, 66);
    let mut policy = policy();
    world.put_policy(&policy).expect("accepted");
    policy.name = "other".to_owned();
    assert_eq!(world.put_policy(&policy), Err(AdminError::Rejected(CommandError::GroupIdTaken)));
    policy.name = GROUP.to_owned();
    policy.group_id = 5;
    assert_eq!(
        world.put_policy(&policy),
        Err(AdminError::Rejected(CommandError::GroupIdImmutable))
    );
}

#[test]
fn new_signing_key_is_announced_under_old_key() {
    let mut world = World::new(1, 67);
    world.put_policy(&policy()).expect("accepted");
    world.join(3);
    world.expects_traffic = true;
    let private_key = crate::world::ed25519_key(&mut world.entropy);
    let import = |label: &str, overwrite| AdminRequest::ImportSigningKey {
        group: GROUP.to_owned(),
        label: label.to_owned(),
        private_key: private_key.clone(),
        overwrite,
    };
    assert_eq!(
        world.admin(import("rekey", false)),
        Err(AdminError::Rejected(CommandError::SigningKeyConflict))
    );
    world.admin(import("rekey", true)).expect("approved");
    world.advance(Duration::from_secs(100));
    assert!(
        world.members.values().all(|member| member.registrations == 1 && member.rekeys.len() >= 5)
    );
    let reasons: Vec<_> = world.rekeys().iter().map(|rekey| rekey.reason).collect();
    assert!(reasons.contains(&RekeyReason::SigningKey));
}
