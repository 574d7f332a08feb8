//! Tests of the state of members and key servers after a registration.

use std::time::Duration;

use crds::identity::{IdentityKind, IdentityPattern};
use crds::policy::{AntiReplay, EspEncryption, GroupPolicy};
use gikev2::initiator::RegistrationRejection;
use gikev2::wire::{AccessAction, IdType, Identification};
use keyserver_core::audit::{AuditEvent, RejectionCause};

use crate::world::{GROUP, Member, START_UNIX_MS, World, multicast, policy};

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Returns a policy with a second SA for IPv6 and no pre-staged keys.
fn policy_with_two_sas() -> GroupPolicy {
    let mut policy = policy();
    policy.prestaged_keys = 0;
    policy.security_associations[0].lifetime_ms = 900_000;
    let mut second = policy.security_associations[0].clone();
    second.name = "data".to_owned();
    second.order = 200;
    second.lifetime_ms = 3_600_000;
    second.rules[0].source = "fd00::/16".parse().expect("a network");
    second.rules[0].destination = "fd00::/16".parse().expect("a network");
    policy.security_associations.push(second);
    policy
}

// GET VPN row 25
#[test]
fn member_joining_right_after_policy_change_gets_new_policy() {
    let mut world = World::new(1, 100);
    let mut policy = policy();
    world.put_policy(&policy).expect("accepted");
    world.join(2);
    world.advance(seconds(30));
    policy.security_associations[0].encryption = EspEncryption::Aes128Gcm;
    world.put_policy(&policy).expect("accepted");
    world.advance(seconds(1));
    world.add_member(Member::new(3), 0);
    world.settle();
    assert_eq!(world.member(3).associations(), [2], "the new association");
    assert_eq!(world.member(1).associations(), [2]);
    world.advance(Duration::from_millis(200));
    let now = world.now;
    let spi = world.member(3).outbound_spi(now, 2).expect("a key");
    assert_eq!(world.member(1).outbound_spi(now, 2), Some(spi));
    assert_eq!(world.member(3).keys[&spi].material.len(), 20);
    world.expects_traffic = true;
    world.advance(seconds(60));
}

// GET VPN row 26
#[test]
fn member_table_lists_identity_address_key_server_and_time() {
    let mut world = World::new(3, 101);
    world.put_policy(&policy()).expect("accepted");
    for number in 1..=3 {
        world.add_member(Member::new(number), usize::from(number) - 1);
        world.advance(seconds(2));
    }
    let rows = world.primary().members(GROUP).expect("the group");
    assert_eq!(rows.len(), 3);
    for (row, number) in rows.iter().zip(1_u8..) {
        assert_eq!(row.identity, format!("FQDN:m-{number}.member.getvpn"));
        assert_eq!(row.address, Member::new(number).address);
        assert_eq!(row.key_server, format!("ks-{}", number - 1));
        let since = row.registered_unix_ms - START_UNIX_MS;
        let expected = u64::from(number - 1) * 2_000;
        assert!(since.abs_diff(expected) < 500, "{since} for {number}");
    }
}

// GET VPN row 27
#[test]
fn rekeys_reach_members_whose_ike_sa_is_long_gone() {
    let mut world = World::new(1, 102);
    world.put_policy(&policy()).expect("accepted");
    world.join(3);
    world.advance(seconds(60));
    for number in 1..=3 {
        assert!(world.member(number).ike_sa_closed, "m-{number}");
        world.member(number).rekeys.clear();
    }
    world.expects_traffic = true;
    let exchanges = std::rc::Rc::new(std::cell::Cell::new(0));
    let seen = exchanges.clone();
    world.should_drop = Box::new(move |datagram| {
        // Every exchange type other than a rekey (41) or its acknowledgement (240) belongs to an
        // IKE SA.
        if !matches!(datagram.payload.get(18), Some(&(41 | 240))) {
            seen.set(seen.get() + 1);
        }
        false
    });
    world.advance(seconds(120));
    assert_eq!(exchanges.get(), 0);
    for number in 1..=3 {
        assert!(world.member(number).rekeys.len() >= 5);
        assert_eq!(world.member(number).registrations, 1);
    }
}

// GET VPN row 28
#[test]
fn members_share_one_tek_per_sa_and_one_kek() {
    let mut world = World::new(3, 103);
    world.put_policy(&policy_with_two_sas()).expect("accepted");
    world.join(5);
    let now = world.now;
    let rekey_sa = |world: &mut World, number| {
        let receiver = world.member(number).receiver.as_ref().expect("registered");
        receiver.active_spi().expect("a Rekey SA")
    };
    let first = rekey_sa(&mut world, 1);
    for association in [1, 2] {
        let spi = world.member(1).outbound_spi(now, association).expect("a key");
        let material = world.member(1).keys[&spi].material.clone();
        for number in 1..=5 {
            let member = world.member(number);
            assert_eq!(member.outbound_spi(now, association), Some(spi));
            assert_eq!(member.keys[&spi].material, material);
        }
    }
    for number in 1..=5 {
        assert_eq!(world.member(number).keys.len(), 2);
        assert_eq!(world.member(number).rekey_sas, 1);
        assert_eq!(rekey_sa(&mut world, number), first);
    }
    // A single rekey under the shared KEK reaches all members.
    world.member(1).rekeys.clear();
    let request = keyserver_core::server::AdminRequest::Rekey {
        group: GROUP.to_owned(),
        replace: false,
        key_encryption_key: false,
    };
    world.admin(request).expect("a rekey");
    world.advance(seconds(2));
    for number in 1..=5 {
        assert_eq!(world.member(number).rekeys.len(), 1);
    }
}

// GET VPN rows 29, 131
#[test]
fn each_association_has_a_key_with_its_own_spi_and_lifetime() {
    let mut world = World::new(1, 104);
    world.put_policy(&policy_with_two_sas()).expect("accepted");
    world.join(1);
    let now = world.now;
    let member = world.member(1);
    assert_eq!(member.keys.len(), 2, "expected two keys with distinct SPIs");
    assert_eq!(member.rekey_sas, 1);
    let lifetime = |association| {
        let key = member.keys.values().find(|key| key.association == association);
        (key.expect("a key").expires_at - now).as_secs()
    };
    assert!((895..=900).contains(&lifetime(1)), "{}", lifetime(1));
    assert!((3_595..=3_600).contains(&lifetime(2)), "{}", lifetime(2));
}

// GET VPN row 33
#[test]
fn registration_is_unicast_even_with_multicast_rekeys() {
    let mut world = World::new(1, 105);
    let mut policy = policy();
    policy.rekey.transport = multicast();
    world.put_policy(&policy).expect("accepted");
    let kinds = std::rc::Rc::new(std::cell::RefCell::new(std::collections::BTreeSet::new()));
    let seen = kinds.clone();
    world.should_drop = Box::new(move |datagram| {
        let kind = datagram.payload.get(18).copied();
        seen.borrow_mut().insert((datagram.remote.ip().is_multicast(), kind == Some(41)));
        false
    });
    world.join(3);
    assert_eq!(
        kinds.take().into_iter().collect::<Vec<_>>(),
        [(false, false)],
        "registration should use only unicast"
    );
    world.expects_traffic = true;
    world.advance(seconds(60));
    // Rekeys (exchange type 41) go only to the multicast address, and no other message goes there.
    assert!(kinds.borrow().contains(&(true, true)));
    assert!(!kinds.borrow().contains(&(false, true)));
    assert!(!kinds.borrow().contains(&(true, false)));
}

// GET VPN row 42
#[test]
fn authorization_patterns_match_only_their_identity_kind() {
    let pattern = |kind, value: &str| IdentityPattern { kind, value: value.to_owned() };
    let by_name = pattern(IdentityKind::Fqdn, "m-1.*");
    let by_subject = pattern(IdentityKind::DistinguishedName, "*m-1*");
    let admitted = |identities: Vec<IdentityPattern>, addresses: &[&str], member: Member| {
        let mut world = World::new(1, 106);
        let mut policy = policy();
        policy.authorization.identities = identities;
        policy.authorization.addresses =
            addresses.iter().map(|network| network.parse().expect("a network")).collect();
        world.put_policy(&policy).expect("accepted");
        world.add_member(member, 0);
        world.settle();
        world.member(1).registrations == 1
    };
    let named = || Member::new(1);
    let subject = || {
        let mut member = Member::new(1);
        member.identity = Identification { id_type: IdType::DER_ASN1_DN, data: b"m-1".to_vec() };
        member
    };
    // Without any pattern, every authenticated member is admitted.
    assert!(admitted(Vec::new(), &[], named()));
    assert!(admitted(Vec::new(), &[], subject()));
    // A distinguished name pattern does not match an FQDN with the same text.
    assert!(!admitted(vec![by_subject], &[], named()));
    // Without a certificate, a distinguished name is matched by its bytes in hex.
    let dn_patterns = |text| vec![pattern(IdentityKind::DistinguishedName, text)];
    assert!(admitted(dn_patterns("0x6d2d31"), &[], subject()));
    assert!(!admitted(dn_patterns("0x6d2d32"), &[], subject()));
    // An FQDN pattern matches only host names, and a network matches only the source address.
    assert!(admitted(vec![by_name.clone()], &[], named()));
    assert!(!admitted(vec![by_name], &[], subject()));
    assert!(admitted(Vec::new(), &["10.1.1.0/24"], subject()));
    assert!(!admitted(Vec::new(), &["10.1.9.0/24"], named()));
}

// GET VPN row 59
#[test]
fn registration_fails_without_signing_key() {
    let mut world = World::new(3, 107);
    world.generates_signing_keys = false;
    world.put_policy(&policy()).expect("accepted");
    world.add_member(Member::new(1), 1);
    world.advance(seconds(60));
    let status = world.status();
    assert_eq!(status.signing_key, None);
    assert!(status.traffic_keys.is_empty());
    assert_eq!(status.rekey_sa, None);
    assert_eq!(world.member(1).rejection, Some(RegistrationRejection::RegistrationFailed));
    assert!(world.audit.iter().any(|event| matches!(
        event,
        AuditEvent::RegistrationDenied { cause: RejectionCause::NoKeys, .. }
    )));
}

#[test]
fn early_registration_completes_once_group_has_keys() {
    let mut world = World::new(3, 109);
    world.add_member(Member::new(1), 1);
    world.settle();
    assert_eq!(world.member(1).rejection, None);
    world.put_policy(&policy()).expect("accepted");
    world.settle();
    let member = world.member(1);
    assert_eq!((member.rejection, member.registrations), (None, 1));
    assert!(!member.keys.is_empty());
}

// GET VPN row 76
#[test]
fn an_added_key_server_registers_members_only_once_it_holds_the_state() {
    let mut world = World::new(3, 108);
    world.put_policy(&policy()).expect("accepted");
    world.join(2);
    let added = world.add_key_server();
    world.add_member(Member::new(3), added);
    // The key server defers the registration briefly, in case the group is about to be replicated.
    world.advance(seconds(1));
    assert_eq!(world.member(3).rejection, Some(RegistrationRejection::InvalidGroupId));
    assert!(world.member(3).keys.is_empty());
    world.nodes[added].receives_log = true;
    world.advance(seconds(1));
    world.reregister(3, added);
    world.settle();
    assert_eq!(world.member(3).registrations, 1);
    world.expects_traffic = true;
    world.member(3).failures.clear();
    world.advance(seconds(60));
}

// GET VPN row 138
#[test]
fn pseudotime_starts_when_first_member_joins() {
    let mut world = World::new(1, 109);
    world.put_policy(&policy()).expect("accepted");
    world.advance(seconds(50));
    assert_eq!(world.status().pseudotime_ms, 0);
    world.add_member(Member::new(1), 0);
    world.settle();
    world.advance(seconds(7));
    let now = world.status().pseudotime_ms;
    assert!((7_000..7_500).contains(&now), "{now}");
}

// GET VPN row 39
#[test]
fn member_receives_key_server_pseudotime() {
    let mut world = World::new(3, 110);
    let mut policy = policy();
    policy.security_associations[0].anti_replay = AntiReplay::TimeBased { window_ms: 5_000 };
    world.put_policy(&policy).expect("accepted");
    world.join(1);
    world.advance(seconds(1_234));
    world.add_member(Member::new(2), 2);
    world.settle();
    let (received, at) = world.member(2).pseudotime.expect("the member received a pseudotime");
    assert_eq!(at, world.now);
    let expected = world.status().pseudotime_ms;
    assert!(expected > 1_230_000);
    assert!(received.abs_diff(expected) < 1_000, "{received} and {expected}");
}

// GET VPN row 147
#[test]
fn leaving_member_is_removed_from_member_table() {
    let mut world = World::new(1, 111);
    world.put_policy(&policy()).expect("accepted");
    world.join(2);
    let now = world.now;
    let member = world.members.values_mut().next().expect("a member");
    let initiator = member.initiator.as_mut().expect("just registered");
    let group = Identification::from_group_id(crate::world::GROUP_ID);
    assert!(initiator.leave_group(now, &group, false, &mut world.entropy));
    world.advance(seconds(1));
    let rows = world.primary().members(GROUP).expect("the group");
    let names: Vec<_> = rows.iter().map(|row| row.identity.as_str()).collect();
    assert_eq!(names, ["FQDN:m-2.member.getvpn"]);
}

// GET VPN row 221
#[test]
fn member_table_shows_address_and_fqdn_identities() {
    let mut world = World::new(1, 112);
    world.put_policy(&policy()).expect("accepted");
    let mut by_address = Member::new(1);
    by_address.identity = Identification { id_type: IdType::IPV4_ADDRESS, data: vec![10, 1, 1, 2] };
    world.add_member(by_address, 0);
    world.add_member(Member::new(2), 0);
    world.settle();
    let rows = world.primary().members(GROUP).expect("the group");
    let names: Vec<_> = rows.iter().map(|row| row.identity.as_str()).collect();
    assert_eq!(names, ["Address:10.1.1.2", "FQDN:m-2.member.getvpn"]);
}

// GET VPN row 117
#[test]
fn reordering_overlapping_sas_takes_one_rekey() {
    let mut world = World::new(1, 113);
    let mut policy = policy();
    policy.security_associations[0].lifetime_ms = 3_600_000;
    let mut second = policy.security_associations[0].clone();
    second.name = "narrow".to_owned();
    second.order = 200;
    second.rules[0].source = "10.1.0.0/16".parse().expect("a network");
    second.rules[0].destination = "10.1.0.0/16".parse().expect("a network");
    policy.security_associations.push(second);
    world.put_policy(&policy).expect("accepted");
    world.join(2);
    // Return the key for traffic that matches both SAs, as selected by the first access list entry.
    let key_of_overlap = |world: &mut World| {
        let now = world.now;
        let member = world.member(1);
        let AccessAction::Permit { association } = member.access_list.entries[0].action else {
            panic!("expected a Permit entry");
        };
        member.outbound_spi(now, association).expect("a key")
    };
    let before = key_of_overlap(&mut world);
    let rekeys = world.rekeys().len();
    policy.security_associations[0].order = 300;
    world.put_policy(&policy).expect("accepted");
    world.advance(seconds(10));
    assert_ne!(key_of_overlap(&mut world), before);
    assert_eq!(world.rekeys().len(), rekeys + 1);
    assert_eq!(world.member(1).rekeys.len(), 1);
}

// GET VPN row 144
#[test]
fn replay_window_change_is_distributed_by_rekey() {
    let mut world = World::new(1, 114);
    let mut policy = policy();
    world.put_policy(&policy).expect("accepted");
    world.join(4);
    let windows = |world: &mut World| -> Vec<Option<u32>> {
        let now = world.now;
        (1..=4)
            .map(|number| {
                let member = world.member(number);
                let association = member.associations()[0];
                let spi = member.outbound_spi(now, association).expect("a key");
                member.keys[&spi].window_ms
            })
            .collect()
    };
    assert_eq!(windows(&mut world), [Some(5_000); 4]);
    policy.security_associations[0].anti_replay = AntiReplay::TimeBased { window_ms: 10_000 };
    world.put_policy(&policy).expect("accepted");
    world.advance(seconds(5));
    assert_eq!(windows(&mut world), [Some(10_000); 4]);
    for number in 1..=4 {
        assert_eq!(world.member(number).registrations, 1);
    }
}

// GET VPN row 2
#[test]
fn the_number_of_keys_does_not_grow_with_the_number_of_members() {
    let keys = |members: u8| {
        let mut world = World::new(1, 115);
        world.put_policy(&policy()).expect("accepted");
        world.join(members);
        world.member(1).keys.len()
    };
    assert_eq!(keys(50), keys(2));
}

// GET VPN row 132
#[test]
fn ike_sa_lifetime_is_independent_of_tek_lifetime() {
    for lifetime_ms in [20_000, 300_000, 3_600_000] {
        let mut world = World::new(1, 116);
        let mut policy = policy();
        policy.security_associations[0].lifetime_ms = lifetime_ms;
        world.put_policy(&policy).expect("accepted");
        world.join(1);
        world.advance(seconds(9));
        assert!(!world.member(1).ike_sa_closed, "{lifetime_ms}");
        world.advance(seconds(2));
        assert!(world.member(1).ike_sa_closed, "{lifetime_ms}");
    }
}
