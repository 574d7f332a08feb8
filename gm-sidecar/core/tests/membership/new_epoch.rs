//! Tests for a new epoch, in which Sender-IDs or the signature algorithm change and all members
//! must re-register.

use std::time::Duration;

use gikev2::wire::Delete;
use gm_core::member::MemberEventKind;

use super::group::RekeyOptions;
use super::world::World;

const TIME_STEP: Duration = Duration::from_millis(100);

#[test]
fn old_epoch_keys_stay_in_use_until_new_keys_activate() {
    let mut world = World::registered(1);
    let began = world.now;
    // The active key expires before the new epoch starts, but its successor is already staged.
    let group = &mut world.groups[0];
    group.teks[0].end = began + Duration::from_secs(65);
    group.add_tek(0x2000, began + Duration::from_secs(63), Duration::from_secs(3600));
    let datagrams = group.rekey(began, &[0x1700, 0x2000], &RekeyOptions::default());
    world.deliver_rekey(&datagrams);
    world.run_for(Duration::from_secs(60));
    let epoch = world.now;
    let group = &mut world.groups[0];
    let extra =
        RekeyOptions { deletes: vec![Delete::new_member_exclusion()], ..RekeyOptions::default() };
    let datagrams = group.rekey(epoch, &[], &extra);
    group.begin_epoch();
    group.rekey_spi += 1;
    group.message_id = 0;
    let first = epoch + Duration::from_secs(10);
    group.add_tek(0x5000, first, Duration::from_secs(3600));
    world.deliver_rekey(&datagrams);
    assert!(!world.member.memberships()[0].is_excluded());
    assert!(!world.has_event(|event| *event == MemberEventKind::Excluded));
    while world.now < first {
        let staged = world.now >= began + Duration::from_secs(63);
        let expected = if staged { 0x2000 } else { 0x1700 };
        assert_eq!(world.outbound_spis(), [expected], "{:?}", world.now - epoch);
        world.run_for(TIME_STEP);
    }
    // Allow for the network delay of the registration.
    world.run_for(TIME_STEP);
    assert_eq!(world.status().registrations, 2);
    assert_eq!(world.outbound_spis(), [0x5000]);
    // The old key is still accepted, because other members may switch slightly later.
    assert!(world.spis().contains(&0x2000));
    world.run_for(Duration::from_secs(3));
    assert_eq!(world.spis(), [0x5000]);
}

#[test]
fn a_late_rekey_of_the_old_epoch_brings_no_key_for_the_new_sender_id() {
    let mut world = World::registered(1);
    let now = world.now;
    let group = &mut world.groups[0];
    group.add_tek(0x2000, now, Duration::from_secs(3600));
    let late = group.rekey(now, &[0x1700, 0x2000], &RekeyOptions::default());
    group.begin_epoch();
    group.rekey_spi += 1;
    group.message_id = 0;
    group.add_tek(0x5000, now, Duration::from_secs(3600));
    world.member.memberships_mut()[0].force_reregistration(now, false);
    world.run_for(5 * TIME_STEP);
    assert_eq!(world.status().registrations, 2);

    world.deliver_rekey(&late);
    assert!(!world.spis().contains(&0x2000), "{:x?}", world.spis());
    assert_eq!(world.outbound_spis(), [0x5000]);
}
