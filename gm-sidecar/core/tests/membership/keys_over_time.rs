//! Tests for key rollover, deletion, exclusion and expiry (RFC 9838 §2.4.1.4, §2.4.3, §4.4.3.1.1).

use std::sync::Arc;
use std::time::{Duration, Instant};

use gikev2::responder::RegistrationRejection;
use gikev2::wire::{Delete, EncryptionId, ProtocolId, RekeySpi, Spi as WireSpi, Transform};
use gm_core::data_plane::SecurityAssociation;
use gm_core::member::{KeyPhase, MemberEventKind, RegistrationReason};

use gm_core::esp::Spi;

use super::group::RekeyOptions;
use super::world::World;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn sa(world: &World, spi: u32) -> Arc<SecurityAssociation> {
    let plane = world.member.build_data_plane();
    let found = plane.associations.into_iter().find(|sa| sa.spi.0 == spi);
    found.unwrap_or_else(|| panic!("SA {spi:#x} is not installed"))
}

/// Returns whether two instants differ by at most 10 ms, which allows for the wire format's
/// millisecond precision.
fn approx_eq(left: Instant, right: Instant) -> bool {
    left.max(right) - left.min(right) <= Duration::from_millis(10)
}

/// Registers a member and delivers a rekey with a TEK that activates in 5 s. Also returns the
/// activation time.
fn rekeyed_world() -> (World, Instant) {
    let mut world = World::registered(1);
    let activation = world.now + seconds(5);
    world.groups[0].add_tek(0x2000, activation, seconds(3600));
    let datagrams = world.groups[0].rekey(world.now, &[0x2000], &RekeyOptions::default());
    world.deliver_rekey(&datagrams);
    (world, activation)
}

#[test]
fn rollover_follows_activation_and_deactivation_delays() {
    let (mut world, activation) = rekeyed_world();
    let old = sa(&world, 0x1700);
    let new = sa(&world, 0x2000);
    assert!(approx_eq(new.activate_at, activation), "all senders switch keys at the same time");
    assert_eq!(old.stop_sending_at, new.activate_at, "no gap and no overlap");
    assert_eq!(old.delete_at, new.activate_at + seconds(2), "the deactivation delay");
    let phases = |world: &World| -> Vec<KeyPhase> {
        world.status().traffic_keys.iter().map(|key| key.phase).collect()
    };
    assert_eq!(phases(&world), [KeyPhase::Active, KeyPhase::Staged]);
    world.run_for(seconds(6));
    assert_eq!(phases(&world), [KeyPhase::Retiring, KeyPhase::Active]);
    world.run_for(seconds(2));
    assert_eq!(phases(&world), [KeyPhase::Active]);
    assert_eq!(world.spis(), [0x2000]);
}

#[test]
fn duplicate_rekey_is_acknowledged_but_not_reapplied() {
    let mut world = World::registered(1);
    let activation = world.now + seconds(5);
    world.groups[0].add_tek(0x2000, activation, seconds(3600));
    let datagrams = world.groups[0].rekey(world.now, &[0x2000], &RekeyOptions::default());
    world.deliver_rekey(&datagrams);
    assert_eq!(world.acknowledgements.len(), 1);
    let before = sa(&world, 0x2000).activate_at;
    world.run_for(seconds(1));
    world.deliver_rekey(&datagrams);
    assert_eq!(world.acknowledgements.len(), 2);
    assert_eq!(world.acknowledgements[0], world.acknowledgements[1]);
    assert_eq!(sa(&world, 0x2000).activate_at, before);
    let status = world.status();
    assert_eq!((status.rekeys_accepted, status.rekeys_repeated), (1, 1));
}

#[test]
fn late_rekey_keeps_original_activation_time() {
    let mut world = World::registered(1);
    let activation = world.now + seconds(30);
    world.groups[0].add_tek(0x2000, activation, seconds(3600));
    let datagrams = world.groups[0].rekey(world.now, &[0x2000], &RekeyOptions::default());
    world.run_for(seconds(12));
    world.deliver_rekey(&datagrams);
    assert!(approx_eq(sa(&world, 0x2000).activate_at, activation));
    assert!(world.has_event(|event| matches!(event,
        MemberEventKind::RekeyAccepted { age, .. } if *age >= seconds(11))));
}

#[test]
fn rekey_can_bring_staged_key_forward() {
    let mut world = World::registered(1);
    let now = world.now;
    world.groups[0].add_tek(0x2000, now + seconds(1000), seconds(3600));
    let datagrams = world.groups[0].rekey(now, &[0x2000], &RekeyOptions::default());
    world.deliver_rekey(&datagrams);
    // Simulate a forced rekey: the staged key activates in one second, and a new key is staged.
    world.groups[0].teks[1].activation = now + seconds(1);
    world.groups[0].add_tek(0x3000, now + seconds(2000), seconds(3600));
    let datagrams = world.groups[0].rekey(now, &[0x2000, 0x3000], &RekeyOptions::default());
    world.deliver_rekey(&datagrams);
    assert!(approx_eq(sa(&world, 0x2000).activate_at, now + seconds(1)));
    assert_eq!(sa(&world, 0x1700).stop_sending_at, sa(&world, 0x2000).activate_at);
    assert_eq!(sa(&world, 0x2000).stop_sending_at, sa(&world, 0x3000).activate_at);
}

#[test]
fn deleting_active_and_staged_keys_leaves_no_gap() {
    let mut world = World::registered(1);
    let now = world.now;
    world.groups[0].add_tek(0x2000, now + seconds(1000), seconds(3600));
    let datagrams = world.groups[0].rekey(now, &[0x2000], &RekeyOptions::default());
    world.deliver_rekey(&datagrams);
    world.groups[0].add_tek(0x3000, now + seconds(1), seconds(3600));
    world.groups[0].add_tek(0x4000, now + seconds(1000), seconds(3600));
    let options = RekeyOptions {
        deletes: vec![Delete::Data {
            protocol: ProtocolId::ESP,
            spis: vec![WireSpi(0x1700), WireSpi(0x2000)],
        }],
        ..RekeyOptions::default()
    };
    let datagrams = world.groups[0].rekey(now, &[0x3000, 0x4000], &options);
    world.deliver_rekey(&datagrams);
    assert_eq!(sa(&world, 0x1700).stop_sending_at, sa(&world, 0x3000).activate_at);
    assert_eq!(sa(&world, 0x3000).stop_sending_at, sa(&world, 0x4000).activate_at);
    world.run_for(seconds(3));
    assert_eq!(world.spis(), [0x3000, 0x4000]);
}

#[test]
fn deleted_key_lasts_until_successor_activates_despite_fast_clock() {
    let mut world = World::registered(1);
    world.run_for(seconds(100));
    // Simulate a fast member clock by setting the group's clock back.
    world.groups[0].start += seconds(3);
    let now = world.now;
    world.groups[0].add_tek(0x2000, now + seconds(5), seconds(3600));
    let options = RekeyOptions {
        deletes: vec![Delete::Data { protocol: ProtocolId::ESP, spis: vec![WireSpi(0x1700)] }],
        ..RekeyOptions::default()
    };
    let datagrams = world.groups[0].rekey(now, &[0x2000], &options);
    world.deliver_rekey(&datagrams);
    world.run_for(seconds(1));
    let old = sa(&world, 0x1700);
    let new = sa(&world, 0x2000);
    assert!(new.activate_at > now + seconds(4), "the pseudotime was corrected");
    assert_eq!(old.stop_sending_at, new.activate_at, "no gap");
}

#[test]
fn rekeys_continue_over_new_rekey_sa() {
    let mut world = World::registered(1);
    let options = RekeyOptions { new_rekey_sa: true, ..RekeyOptions::default() };
    let datagrams = world.groups[0].rekey(world.now, &[], &options);
    world.deliver_rekey(&datagrams);
    let activation = world.now + seconds(5);
    world.groups[0].add_tek(0x2000, activation, seconds(3600));
    let datagrams = world.groups[0].rekey(world.now, &[0x2000], &RekeyOptions::default());
    world.deliver_rekey(&datagrams);
    assert_eq!(world.spis(), [0x1700, 0x2000]);
    assert_eq!(world.status().registrations, 1);
}

#[test]
fn an_excluded_member_registers_again_after_a_random_delay_and_keeps_policy() {
    let mut world = World::registered(1);
    let options = RekeyOptions {
        deletes: vec![
            Delete::Data { protocol: ProtocolId::ESP, spis: vec![WireSpi::ZERO] },
            Delete::Rekey(vec![RekeySpi::ZERO]),
        ],
        ..RekeyOptions::default()
    };
    let datagrams = world.groups[0].rekey(world.now, &[], &options);
    let excluded_at = world.now;
    world.deliver_rekey(&datagrams);
    assert!(world.has_event(|event| *event == MemberEventKind::Excluded));
    assert!(world.member.memberships()[0].is_excluded() && !world.status().registered);
    let due = world.status().next_registration_seconds.expect("registers again");
    assert!(due <= 3.0, "{due:?}");
    assert!(sa(&world, 0x1700).delete_at <= excluded_at + seconds(3));
    assert!(!world.member.build_traffic_plan().closed);
    // The key server replaces its TEKs before the member re-registers.
    world.groups[0].teks.clear();
    let now = world.now;
    world.groups[0].add_tek(0x5000, now, seconds(3600));
    world.run_until_registered();
    assert!(!world.member.memberships()[0].is_excluded());
    world.run_for(seconds(3));
    assert_eq!(world.spis(), [0x5000]);
    assert_eq!(world.status().sender_id, Some(1));
}

#[test]
fn rejected_member_reports_reason_and_keeps_its_keys() {
    let mut world = World::registered(1);
    assert!(world.member.take_changed_flag());
    world.servers[0].rejection = Some(RegistrationRejection::AuthorizationFailed);
    let now = world.now;
    world.member.memberships_mut()[0].force_reregistration(now, false);
    world.run_for(seconds(5));
    assert!(world.member.take_changed_flag(), "the rejection is reported as a change");
    let status = world.status();
    assert_eq!((status.registered, status.reason.as_deref()), (false, Some("NotAuthorized")));
    assert_eq!(world.spis(), [0x1700]);
    assert!(!world.member.is_failing_closed());
}

#[test]
fn reregisters_before_last_key_expires_without_rekeys() {
    let mut world = World::registered(1);
    let end = world.groups[0].teks[0].end;
    world.groups[0].add_tek(0x2000, end - seconds(200), seconds(3600));
    world.run_for(seconds(3600 - 200));
    assert_eq!(world.status().registrations, 1, "not too early");
    world.run_for(seconds(190));
    assert_eq!(world.status().registrations, 2);
    assert!(world.has_event(|event| matches!(
        event,
        MemberEventKind::RegistrationStarted { reason: RegistrationReason::TrafficKeyExpiry, .. }
    )));
    assert!(sa(&world, 0x2000).activate_at <= world.now);
}

#[test]
fn expired_spi_does_not_trigger_registration() {
    let (mut world, _) = rekeyed_world();
    world.run_for(seconds(60));
    assert_eq!(world.spis(), [0x2000]);
    let local = "10.1.0.2";
    let peer = "10.1.0.9";
    let address = |text: &str| text.parse().expect("address");
    for _ in 0..5 {
        world.member.handle_unknown_spi(
            world.now,
            Spi(0x1700),
            address(peer),
            address(local),
            &mut world.entropy,
        );
        world.run_for(seconds(5));
    }
    assert_eq!(world.status().registrations, 1, "an excluded member may still send");
}

#[test]
fn reregisters_before_rekey_sa_expires() {
    let mut world = World::new(1);
    world.groups[0].kek_end = world.now + seconds(600);
    world.run_until_registered();
    world.groups[0].kek_end = world.now + seconds(86_400);
    world.run_for(seconds(500));
    assert_eq!(world.status().registrations, 1);
    world.run_for(seconds(98));
    assert_eq!(world.status().registrations, 2);
}

#[test]
fn traffic_stays_blocked_after_all_keys_expire() {
    let mut world = World::registered(2);
    world.set_servers_up(false);
    world.run_for(seconds(3590));
    assert_eq!(world.spis(), [0x1700], "used to the end of its lifetime");
    world.run_for(seconds(30));
    assert!(world.spis().is_empty());
    assert!(world.has_event(|event| *event == MemberEventKind::KeysExpired));
    let plan = world.member.build_traffic_plan();
    assert!(!plan.closed);
    assert_eq!(plan.entries.len(), 1, "the policy stays, so its traffic drops");
    world.set_servers_up(true);
    let now = world.now;
    world.groups[0].add_tek(0x6000, now, seconds(3600));
    world.run_until_registered();
    assert_eq!(world.spis(), [0x6000]);
}

#[test]
fn reregisters_if_only_key_arrives_just_before_expiry() {
    let mut world = World::new(1);
    world.exact_timers = true;
    world.groups[0].teks[0].end = world.now + seconds(1);
    world.run_until_registered();
    assert_eq!(world.spis(), [0x1700]);
    let now = world.now;
    world.groups[0].add_tek(0x6000, now, seconds(3600));
    world.run_for(seconds(10));
    assert_eq!(world.spis(), [0x6000]);
}

#[test]
fn registration_retires_keys_that_it_omits() {
    let mut world = World::registered(1);
    world.groups[0].teks.clear();
    let now = world.now;
    world.groups[0].add_tek(0x7000, now, seconds(3600));
    world.member.memberships_mut()[0].force_reregistration(now, false);
    world.run_until_registered();
    let old = sa(&world, 0x1700);
    assert!(old.stop_sending_at <= world.now, "no longer used");
    assert!(old.delete_at > world.now, "packets in flight are still accepted");
    world.run_for(seconds(3));
    assert_eq!(world.spis(), [0x7000]);
}

#[test]
fn rekey_with_unsupported_cipher_triggers_registration_and_keeps_keys() {
    let mut world = World::registered(1);
    let now = world.now;
    world.groups[0].add_tek(0x2000, now + seconds(1), seconds(3600));
    world.groups[0].teks[1].encryption =
        Transform::new_encryption(EncryptionId::AES_CBC, Some(256));
    let datagrams = world.groups[0].rekey(now, &[0x2000], &RekeyOptions::default());
    world.deliver_rekey(&datagrams);
    assert_eq!(world.spis(), [0x1700]);
    assert!(world.status().next_registration_seconds.is_some_and(|wait| wait <= 3.0));
}

#[test]
fn registration_replaces_key_with_same_spi() {
    let mut world = World::registered(1);
    let key = |world: &World| sa(world, 0x1700).key.key().to_vec();
    let before = key(&world);
    // A key server that lost its state may reuse SPIs.
    world.groups[0].teks[0].key ^= 1;
    world.member.memberships_mut()[0].force_reregistration(world.now, false);
    world.run_until_registered();
    assert_ne!(key(&world), before);
    assert_eq!(world.spis(), [0x1700]);
}
