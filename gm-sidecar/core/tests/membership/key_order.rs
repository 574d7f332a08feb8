//! Tests for messages whose times contradict the order in which the member has used its keys.

use std::time::Duration;

use gikev2::wire::{Delete, ProtocolId, Spi as WireSpi};
use gm_core::esp::Spi;
use gm_core::member::SaUsage;

use super::group::RekeyOptions;
use super::world::World;

const FIRST: u32 = 0x1700;
const SECOND: u32 = 0x2000;
const THIRD: u32 = 0x3000;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn rekey(world: &mut World, spis: &[u32], deleted: &[u32]) {
    let deletes = deleted
        .iter()
        .map(|it| Delete::Data { protocol: ProtocolId::ESP, spis: vec![WireSpi(*it)] })
        .collect();
    let options = RekeyOptions { deletes, ..RekeyOptions::default() };
    let datagrams = world.groups[0].rekey(world.now, spis, &options);
    world.deliver_rekey(&datagrams);
}

fn stage(world: &mut World, spi: u32, delay: u64, lifetime: u64) {
    world.groups[0].add_tek(spi, world.now + seconds(delay), seconds(lifetime));
    rekey(world, &[spi], &[]);
}

fn world_after_rollover() -> World {
    let mut world = World::registered(1);
    stage(&mut world, SECOND, 30, 3_600);
    world.run_for(seconds(40));
    assert_eq!(world.spis(), [SECOND]);
    world
}

fn world_after_early_switch() -> World {
    let mut world = World::registered(1);
    stage(&mut world, SECOND, 1_800, 3_600);
    world.run_for(seconds(20));
    let used = [(Spi(FIRST), SaUsage { packets: 1 << 32, bytes: 0 })];
    world.member.memberships_mut()[0].check_volume_limits(world.now, &used);
    world.run_for(seconds(10));
    world
}

/// The key servers were suspended, so their rollover is still ahead.
fn expect_return_to_first_key(delay: u64) {
    let mut world = world_after_rollover();
    world.groups[0].teks[0].activation = world.now + seconds(delay);
    world.groups[0].teks[1].activation = world.now + seconds(20);
    world.member.memberships_mut()[0].force_reregistration(world.now, false);
    world.run_for(seconds(15));
    assert_eq!(world.outbound_spis(), [FIRST]);
    world.run_for(seconds(6));
    assert_eq!(world.outbound_spis(), [SECOND]);
}

#[test]
fn a_key_that_a_registration_restores_keeps_its_successor() {
    expect_return_to_first_key(0);
}

#[test]
fn a_restored_key_that_is_not_active_yet_keeps_its_successor() {
    expect_return_to_first_key(5);
}

#[test]
fn a_member_that_is_ahead_does_not_activate_an_unlisted_key() {
    let mut world = world_after_rollover();
    stage(&mut world, THIRD, 10, 3_600);
    world.set_servers_up(false);
    rekey(&mut world, &[FIRST, SECOND], &[]);
    world.run_for(seconds(20));
    assert_eq!(world.outbound_spis(), [SECOND]);
}

#[test]
fn a_key_that_overtakes_an_early_one_keeps_the_key_of_the_other_members() {
    let mut world = world_after_early_switch();
    stage(&mut world, THIRD, 5, 7_200);
    world.run_for(seconds(4));
    assert_eq!(world.spis(), [FIRST, SECOND, THIRD]);
    assert_eq!(world.outbound_spis(), [SECOND]);
    world.run_for(seconds(4));
    assert_eq!(world.spis(), [THIRD]);
}

#[test]
fn a_deleted_key_never_replaces_the_key_that_came_with_its_deletion() {
    let mut world = World::registered(1);
    world.groups[0].deactivation_delay = 20;
    stage(&mut world, SECOND, 10, 3_600);
    world.run_for(seconds(1));
    world.groups[0].add_tek(THIRD, world.now + seconds(2), seconds(3_600));
    rekey(&mut world, &[THIRD], &[FIRST, SECOND]);
    world.run_for(seconds(15));
    assert_eq!(world.outbound_spis(), [THIRD]);
}

#[test]
fn an_early_key_sends_until_the_new_epoch_starts() {
    let mut world = world_after_early_switch();
    world.groups[0].begin_epoch();
    world.groups[0].add_tek(THIRD, world.now + seconds(20), seconds(3_600));
    world.member.memberships_mut()[0].force_reregistration(world.now, false);
    world.run_for(seconds(15));
    assert_eq!(world.outbound_spis(), [SECOND]);
    world.run_for(seconds(6));
    assert_eq!(world.outbound_spis(), [THIRD]);
}

#[test]
fn a_registration_corrects_the_order_after_the_key_servers_clock_has_jumped() {
    let mut world = World::registered(1);
    stage(&mut world, SECOND, 3_500, 3_600);
    world.groups[0].teks.remove(0);
    let second = &mut world.groups[0].teks[0];
    (second.activation, second.end) = (world.now, world.now + seconds(1_010));
    stage(&mut world, THIRD, 1_000, 3_600);
    world.member.memberships_mut()[0].force_reregistration(world.now, false);
    world.run_for(seconds(20));
    assert_eq!(world.spis(), [SECOND, THIRD]);
    assert_eq!(world.outbound_spis(), [SECOND]);
}
