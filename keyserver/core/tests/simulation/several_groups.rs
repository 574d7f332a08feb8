//! Tests of the isolation between groups that share key servers.

use std::time::Duration;

use crds::admin::status::GroupStatus;
use crds::identity::{IdentityKind, IdentityPattern};
use crds::policy::GroupPolicy;
use gikev2::initiator::RegistrationRejection;
use keyserver_core::audit::{AuditEvent, RejectionCause};
use keyserver_core::server::AdminRequest;

use crate::world::{CertificateName, Member, World, policy};

const GROUP_NAMES: [&str; 3] = ["first", "second", "third"];

/// Returns the policy of group `number`, counted from 0. Its keys outlast every test.
fn numbered_policy(number: u32) -> GroupPolicy {
    let mut policy = policy();
    policy.name = GROUP_NAMES[number as usize].to_owned();
    policy.group_id = 100 + number;
    policy.security_associations[0].lifetime_ms = 3_600_000;
    policy
}

fn status(world: &mut World, name: &str) -> GroupStatus {
    let now = world.now;
    world.primary().group_status(now, name).expect("the group")
}

/// Returns the state that other groups must not affect: the traffic key SPIs, the Rekey SA and the
/// registration IDs.
fn group_summary(
    world: &mut World,
    name: &str,
) -> (Vec<String>, Option<(String, u32)>, Vec<String>) {
    let status = status(world, name);
    let rows = world.primary().members(name).expect("the group");
    (
        status.traffic_keys.into_iter().map(|key| key.spi).collect(),
        status.rekey_sa.map(|sa| (sa.spi, sa.next_message_id)),
        rows.into_iter().map(|row| row.registration_id).collect(),
    )
}

// GET VPN row 14
#[test]
fn rekeying_or_deleting_one_group_leaves_the_others_as_they_are() {
    let mut world = World::new(3, 80);
    for number in 0..3 {
        world.put_policy(&numbered_policy(number)).expect("accepted");
    }
    for number in 0..3_u8 {
        let mut member = Member::new(number + 1);
        member.group = 100 + u32::from(number);
        world.add_member(member, usize::from(number));
    }
    world.settle();
    let before = [group_summary(&mut world, "first"), group_summary(&mut world, "third")];
    let second = group_summary(&mut world, "second");
    let request =
        AdminRequest::Rekey { group: "second".to_owned(), replace: true, key_encryption_key: true };
    world.admin(request).expect("a rekey");
    world.advance(Duration::from_secs(5));
    assert_ne!(group_summary(&mut world, "second"), second);
    assert_eq!([group_summary(&mut world, "first"), group_summary(&mut world, "third")], before);
    let request = AdminRequest::DeleteGroup { group: "second".to_owned() };
    world.admin(request).expect("deleted");
    world.advance(Duration::from_secs(5));
    assert_eq!(world.primary().group_names(), ["first", "third"]);
    assert_eq!([group_summary(&mut world, "first"), group_summary(&mut world, "third")], before);
    for number in [1, 3] {
        assert_eq!(world.member(number).registrations, 1);
        assert!(world.member(number).rekeys.is_empty());
    }
}

// GET VPN row 46
#[test]
fn authorization_is_per_group() {
    let mut world = World::new(1, 81);
    for (number, member) in [(0, "m-1.*"), (1, "m-2.*")] {
        let mut policy = numbered_policy(number);
        policy.authorization.identities =
            vec![IdentityPattern { kind: IdentityKind::Fqdn, value: member.to_owned() }];
        world.put_policy(&policy).expect("accepted");
    }
    let before = group_summary(&mut world, "second");
    let mut member = Member::new(1);
    member.group = 101;
    world.add_member(member, 0);
    world.settle();
    assert_eq!(world.member(1).rejection, Some(RegistrationRejection::AuthorizationFailed));
    assert!(world.member(1).keys.is_empty());
    assert!(world.audit.iter().any(|event| matches!(event,
        AuditEvent::RegistrationDenied { group, identity, cause: RejectionCause::Identity, .. }
            if group == "second" && identity == "FQDN:m-1.member.getvpn")));
    assert_eq!(group_summary(&mut world, "second"), before);
    world.member(1).group = 100;
    world.reregister(1, 0);
    world.settle();
    assert_eq!(world.member(1).registrations, 1, "the member should be able to join its own group");
}

#[test]
fn psk_identity_pattern_rejects_certificate() {
    let mut world = World::new(1, 82);
    let mut policy = policy();
    for (kind, by_certificate) in [
        (IdentityKind::FqdnByPreSharedKey, Err(RejectionCause::Identity)),
        (IdentityKind::Fqdn, Ok(())),
    ] {
        let value = "m-*.member.getvpn".to_owned();
        policy.authorization.identities = vec![IdentityPattern { kind, value }];
        world.put_policy(&policy).expect("accepted");
        world.settle();
        assert_eq!(world.authorise_with_certificate(1, CertificateName::Host), by_certificate);
        world.add_member(Member::new(2), 0);
        world.settle();
        assert_eq!(
            world.member(2).registrations,
            1,
            "{kind} should admit a member with a pre-shared key"
        );
    }
}
