//! Tests for the member's behaviour as an SA nears its kilobyte lifetime or packet limit
//! (RFC 9838 §2.6).

use std::time::{Duration, Instant};

use gm_core::esp::Spi;
use gm_core::member::{MemberEventKind, RegistrationReason, SaUsage};

use super::group::RekeyOptions;
use super::world::World;

/// SPI of the active TEK.
const ACTIVE_SPI: u32 = 0x1700;
/// SPI of the staged successor TEK.
const STAGED_SPI: u32 = 0x2000;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Returns a member whose active TEK is limited to `kilobytes` and whose next TEK was staged 20 s
/// ago.
fn world_with_staged_tek(kilobytes: Option<u64>) -> World {
    let mut world = World::new(1);
    world.groups[0].teks[0].kilobytes = kilobytes;
    world.run_until_registered();
    let activation = world.now + seconds(1_800);
    world.groups[0].add_tek(STAGED_SPI, activation, seconds(3_600));
    let datagrams = world.groups[0].rekey(world.now, &[STAGED_SPI], &RekeyOptions::default());
    world.deliver_rekey(&datagrams);
    world.run_for(seconds(20));
    world
}

/// Reports the active TEK's cumulative usage to the member and runs the simulation for one second.
fn observe(world: &mut World, packets: u64, bytes: u64) {
    let now = world.now;
    let sealed = [(Spi(ACTIVE_SPI), SaUsage { packets, bytes })];
    world.member.memberships_mut()[0].check_volume_limits(now, &sealed);
    world.run_for(seconds(1));
}

fn early_switch_flags(world: &World) -> Vec<bool> {
    let ahead = |event: &MemberEventKind| match event {
        MemberEventKind::VolumeNearlyUsed { switches_early: ahead, .. } => Some(*ahead),
        _ => None,
    };
    world.events.iter().filter_map(ahead).collect()
}

fn key_schedule(world: &World, spi: u32) -> (Instant, Instant, Instant) {
    let plane = world.member.build_data_plane();
    let sa = plane.associations.iter().find(|sa| sa.spi.0 == spi);
    let sa = sa.expect("the SA is there");
    (sa.activate_at, sa.stop_sending_at, sa.delete_at)
}

// GET VPN row 129
#[test]
fn nearly_exhausted_tek_is_reported_once_and_replaced_by_staged_tek() {
    let mut world = world_with_staged_tek(Some(1_000));
    let (_, _, deleted) = key_schedule(&world, ACTIVE_SPI);
    observe(&mut world, 100, 100_000);
    world.run_for(seconds(100));
    observe(&mut world, 700, 700_000);
    assert_eq!(world.reported_spis, [Vec::<u32>::new()], "usage is below the soft limit");
    world.run_for(seconds(60));
    let now = world.now;
    observe(&mut world, 930, 930_000);
    assert_eq!(early_switch_flags(&world), [true]);
    assert!(world.has_event(|event| matches!(
        event,
        MemberEventKind::RegistrationStarted { reason: RegistrationReason::TrafficKeyVolume, .. }
    )));
    assert_eq!(world.reported_spis, [vec![], vec![ACTIVE_SPI]]);
    let (_, stop, delete) = key_schedule(&world, ACTIVE_SPI);
    assert_eq!(stop, now, "the member switches to the staged TEK early");
    assert!(delete + seconds(1) >= deleted, "other members may still use the old TEK");
    assert_eq!(key_schedule(&world, STAGED_SPI).0, now);
    for more in 1..10 {
        observe(&mut world, 940, 940_000 + more);
    }
    assert_eq!(world.reported_spis.len(), 2, "the TEK is reported only once");
    // The key server activates the successor for the whole group. This member keeps its earlier
    // activation time.
    let soon = world.now + seconds(2);
    world.groups[0].teks[1].activation = soon;
    let datagrams = world.groups[0].rekey(world.now, &[STAGED_SPI], &RekeyOptions::default());
    world.deliver_rekey(&datagrams);
    assert_eq!(key_schedule(&world, STAGED_SPI).0, now);
    assert!(key_schedule(&world, ACTIVE_SPI).2 < soon + seconds(3), "the deactivation delay");
}

#[test]
fn report_without_effect_is_repeated_with_backoff() {
    let mut world = world_with_staged_tek(Some(1_000));
    for _ in 0..60 {
        observe(&mut world, 930, 930_000);
    }
    assert_eq!(world.reported_spis[1..], [[ACTIVE_SPI]; 3]);
}

#[test]
fn without_staged_tek_exhaustion_is_reported_and_limit_applies() {
    let mut world = World::new(1);
    world.groups[0].teks[0].kilobytes = Some(1_000);
    world.run_until_registered();
    observe(&mut world, 930, 930_000);
    assert_eq!(early_switch_flags(&world), [false]);
    assert_eq!(world.reported_spis, [vec![], vec![ACTIVE_SPI]]);
    let plane = world.member.build_data_plane();
    assert_eq!(plane.associations[0].byte_limit, Some(1_024_000));
}

#[test]
fn fast_sender_reports_early_enough_for_rekey() {
    let mut world = world_with_staged_tek(Some(1_000));
    observe(&mut world, 1, 1_000);
    observe(&mut world, 400, 400_000);
    assert_eq!(world.reported_spis.last(), Some(&vec![ACTIVE_SPI]), "1.6 s are left");
}

#[test]
fn exhaustion_is_reported_after_key_server_outage() {
    let mut world = world_with_staged_tek(Some(1_000));
    world.servers[0].up = false;
    observe(&mut world, 930, 930_000);
    world.run_for(seconds(30));
    assert_eq!(world.reported_spis.len(), 1);
    world.servers[0].up = true;
    world.run_for(seconds(120));
    observe(&mut world, 930, 930_000);
    assert_eq!(world.reported_spis.last(), Some(&vec![ACTIVE_SPI]));
}

#[test]
fn sa_is_reported_before_its_packet_limit() {
    let mut world = world_with_staged_tek(None);
    observe(&mut world, 1 << 31, 1 << 40);
    assert_eq!(world.reported_spis.len(), 1);
    observe(&mut world, (1 << 32) / 10 * 9, 1 << 41);
    assert_eq!(world.reported_spis, [vec![], vec![ACTIVE_SPI]]);
    assert_eq!(early_switch_flags(&world), [true]);
}
