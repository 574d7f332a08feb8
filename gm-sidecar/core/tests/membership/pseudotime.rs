//! Tests for the member's pseudotime estimate and time-based anti-replay settings.

use std::time::Duration;

use gm_core::data_plane::AntiReplaySettings;
use gm_core::member::MemberEventKind;

use super::group::RekeyOptions;
use super::world::World;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Returns the key server's pseudotime in milliseconds.
fn key_server_pseudotime(world: &World) -> u64 {
    world.groups[0].pseudotime_ms(world.now)
}

fn member_pseudotime(world: &World) -> u64 {
    world.status().pseudotime_milliseconds.expect("registered")
}

// GET VPN row 39
#[test]
fn a_member_that_joins_has_the_pseudotime_of_its_key_server() {
    let mut world = World::new(1);
    world.groups[0].teks[0].window_ms = Some(5_000);
    world.groups[0].start -= seconds(86_400);
    world.run_until_registered();
    assert!(key_server_pseudotime(&world) > 86_400_000);
    assert!(key_server_pseudotime(&world).abs_diff(member_pseudotime(&world)) < 1_000);
    world.run_for(seconds(60));
    assert!(key_server_pseudotime(&world).abs_diff(member_pseudotime(&world)) < 1_000);
}

// GET VPN row 137
#[test]
fn a_wall_clock_that_is_set_back_changes_neither_pseudotime_nor_keys() {
    let mut world = World::registered(1);
    let before = member_pseudotime(&world);
    world.wall_clock -= 3_600;
    assert_eq!(member_pseudotime(&world), before);
    world.run_for(seconds(7));
    assert_eq!(member_pseudotime(&world), before + 7_000);
    let activation = world.now + seconds(5);
    world.groups[0].add_tek(0x2000, activation, seconds(3600));
    let datagrams = world.groups[0].rekey(world.now, &[0x2000], &RekeyOptions::default());
    world.deliver_rekey(&datagrams);
    assert_eq!(world.spis(), [0x1700, 0x2000]);
    assert!(world.status().rekeys_refused.is_empty());
    assert!(key_server_pseudotime(&world).abs_diff(member_pseudotime(&world)) < 1_000);
}

/// Builds a rekey with a TEK that activates in 30 s.
fn rekey(world: &mut World) -> Vec<Vec<u8>> {
    let activation = world.now + seconds(30);
    world.groups[0].add_tek(0x2000, activation, seconds(3600));
    world.groups[0].rekey(world.now, &[0x2000], &RekeyOptions::default())
}

/// Returns the absolute error of the member's pseudotime in milliseconds.
fn error_ms(world: &World) -> u64 {
    key_server_pseudotime(world).abs_diff(member_pseudotime(world))
}

// GET VPN rows 94, 140
#[test]
fn rekey_corrects_five_second_clock_skew() {
    for fast in [true, false] {
        let mut world = World::registered(1);
        world.run_for(seconds(100));
        // Simulate drift of the member's clock by shifting the group's clock.
        let start = &mut world.groups[0].start;
        *start = if fast { *start + seconds(5) } else { *start - seconds(5) };
        assert!(error_ms(&world) > 4_900, "fast: {fast}");
        let datagrams = rekey(&mut world);
        world.deliver_rekey(&datagrams);
        world.run_for(Duration::from_millis(100));
        assert!(error_ms(&world) < 100, "fast: {fast}");
        // The key's activation time is corrected as well.
        let staged = world.status().traffic_keys[1].activates_in_seconds;
        assert!((staged - 30.0).abs() < 1.0, "{staged:?}");
    }
}

#[test]
fn late_rekey_does_not_skew_correct_clock() {
    let mut world = World::registered(1);
    let datagrams = rekey(&mut world);
    world.run_for(seconds(20));
    world.deliver_rekey(&datagrams);
    world.run_for(seconds(5));
    assert!(error_ms(&world) < 100);
    assert_eq!(world.status().rekeys_accepted, 1);
}

#[test]
fn retired_key_is_not_reinstalled_when_key_server_time_goes_back() {
    let mut world = World::registered(1);
    let datagrams = rekey(&mut world);
    world.deliver_rekey(&datagrams);
    world.run_for(seconds(40));
    assert_eq!(world.spis(), [0x2000]);
    // Simulate a 20 s suspension of the key server, for which the first key is still active and the
    // second is staged.
    let now = world.now;
    let group = &mut world.groups[0];
    group.start += seconds(20);
    group.teks[1].activation = now + seconds(10);
    let datagrams = group.rekey(now, &[0x1700, 0x2000], &RekeyOptions::default());
    world.deliver_rekey(&datagrams);
    for _ in 0..30 {
        world.run_for(seconds(1));
        assert_eq!(world.spis(), [0x2000]);
    }
    assert!(error_ms(&world) < 100);
}

#[test]
fn delaying_rekeys_and_responses_skews_clock_by_at_most_500_ms() {
    for delay in [500, 900, 1_500, 20_000] {
        let mut world = World::registered(1);
        world.time_response_delay = Duration::from_millis(delay);
        for spi in 0x2000..0x2005 {
            let activation = world.now + seconds(60);
            world.groups[0].add_tek(spi, activation, seconds(3600));
            let datagrams = world.groups[0].rekey(world.now, &[spi], &RekeyOptions::default());
            world.run_for(seconds(30));
            world.deliver_rekey(&datagrams);
            world.run_for(seconds(30));
            assert!(error_ms(&world) <= 500, "responses delayed by {delay} ms");
        }
        assert_eq!(world.status().rekeys_accepted, 5);
    }
}

// GET VPN rows 96, 234
#[test]
fn rejects_too_old_rekey_and_reports_timestamps() {
    let mut world = World::registered(1);
    world.groups[0].rekey_span = 20;
    let created = key_server_pseudotime(&world);
    let datagrams = rekey(&mut world);
    world.run_for(seconds(31));
    let ours = member_pseudotime(&world);
    world.events.clear();
    world.deliver_rekey(&datagrams);
    assert_eq!(world.spis(), [0x1700]);
    let cause = format!(
        "rekey too old: created at pseudotime {created} ms, local pseudotime is {ours} ms, maximum age is 30000 ms"
    );
    let rejected = MemberEventKind::RekeyRejected { label: "too_old", cause };
    assert!(world.events.contains(&rejected), "{:?}", world.events);
    assert_eq!(world.status().rekeys_refused.get("too_old"), Some(&1));
    // A retransmission of the rejected rekey is not acknowledged either.
    world.deliver_rekey(&datagrams);
    assert!(world.acknowledgements.is_empty());
    // The member gets the new key by re-registering before its current key expires.
    let end = world.groups[0].teks[0].end;
    world.run_for(end - world.now - seconds(5));
    assert_eq!(world.spis(), [0x2000]);
    assert_eq!(world.status().registrations, 2);
}

#[test]
fn accepts_rekey_just_within_max_age() {
    let mut world = World::registered(1);
    world.groups[0].rekey_span = 20;
    let datagrams = rekey(&mut world);
    world.run_for(seconds(29));
    world.deliver_rekey(&datagrams);
    assert_eq!(world.spis(), [0x1700, 0x2000]);
}

// GET VPN row 141
#[test]
fn anti_replay_settings_are_per_sa() {
    let mut world = World::new(1);
    let now = world.now;
    let teks = &mut world.groups[0].teks;
    teks[0].window_ms = Some(5_000);
    world.groups[0].add_tek(0x2000, now, seconds(3600));
    world.groups[0].teks[1].association = 2;
    world.run_until_registered();
    let shown = world.status().traffic_keys;
    let shown: Vec<_> =
        shown.iter().map(|key| (key.association, key.time_window_milliseconds)).collect();
    assert_eq!(shown, [(1, Some(5_000)), (2, None)]);
    let listed: Vec<_> = world
        .member
        .build_data_plane()
        .associations
        .iter()
        .map(|key| (key.association, key.anti_replay))
        .collect();
    assert_eq!(
        listed,
        [
            (1, AntiReplaySettings::time_and_counter_based(seconds(5))),
            (2, AntiReplaySettings::COUNTER_BASED)
        ]
    );
}

#[test]
fn a_response_that_waited_for_a_frozen_member_is_not_used() {
    let mut world = World::new(1);
    world.time_response_delay = seconds(3_600);
    while world.reported_spis.is_empty() {
        world.run_for(Duration::from_micros(100));
    }
    world.now += seconds(60);
    world.run_for(seconds(1));
    assert!(member_pseudotime(&world).abs_diff(key_server_pseudotime(&world)) < 1_000);
}
