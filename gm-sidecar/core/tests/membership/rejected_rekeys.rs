//! Tests that invalid rekeys change no state and are counted by cause.

use std::time::Duration;

use gikev2::wire::{Delete, ProtocolId, Spi};
use gm_core::member::{MemberEventKind, RegistrationReason};

use super::group::RekeyOptions;
use super::world::World;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Returns a registered member and an undelivered rekey with a TEK that activates in 5 s.
fn world_with_rekey() -> (World, Vec<Vec<u8>>) {
    let mut world = World::registered(1);
    let activation = world.now + seconds(5);
    world.groups[0].add_tek(0x2000, activation, seconds(3600));
    let datagrams = world.groups[0].rekey(world.now, &[0x2000], &RekeyOptions::default());
    (world, datagrams)
}

fn rejected_count(world: &World, label: &str) -> u64 {
    let rejected = world.status().rekeys_refused;
    rejected.get(label).copied().unwrap_or(0)
}

// GET VPN row 38
#[test]
fn a_rekey_signed_by_another_key_is_dropped_and_counted() {
    let mut world = World::registered(1);
    world.groups[0].sign_with_another_key();
    let activation = world.now + seconds(5);
    world.groups[0].add_tek(0x2000, activation, seconds(3600));
    let datagrams = world.groups[0].rekey(world.now, &[0x2000], &RekeyOptions::default());
    world.deliver_rekey(&datagrams);
    assert_eq!(rejected_count(&world, "signature"), 1);
    assert_eq!(world.spis(), [0x1700]);
    assert!(world.acknowledgements.is_empty());
    assert_eq!(world.status().rekeys_accepted, 0);
}

// GET VPN row 81
#[test]
fn rejects_rekey_with_flipped_bit() {
    let (mut world, datagrams) = world_with_rekey();
    let [datagram] = datagrams.as_slice() else {
        panic!("one datagram");
    };
    // Skip the first 16 bytes, which hold the SPI that identifies the group.
    for at in 16..datagram.len() {
        let mut corrupted = datagram.clone();
        corrupted[at] ^= 1 << (at % 8);
        world.deliver_rekey(&[corrupted]);
        assert_eq!(world.spis(), [0x1700], "byte {at}");
    }
    assert_eq!(world.status().rekeys_accepted, 0);
    assert!(rejected_count(&world, "integrity") > 100);
    world.deliver_rekey(&datagrams);
    assert_eq!(world.spis(), [0x1700, 0x2000], "the intact rekey is accepted");
}

#[test]
fn authentic_but_unparsable_rekey_triggers_registration() {
    let mut world = World::registered(1);
    let extra = RekeyOptions {
        deletes: vec![Delete::Data { protocol: ProtocolId(9), spis: vec![Spi(0x1700)] }],
        ..RekeyOptions::default()
    };
    let datagrams = world.groups[0].rekey(world.now, &[], &extra);
    world.deliver_rekey(&datagrams);
    assert_eq!(rejected_count(&world, "unreadable"), 1);
    assert!(world.has_event(|event| matches!(
        event,
        MemberEventKind::RegistrationDue { reason: RegistrationReason::UnusableRekey, .. }
    )));
    world.run_for(seconds(1));
    world.deliver_rekey(&datagrams);
    assert!(
        world.acknowledgements.is_empty(),
        "neither the rekey nor its retransmission is acknowledged"
    );
}

// GET VPN row 95
#[test]
fn rejects_replayed_rekey_and_reports_message_ids() {
    let (mut world, first) = world_with_rekey();
    world.deliver_rekey(&first);
    let activation = world.now + seconds(10);
    world.groups[0].add_tek(0x3000, activation, seconds(3600));
    let second = world.groups[0].rekey(world.now, &[0x3000], &RekeyOptions::default());
    world.deliver_rekey(&second);
    world.events.clear();
    world.deliver_rekey(&first);
    let causes: Vec<_> = world
        .events
        .iter()
        .filter_map(|event| match event {
            MemberEventKind::RekeyRejected { label, cause } => Some((*label, cause.as_str())),
            _ => None,
        })
        .collect();
    assert_eq!(causes, [("replayed", "replayed rekey: Message ID is 0, expected at least 2")]);
    assert_eq!(rejected_count(&world, "replayed"), 1);
    assert_eq!(world.spis(), [0x1700, 0x2000, 0x3000]);
}
