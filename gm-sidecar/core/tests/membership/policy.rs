//! Tests for access list merging, directions and unsupported policies.

use crds::member_config::MemberDirection;
use std::time::Duration;

use gikev2::responder::RegistrationRejection;
use gikev2::wire::{
    AccessAction, AccessList, Delete, Direction as WireDirection, EncryptionId, NotifyType,
    ProtocolId, Spi, Transform,
};
use gm_core::data_plane::Direction;
use gm_core::esp::SenderId;
use gm_core::member::MemberEventKind;
use gm_core::member::traffic_plan::{FlowAction, RuleOrigin};
use gm_core::spd::{Action, AddressRange, Selector};

use super::group::{RekeyOptions, deny, permit};
use super::world::{World, settings};

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

pub(crate) fn treatments(world: &World) -> Vec<(RuleOrigin, FlowAction)> {
    let plan = world.member.build_traffic_plan();
    plan.entries.iter().map(|entry| (entry.origin, entry.treatment)).collect()
}

pub(crate) const PROTECT_BOTH: FlowAction = FlowAction::Protect { outbound: true, inbound: true };
const PROTECT_NEITHER: FlowAction = FlowAction::Protect { outbound: false, inbound: false };

// GET VPN row 105
#[test]
fn local_bypass_comes_first_then_each_groups_list_in_order() {
    let mut first = settings(7, 1);
    let network = AddressRange::from_network("10.9.0.0/16".parse().expect("network"));
    first.bypass = vec![Selector::from_address_ranges(network, network)];
    let mut world = World::with_settings(vec![first, settings(8, 1)], 1);
    world.groups[0].access_list =
        AccessList { entries: vec![deny([10, 1, 9, 0], 24), permit([10, 1, 0, 0], 16)] };
    world.run_for(seconds(2));
    assert_eq!(
        treatments(&world),
        [
            (RuleOrigin::Local, FlowAction::Plaintext),
            (RuleOrigin::Group(7), FlowAction::Plaintext),
            (RuleOrigin::Group(7), PROTECT_BOTH),
            (RuleOrigin::Group(8), PROTECT_BOTH),
        ]
    );
    let plane = world.member.build_data_plane();
    assert_eq!(plane.local_bypass.len(), 1);
    assert_eq!(plane.groups.len(), 2);
    let groups: Vec<usize> = plane.associations.iter().map(|sa| sa.group).collect();
    assert_eq!(groups, [0, 1]);
}

// GET VPN row 107
#[test]
fn only_local_bypass_remains_after_fresh_registration_is_rejected() {
    let mut own = settings(7, 1);
    let network = AddressRange::from_network("10.9.0.0/16".parse().expect("network"));
    own.bypass = vec![Selector::from_address_ranges(network, network)];
    let mut world = World::with_settings(vec![own], 1);
    world.run_until_registered();
    let local = (RuleOrigin::Local, FlowAction::Plaintext);
    assert_eq!(treatments(&world), [local, (RuleOrigin::Group(7), PROTECT_BOTH)]);

    world.servers[0].rejection = Some(RegistrationRejection::AuthorizationFailed);
    world.member.memberships_mut()[0].force_reregistration(world.now, true);
    world.run_for(seconds(60));
    assert_eq!(treatments(&world), [local]);
    assert!(world.spis().is_empty() && world.member.is_failing_closed());
}

#[test]
fn rejection_of_receive_only_member_mentions_sender_id_request() {
    for (direction, explains) in
        [(MemberDirection::InboundOnly, true), (MemberDirection::Inherit, false)]
    {
        let mut own = settings(7, 1);
        own.direction = direction;
        let mut world = World::with_settings(vec![own], 1);
        world.servers[0].rejection = Some(RegistrationRejection::AuthorizationFailed);
        world.run_for(seconds(5));
        assert!(world.has_event(|event| matches!(event,
            MemberEventKind::RegistrationFailed { cause, .. } if cause.contains("also requests a Sender-ID") == explains)));
    }
}

#[test]
fn fails_closed_until_registered_with_all_groups() {
    let mut world = World::with_settings(vec![settings(7, 1), settings(8, 1)], 1);
    world.groups.remove(1);
    world.run_for(seconds(5));
    assert_eq!(world.spis(), [0x1700]);
    assert!(world.member.build_traffic_plan().closed);
    assert!(world.has_event(|event| matches!(event,
        MemberEventKind::RegistrationFailed { cause, .. } if cause.contains("does not know this group"))));
}

// GET VPN rows 133, 182
#[test]
fn directions_follow_the_group_unless_the_member_overrides_them() {
    let cases = [
        (WireDirection::Both, MemberDirection::Inherit, Direction::Both, PROTECT_BOTH),
        (
            WireDirection::ReceiveOnly,
            MemberDirection::Inherit,
            Direction::ReceiveOnly,
            PROTECT_NEITHER,
        ),
        (WireDirection::ReceiveOnly, MemberDirection::Bidirectional, Direction::Both, PROTECT_BOTH),
        (
            WireDirection::Both,
            MemberDirection::InboundOnly,
            Direction::ReceiveOnly,
            PROTECT_NEITHER,
        ),
        (
            WireDirection::Both,
            MemberDirection::InboundOptional,
            Direction::Both,
            FlowAction::Protect { outbound: true, inbound: false },
        ),
    ];
    for (group, member, sends, treatment) in cases {
        let mut overridden = settings(7, 1);
        overridden.direction = member;
        let mut world = World::with_settings(vec![overridden], 1);
        world.groups[0].direction = group;
        world.run_until_registered();
        assert_eq!(world.member.build_data_plane().groups[0].direction, sends, "{member:?}");
        assert_eq!(treatments(&world), [(RuleOrigin::Group(7), treatment)], "{member:?}");
    }
}

#[test]
fn a_rekey_can_change_list_and_direction() {
    let mut world = World::new(1);
    world.groups[0].direction = WireDirection::ReceiveOnly;
    world.run_until_registered();
    assert_eq!(treatments(&world), [(RuleOrigin::Group(7), PROTECT_NEITHER)]);
    assert!(world.member.take_changed_flag());
    world.groups[0].direction = WireDirection::Both;
    world.groups[0].access_list.entries.insert(0, deny([10, 1, 3, 0], 24));
    let now = world.now;
    world.groups[0].add_tek(0x2000, now + seconds(1), seconds(3600));
    let datagrams = world.groups[0].rekey(now, &[0x2000], &RekeyOptions::default());
    world.deliver_rekey(&datagrams);
    assert!(world.member.take_changed_flag());
    // Other members may still encrypt the flow that the new list exempts.
    assert_eq!(
        treatments(&world),
        [(RuleOrigin::Group(7), PROTECT_NEITHER), (RuleOrigin::Group(7), PROTECT_BOTH)]
    );
    world.run_for(seconds(2));
    assert_eq!(
        treatments(&world),
        [(RuleOrigin::Group(7), FlowAction::Plaintext), (RuleOrigin::Group(7), PROTECT_BOTH)]
    );
}

#[test]
fn newly_protected_flow_stays_plaintext_until_its_key_activates() {
    let mut world = World::registered(1);
    let now = world.now;
    let group = &mut world.groups[0];
    group.add_tek(0x2000, now + seconds(4), seconds(3600));
    group.teks[1].association = 2;
    let mut added = permit([10, 2, 0, 0], 16);
    added.action = AccessAction::Permit { association: 2 };
    group.access_list.entries.push(added);
    let datagrams = group.rekey(now, &[0x2000], &RekeyOptions::default());
    world.deliver_rekey(&datagrams);

    let group = RuleOrigin::Group(7);
    world.run_for(seconds(3));
    assert_eq!(treatments(&world), [(group, PROTECT_BOTH)]);
    assert_eq!(world.member.build_data_plane().groups[0].rules.len(), 1);
    let plan = world.member.build_traffic_plan();
    assert_eq!(plan.protected_selectors().count(), 2, "other members may switch earlier");
    world.member.take_changed_flag();
    world.run_for(Duration::from_millis(1_500));
    assert!(world.member.take_changed_flag(), "a timer triggers the switchover");
    let sent_encrypted = FlowAction::Protect { outbound: true, inbound: false };
    assert_eq!(treatments(&world), [(group, PROTECT_BOTH), (group, sent_encrypted)]);
    world.run_for(seconds(1));
    assert_eq!(treatments(&world), [(group, PROTECT_BOTH), (group, PROTECT_BOTH)]);
}

#[test]
fn first_registration_blocks_plaintext_before_keys_activate() {
    let mut world = World::new(1);
    world.groups[0].teks[0].activation = world.now + seconds(30);
    world.run_until_registered();
    assert_eq!(treatments(&world), [(RuleOrigin::Group(7), PROTECT_BOTH)]);
}

#[test]
fn changed_association_uses_old_key_until_new_key_activates() {
    let mut world = World::registered(1);
    let now = world.now;
    let group = &mut world.groups[0];
    group.add_tek(0x2000, now + seconds(1), seconds(3600));
    group.teks[1].association = 2;
    group.access_list.entries[0].action = AccessAction::Permit { association: 2 };
    let extra = RekeyOptions {
        deletes: vec![Delete::Data { protocol: ProtocolId::ESP, spis: vec![Spi(0x1700)] }],
        ..RekeyOptions::default()
    };
    let datagrams = group.rekey(now, &[0x2000], &extra);
    world.deliver_rekey(&datagrams);
    let plane = world.member.build_data_plane();
    assert_eq!(plane.groups[0].rules[0].action, Action::Protect { association: 2 });
    let [old, new] = &plane.associations[..] else {
        panic!("two SAs");
    };
    assert_eq!((old.spi.0, new.spi.0), (0x1700, 0x2000));
    assert_eq!((old.association, new.association), (2, 2));
    assert_eq!(old.stop_sending_at, new.activate_at, "no gap");
}

#[test]
fn registration_during_policy_change_keeps_old_key_until_switchover() {
    let mut world = World::registered(1);
    let now = world.now;
    let group = &mut world.groups[0];
    group.deactivation_delay = 10;
    // Key servers do not send the keys of an association that was removed from the policy.
    group.teks.clear();
    group.add_tek(0x2000, now + seconds(5), seconds(3600));
    group.teks[0].association = 2;
    group.access_list.entries[0].action = AccessAction::Permit { association: 2 };
    world.member.memberships_mut()[0].force_reregistration(now, false);
    world.run_until_registered();
    let plane = world.member.build_data_plane();
    let [old, new] = &plane.associations[..] else {
        panic!("two SAs");
    };
    assert_eq!((old.spi.0, new.spi.0), (0x1700, 0x2000));
    assert_eq!((old.association, new.association), (2, 2));
    assert!(new.activate_at > world.now);
    assert_eq!(old.stop_sending_at, new.activate_at, "no gap");
}

#[test]
fn old_epoch_key_keeps_its_original_sender_id() {
    let mut world = World::new(1);
    // Simulate another member taking Sender-ID 0.
    let now = world.now;
    drop(world.groups[0].grant(now));
    world.run_until_registered();
    let now = world.now;
    let group = &mut world.groups[0];
    group.deactivation_delay = 10;
    group.begin_epoch();
    group.sender_id_bits = 16;
    group.add_tek(0x2000, now + seconds(5), seconds(3600));
    group.teks[0].key = 1;
    group.teks[0].association = 2;
    group.access_list.entries[0].action = AccessAction::Permit { association: 2 };
    world.member.memberships_mut()[0].force_reregistration(now, false);
    world.run_until_registered();
    let sealing = |world: &World| -> Vec<_> {
        let plane = world.member.build_data_plane();
        let sas = plane.associations.iter();
        sas.map(|sa| (sa.spi.0, sa.sender_id_bits, sa.sender_ids.clone())).collect()
    };
    let both = [(0x1700, 24, vec![SenderId(1)]), (0x2000, 16, vec![SenderId(0)])];
    assert_eq!(sealing(&world), both);
    // A new Sender-ID would not apply to the old key, so the member must not re-register.
    world.member.memberships_mut()[0].handle_sender_id_exhausted(now, &[gm_core::esp::Spi(0x1700)]);
    world.run_for(seconds(2));
    assert_eq!(world.status().registrations, 2);
    assert_eq!(sealing(&world), both);
}

#[test]
fn access_list_switches_on_time_despite_fast_clock() {
    let mut world = World::registered(1);
    world.run_for(seconds(100));
    let group = &mut world.groups[0];
    group.activation_delay = Some(5);
    // Simulate a fast member clock by setting the group's clock back.
    group.start += seconds(3);
    group.access_list.entries.insert(0, deny([10, 1, 3, 0], 24));
    let now = world.now;
    group.add_tek(0x2000, now + seconds(1000), seconds(3600));
    let datagrams = group.rekey(now, &[0x2000], &RekeyOptions::default());
    world.deliver_rekey(&datagrams);
    let first = |world: &World| world.member.build_data_plane().groups[0].rules[0].action;
    world.run_for(seconds(4));
    assert_eq!(first(&world), Action::Protect { association: 1 });
    world.run_for(Duration::from_millis(1_500));
    assert_eq!(first(&world), Action::Clear);
}

#[test]
fn unsupported_cipher_is_reported_and_not_retried_soon() {
    let mut world = World::new(1);
    world.groups[0].teks[0].encryption =
        Transform::new_encryption(EncryptionId::AES_CBC, Some(256));
    world.run_for(seconds(3));
    assert!(world.spis().is_empty());
    assert!(world.member.build_traffic_plan().closed);
    assert!(world.has_event(|event| matches!(event,
        MemberEventKind::PolicyUnusable { cause } if cause.contains("not supported"))));
    assert_eq!(world.attempts.len(), 1, "the member must not retry yet");
    assert_eq!(world.leave_reasons, [NotifyType::NO_PROPOSAL_CHOSEN]);
}

#[test]
fn rejects_sender_id_wider_than_its_field() {
    let mut world = World::new(1);
    world.groups[0].sender_id_bits = 8;
    for _ in 0..256 {
        let now = world.now;
        drop(world.groups[0].grant(now));
    }
    world.run_for(seconds(3));
    assert!(world.spis().is_empty());
    assert!(world.has_event(|event| matches!(event,
        MemberEventKind::PolicyUnusable { cause } if cause.contains("Sender-ID does not fit in GWP_SENDER_ID_BITS"))));
}

#[test]
fn rejects_a_known_key_with_another_sender_id_width() {
    let mut world = World::registered(1);
    world.groups[0].sender_id_bits = 32;
    let now = world.now;
    world.member.memberships_mut()[0].force_reregistration(now, false);
    world.run_for(seconds(3));
    assert!(world.has_event(|event| matches!(event,
        MemberEventKind::PolicyUnusable { cause } if cause.contains("from 24 to 32 bits"))));
    let sa = &world.member.build_data_plane().associations[0];
    assert_eq!(sa.sender_id_bits, 24);
    assert_eq!(sa.sender_ids, [SenderId(0)]);
}

#[test]
fn registration_provides_multicast_rekey_address() {
    let mut world = World::new(1);
    assert_eq!(world.member.memberships()[0].rekey_multicast_address(), None);
    world.run_until_registered();
    assert_eq!(
        world.member.memberships()[0].rekey_multicast_address(),
        Some("239.192.0.1:848".parse().expect("address"))
    );
}
