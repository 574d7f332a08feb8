use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use crds::identity::{IdentityKind, IdentityPattern};
use gikev2::responder::RegistrationRejection;
use keyserver_core::audit::RejectionCause;
use keyserver_core::server::{AdminError, AdminRequest};
use keyserver_core::state::command::RekeyReason;

use crate::world::{CertificateName, GROUP, Member, World, policy};

fn evict(world: &mut World, member: &str) -> Result<(), AdminError> {
    let request = AdminRequest::Evict { group: GROUP.to_owned(), member: member.to_owned() };
    world.admin(request).map(|_| ())
}

#[test]
fn eviction_locks_out_member_without_traffic_loss() {
    let mut world = World::new(3, 40);
    world.put_policy(&policy()).expect("accepted");
    world.join(9);
    world.expects_traffic = true;
    world.advance(Duration::from_secs(25));
    let held: Vec<_> = world.member(5).keys.keys().copied().collect();
    evict(&mut world, "m-5.member.getvpn").expect("evicted");
    world.advance(Duration::from_secs(2));
    assert!(world.member(5).excluded);
    let now = world.now;
    let current = world.member(1).outbound_spi(now, 1).expect("a usable key");
    assert!(
        !held.contains(&current),
        "the remaining members should use a key that the evicted member never had"
    );
    assert!(!world.member(5).can_decrypt(now, current));
    world.advance(Duration::from_secs(60));
    for number in [1, 2, 3, 4, 6, 7, 8, 9] {
        assert_eq!(world.member(number).registrations, 1);
        assert!(!world.member(number).excluded);
    }
    let stolen: Vec<_> = world.member(5).keys.keys().copied().collect();
    assert!(stolen.iter().all(|spi| held.contains(spi)));
}

#[test]
fn eviction_shortens_the_deactivation_delay_until_the_next_rekey() {
    let mut world = World::new(3, 40);
    let mut policy = policy();
    policy.deactivation_delay_ms = 7_000;
    world.put_policy(&policy).expect("accepted");
    world.join(3);
    world.expects_traffic = true;
    let now = world.now;
    let old = world.member(3).outbound_spi(now, 1).expect("a key");
    let accepts_old_key = |world: &mut World| {
        let now = world.now;
        world.member(1).can_decrypt(now, old)
    };
    evict(&mut world, "m-3.member.getvpn").expect("evicted");
    world.advance(Duration::from_secs(3));
    assert!(accepts_old_key(&mut world));
    world.advance(Duration::from_secs(2));
    assert!(!accepts_old_key(&mut world));
    world.advance(Duration::from_secs(60));
    assert_eq!(world.member(1).deactivation_delay, Duration::from_secs(7));
}

#[test]
fn an_evicted_member_stays_out_until_it_is_admitted() {
    let mut world = World::new(1, 41);
    world.put_policy(&policy()).expect("accepted");
    world.join(3);
    evict(&mut world, "FQDN:m-2.member.getvpn").expect("evicted");
    world.advance(Duration::from_secs(3));
    world.reregister(2, 0);
    world.settle();
    assert_eq!(world.member(2).rejection, Some(RegistrationRejection::AuthorizationFailed));
    let request =
        AdminRequest::Admit { group: GROUP.to_owned(), member: "m-2.member.getvpn".to_owned() };
    world.admin(request).expect("admitted");
    world.reregister(2, 0);
    world.settle();
    assert_eq!(world.member(2).registrations, 2);
    world.expects_traffic = true;
    world.advance(Duration::from_secs(60));
}

#[test]
fn evicted_member_cannot_rejoin_under_another_certificate_name() {
    let mut world = World::new(1, 47);
    world.put_policy(&policy()).expect("accepted");
    world.join(2);
    evict(&mut world, "m-2.member.getvpn").expect("evicted");
    world.advance(Duration::from_secs(3));
    assert_eq!(world.authorise_with_certificate(1, CertificateName::Subject), Ok(()));
    let decision = world.authorise_with_certificate(2, CertificateName::Subject);
    assert_eq!(decision, Err(RejectionCause::Evicted));
}

#[test]
fn all_members_can_be_evicted_in_sequence() {
    let mut world = World::new(1, 42);
    world.put_policy(&policy()).expect("accepted");
    world.join(6);
    world.expects_traffic = true;
    for number in 1..=6 {
        evict(&mut world, &format!("m-{number}.member.getvpn")).expect("evicted");
        world.advance(Duration::from_secs(5));
        assert!(world.member(number).excluded);
    }
    assert!(world.primary().members(GROUP).expect("the group").is_empty());
    world.expects_traffic = false;
    world.add_member(crate::world::Member::new(7), 0);
    world.settle();
    assert_eq!(world.member(7).registrations, 1);
}

#[test]
fn exclusion_rekey_carries_no_traffic_keys() {
    let mut world = World::new(1, 43);
    world.put_policy(&policy()).expect("accepted");
    world.join(3);
    evict(&mut world, "m-3.member.getvpn").expect("evicted");
    world.advance(Duration::from_secs(3));
    let rekeys = world.rekeys();
    let exclusion = rekeys
        .iter()
        .position(|rekey| rekey.reason == RekeyReason::Eviction)
        .expect("an exclusion");
    assert!(rekeys[exclusion].traffic_keys.is_empty());
    let next = &rekeys[exclusion + 1];
    assert_eq!(next.reason, RekeyReason::EvictionTrafficKeys);
    let new_sa = rekeys[exclusion].rekey_sa.as_ref().map(|sa| sa.spi);
    assert_eq!(next.message.as_ref().map(|message| message.spi), new_sa);
}

#[test]
fn removed_member_cannot_obtain_next_kek() {
    let mut world = World::new(1, 44);
    world.put_policy(&policy()).expect("accepted");
    world.join(4);
    // Drop member 4's acknowledgements, so that it is removed while it still receives datagrams.
    let dead = world.member(4).address;
    world.should_drop = Box::new(move |datagram| datagram.local == dead);
    world.advance(Duration::from_secs(80));
    world.should_drop = Box::new(|_| false);
    assert_eq!(world.primary().members(GROUP).expect("the group").len(), 3);
    let request =
        AdminRequest::Rekey { group: GROUP.to_owned(), replace: true, key_encryption_key: true };
    world.admin(request).expect("a rekey");
    world.advance(Duration::from_secs(2));
    let now = world.now;
    let current = world.member(1).outbound_spi(now, 1).expect("a usable key");
    assert!(
        world.member(2).can_decrypt(now, current) && !world.member(4).can_decrypt(now, current)
    );
}

#[test]
fn member_that_reregisters_during_eviction_is_still_evicted() {
    let mut world = World::new(1, 46);
    world.put_policy(&policy()).expect("accepted");
    world.join(3);
    // Hold back the planned eviction, so that it is committed after the new registration.
    world.commit_budget = 0;
    world.submit_admin(
        0,
        AdminRequest::Evict { group: GROUP.to_owned(), member: "m-3.member.getvpn".to_owned() },
    );
    world.settle();
    world.commit_budget = usize::MAX;
    world.reregister(3, 0);
    world.settle();
    assert_eq!(world.member(3).registrations, 2);
    world.advance(Duration::from_secs(5));
    assert!(world.member(3).excluded);
    assert_eq!(world.status().members, 2);
}

#[test]
fn rejects_eviction_of_unknown_member() {
    let mut world = World::new(1, 45);
    world.put_policy(&policy()).expect("accepted");
    world.join(1);
    assert!(matches!(
        evict(&mut world, "m-9.member.getvpn"),
        Err(AdminError::MemberNotFound { .. })
    ));
}

#[test]
fn evicting_unregistered_identity_blocks_its_registration() {
    let mut world = World::new(3, 48);
    let mut policy = policy();
    policy.security_associations[0].lifetime_ms = 3_600_000;
    world.put_policy(&policy).expect("accepted");
    world.join(2);
    world.expects_traffic = true;
    evict(&mut world, "FQDN:m-3.member.getvpn").expect("evicted");
    assert_eq!(world.status().members, 2);
    world.advance(Duration::from_secs(3));
    let rekeys = world.rekeys().len();
    evict(&mut world, "FQDN:m-3.member.getvpn").expect("a repeated eviction succeeds");
    world.advance(Duration::from_secs(3));
    assert_eq!(world.rekeys().len(), rekeys, "a repeated eviction should not cause another rekey");
    world.expects_traffic = false;
    world.add_member(Member::new(3), 0);
    world.settle();
    assert_eq!(world.member(3).registrations, 0);
    assert_eq!(world.member(3).rejection, Some(RegistrationRejection::AuthorizationFailed));
    let evicted = world.primary().evicted_identities(GROUP).expect("the group");
    assert_eq!(evicted.len(), 1);
    assert_eq!(evicted[0].exact, "FQDN:m-3.member.getvpn");
    let request = AdminRequest::Admit { group: GROUP.to_owned(), member: evicted[0].exact.clone() };
    world.admin(request).expect("admitted");
    world.reregister(3, 0);
    world.settle();
    assert_eq!(world.member(3).registrations, 1);
    assert_eq!(world.status().members, 3);
}

#[test]
fn an_eviction_waits_for_the_first_keys_of_a_group() {
    let mut world = World::new(1, 49);
    world.generates_signing_keys = false;
    world.put_policy(&policy()).expect("accepted");
    let now = world.now;
    let request = AdminRequest::Evict {
        group: GROUP.to_owned(),
        member: "FQDN:m-1.member.getvpn".to_owned(),
    };
    let leader = &mut world.nodes[0].server;
    let result = leader.handle_admin_request(now, request, &mut world.entropy);
    result.expect("the eviction is queued until the group has keys");
    world.generates_signing_keys = true;
    world.advance(Duration::from_secs(125));
    world.add_member(Member::new(1), 0);
    world.add_member(Member::new(2), 0);
    world.settle();
    assert_eq!(world.member(1).registrations, 0);
    assert_eq!(world.member(2).registrations, 1);
}

/// Admits member 2 late, optionally after replacing all keys. Returns how many earlier traffic keys
/// the member holds, and whether it holds the earlier Rekey SA.
fn old_keys_held_by_late_joiner(keys_change_first: bool) -> (usize, bool) {
    let mut world = World::new(1, 170);
    let mut policy = policy();
    // Use a long lifetime, so that no key expires during the test.
    policy.security_associations[0].lifetime_ms = 3_600_000;
    let fqdn_pattern =
        |value: &str| IdentityPattern { kind: IdentityKind::Fqdn, value: value.to_owned() };
    policy.authorization.identities = vec![fqdn_pattern("m-1.*")];
    world.put_policy(&policy).expect("accepted");
    world.add_member(Member::new(1), 0);
    world.add_member(Member::new(2), 0);
    world.settle();
    assert_eq!(world.member(1).registrations, 1);
    assert_eq!(world.member(2).registrations, 0, "not authorised yet");
    let earlier: Vec<_> = world.member(1).keys.keys().copied().collect();
    let rekeys: Rc<RefCell<Vec<Vec<u8>>>> = Rc::default();
    let seen = rekeys.clone();
    world.should_drop = Box::new(move |datagram| {
        if datagram.payload[18] == 41 {
            seen.borrow_mut().push(datagram.payload.clone());
        }
        false
    });
    if keys_change_first {
        let request = AdminRequest::Rekey {
            group: GROUP.to_owned(),
            replace: true,
            key_encryption_key: true,
        };
        world.admin(request).expect("a rekey");
        // Wait for senders to switch to the new keys, because the old keys stay in use until then.
        world.advance(Duration::from_secs(5));
    }
    let earlier_rekeys = rekeys.borrow().clone();
    policy.authorization.identities = vec![fqdn_pattern("m-*")];
    world.put_policy(&policy).expect("accepted");
    world.reregister(2, 0);
    world.settle();
    assert_eq!(world.member(2).registrations, 1);
    let now = world.now;
    let spi = world.member(1).outbound_spi(now, 1).expect("a key to send with");
    assert!(world.member(2).can_decrypt(now, spi), "member 2 should decrypt current traffic");
    let held = earlier.iter().filter(|spi| world.member(2).can_decrypt(now, **spi)).count();
    let receiver = world.member(2).receiver.as_ref().expect("a Rekey SA");
    let has_old_rekey_sa = match earlier_rekeys.first() {
        Some(first) => receiver.matches_message_spi(first),
        None => true,
    };
    (held, has_old_rekey_sa)
}

#[test]
fn replacing_all_keys_before_admission_gives_backward_secrecy() {
    assert_eq!(old_keys_held_by_late_joiner(true), (0, false));
    let (held, has_old_rekey_sa) = old_keys_held_by_late_joiner(false);
    assert!(
        held > 0 && has_old_rekey_sa,
        "without a key change, the new member should hold the old keys"
    );
}

#[test]
fn batch_eviction_takes_only_two_rekeys() {
    let mut world = World::new(3, 47);
    world.put_policy(&policy()).expect("accepted");
    world.join(9);
    world.expects_traffic = true;
    let name = |number| format!("m-{number}.member.getvpn");
    let request = |others: [u8; 3]| AdminRequest::EvictTogether {
        group: GROUP.to_owned(),
        member: name(2),
        others: others.map(name).into(),
    };
    let before = world.status().generation;
    let refused = world.admin(request([5, 9, 77]));
    assert!(matches!(refused, Err(AdminError::MemberNotFound { .. })));
    world.admin(request([5, 9, 5])).expect("evicted");
    world.advance(Duration::from_secs(2));
    // The first rekey replaces the KEK, and the second replaces the traffic keys.
    assert_eq!(world.status().generation, before + 2);
    assert_eq!(world.status().members, 6);
    let now = world.now;
    let current = world.member(1).outbound_spi(now, 1).expect("a usable key");
    for number in 1..=9 {
        let stays = ![2, 5, 9].contains(&number);
        assert_eq!(world.member(number).can_decrypt(now, current), stays, "{number}");
    }
}
