//! Tests that a membership survives rekeys and the loss of the registration's IKE SA.

use crds::member_config::MemberDirection;
use std::net::SocketAddr;
use std::time::Duration;

use gikev2::exchange::datagram::NON_ESP_MARKER;
use gikev2::wire::{KeyWrapId, ProtocolId, TransformType};
use gm_core::esp::SenderId;
use gm_core::member::{MemberEventKind, RegistrationReason};

use super::group::RekeyOptions;
use super::world::{World, member_address, server_address, settings};

/// Exchange types of RFC 9838 and RFC 7296.
const INFORMATIONAL: u8 = 37;
const GSA_AUTH: u8 = 39;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

#[test]
fn sender_id_is_kept_across_rekeys() {
    let mut world = World::registered(1);
    for spi in [0x2000, 0x3000] {
        let activation = world.now + seconds(1);
        world.groups[0].add_tek(spi, activation, seconds(3600));
        let datagrams = world.groups[0].rekey(world.now, &[spi], &RekeyOptions::default());
        world.deliver_rekey(&datagrams);
        world.run_for(seconds(5));
        let plane = world.member.build_data_plane();
        let sa = plane.associations.iter().find(|sa| sa.spi.0 == spi);
        assert_eq!(sa.expect("the new SA").sender_ids, [SenderId(0)]);
    }
    assert_eq!(world.status().registrations, 1);
}

#[test]
fn sender_without_sender_id_skips_new_sa_and_reregisters() {
    let rekeyed = |direction| {
        let mut settings = settings(7, 1);
        settings.direction = direction;
        let mut world = World::with_settings(vec![settings], 1);
        world.groups[0].grants_sender_ids = false;
        world.run_until_registered();
        assert_eq!(world.status().sender_id, None);
        let activation = world.now + seconds(1);
        world.groups[0].add_tek(0x2000, activation, seconds(3600));
        let datagrams = world.groups[0].rekey(world.now, &[0x2000], &RekeyOptions::default());
        world.groups[0].grants_sender_ids = true;
        world.deliver_rekey(&datagrams);
        world
    };
    let mut world = rekeyed(MemberDirection::Bidirectional);
    assert_eq!(world.spis(), [0x1700], "not installed");
    assert!(world.has_event(|event| matches!(
        event,
        MemberEventKind::RegistrationDue { reason: RegistrationReason::UnusableRekey, .. }
    )));
    world.run_until_registered();
    assert_eq!(world.spis(), [0x1700, 0x2000], "the SA is installed once a Sender-ID is granted");
    assert!(world.status().sender_id.is_some());

    // A receive-only member needs no Sender-ID.
    let world = rekeyed(MemberDirection::InboundOnly);
    assert_eq!(world.spis(), [0x1700, 0x2000]);
    assert_eq!(world.status().registrations, 1);
    assert_eq!(world.status().next_registration_seconds.map(|at| at > 60.0), Some(true));
}

#[test]
fn rekey_signature_excludes_non_esp_marker() {
    for port in [848, 4500] {
        let mut world = World::registered(1);
        let activation = world.now + seconds(5);
        world.groups[0].add_tek(0x2000, activation, seconds(3600));
        let datagrams = world.groups[0].rekey(world.now, &[0x2000], &RekeyOptions::default());
        let mut local = member_address();
        let mut remote = server_address(0);
        local.set_port(port);
        remote.set_port(port);
        let marker: &[u8] = if port == 4500 { &NON_ESP_MARKER } else { &[] };
        for datagram in &datagrams {
            let now = world.now;
            let clock = world.wall_clock;
            let datagram = [marker, datagram].concat();
            world.member.handle_datagram(now, clock, local, remote, &datagram, &mut world.entropy);
        }
        assert_eq!(world.status().rekeys_accepted, 1, "port {port}");
        assert_eq!(world.spis(), [0x1700, 0x2000], "port {port}");
    }
}

#[test]
fn without_a_rekey_sa_the_member_registers_again_when_the_ike_sa_is_gone() {
    for (has_rekey_sa, registrations) in [(true, 1), (false, 2)] {
        let mut world = World::new(1);
        world.groups[0].has_rekey_sa = has_rekey_sa;
        world.run_until_registered();
        world.run_for(seconds(15));
        assert_eq!(world.status().registrations, registrations);
        let due = world.has_event(|event| {
            matches!(
                event,
                MemberEventKind::RegistrationDue { reason: RegistrationReason::NoRekeySa, .. }
            )
        });
        assert_eq!(due, !has_rekey_sa);
    }
}

#[test]
fn without_a_rekey_sa_the_member_notices_that_its_key_server_is_gone() {
    let mut world = World::new(1);
    world.groups[0].has_rekey_sa = false;
    world.run_until_registered();
    world.set_servers_up(false);
    world.run_for(seconds(30));
    assert!(world.has_event(|event| matches!(
        event,
        MemberEventKind::RegistrationDue { reason: RegistrationReason::NoRekeySa, .. }
    )));
    assert!(world.status().rekey_sa_remaining_seconds.is_none() && world.spis() == [0x1700]);
}

#[test]
fn registration_without_rekey_sa_is_accepted_only_if_up_to_date() {
    for missed in [false, true] {
        let mut world = World::registered(2);
        let end = world.now + seconds(3600);
        world.groups[0].add_tek(0x2000, end, seconds(3600));
        let datagrams = world.groups[0].rekey(world.now, &[0x2000], &RekeyOptions::default());
        world.deliver_rekey(&datagrams);
        world.run_for(seconds(20));
        // Simulate a key server that lost its quorum either before or after the rekey.
        world.groups[0].has_rekey_sa = false;
        if missed {
            world.groups[0].teks.truncate(1);
        }
        let now = world.now;
        world.member.memberships_mut()[0].force_reregistration(now, false);
        world.run_for(seconds(1));
        let status = world.status();
        assert_eq!(status.registrations, 2 - u64::from(missed));
        assert_eq!(status.rekey_sa_remaining_seconds.is_some(), missed);
        assert_eq!(world.spis(), [0x1700, 0x2000], "no key is lost");
    }
}

#[test]
fn stale_registration_response_does_not_undo_rekey() {
    for new_rekey_sa in [false, true] {
        let mut world = World::registered(1);
        let now = world.now;
        world.member.memberships_mut()[0].force_reregistration(now, false);
        world.run_for(Duration::from_millis(7));
        assert_eq!(world.reported_spis.len(), 2, "the response is in flight");
        let activation = world.now + seconds(1);
        world.groups[0].add_tek(0x2000, activation, seconds(3600));
        let extra = RekeyOptions { new_rekey_sa, ..RekeyOptions::default() };
        let datagrams = world.groups[0].rekey(world.now, &[0x2000], &extra);
        world.deliver_rekey(&datagrams);
        world.run_for(seconds(10));
        assert!(world.spis().contains(&0x2000), "{:x?}", world.spis());
        assert_eq!(world.status().registrations, 2, "the member retried the registration");
        assert!(world.left.is_empty());
        let activation = world.now + seconds(1);
        world.groups[0].add_tek(0x3000, activation, seconds(3600));
        let datagrams = world.groups[0].rekey(world.now, &[0x3000], &RekeyOptions::default());
        world.deliver_rekey(&datagrams);
        assert_eq!(world.status().rekeys_accepted, 2);
    }
}

#[test]
fn accepts_state_of_key_servers_restored_from_backup() {
    // Test with both the existing IKE SA and a new IKE SA.
    for (new_rekey_sa, idle) in [(false, 1), (true, 20)] {
        let mut world = World::registered(1);
        let backup = (world.groups[0].rekey_spi, world.groups[0].message_id);
        for spi in [0x2000, 0x3000] {
            let activation = world.now + seconds(1);
            world.groups[0].add_tek(spi, activation, seconds(3600));
            let extra = RekeyOptions { new_rekey_sa, ..RekeyOptions::default() };
            let datagrams = world.groups[0].rekey(world.now, &[spi], &extra);
            world.deliver_rekey(&datagrams);
        }
        world.run_for(seconds(idle));
        let group = &mut world.groups[0];
        (group.rekey_spi, group.message_id) = backup;
        group.teks.truncate(1);
        let now = world.now;
        world.member.memberships_mut()[0].force_reregistration(now, false);
        world.run_until_registered();
        assert_eq!(world.status().failed_attempts, 0);

        let activation = world.now + seconds(1);
        world.groups[0].add_tek(0x4000, activation, seconds(3600));
        let datagrams = world.groups[0].rekey(world.now, &[0x4000], &RekeyOptions::default());
        world.deliver_rekey(&datagrams);
        assert_eq!(world.status().rekeys_accepted, 3);
        assert!(world.spis().contains(&0x4000), "{:x?}", world.spis());
    }
}

#[test]
fn address_change_triggers_registration_and_keeps_keys() {
    let observe = |world: &mut World, address: SocketAddr| {
        let now = world.now;
        let membership = &mut world.member.memberships_mut()[0];
        membership.reregister_if_address_changed(now, address.ip(), &mut world.entropy);
    };
    let requested = |world: &World| {
        let is_address_change = |event: &&MemberEventKind| {
            matches!(
                event,
                MemberEventKind::RegistrationDue { reason: RegistrationReason::AddressChanged, .. }
            )
        };
        world.events.iter().filter(is_address_change).count()
    };
    let old = member_address();
    let new = SocketAddr::from(([10, 2, 0, 2], 848));
    let mut world = World::new(1);
    for _ in 0..3 {
        observe(&mut world, new);
    }
    world.run_until_registered();
    // A flapping address does not trigger a registration.
    for address in [old, new, old, new] {
        observe(&mut world, address);
    }
    world.run_for(seconds(5));
    assert_eq!((requested(&world), world.attempts.len()), (0, 1));

    world.own_address = new;
    for _ in 0..3 {
        observe(&mut world, new);
    }
    assert_eq!(world.spis(), [0x1700]);
    world.run_for(seconds(5));
    assert_eq!(world.status().registrations, 2);
    assert_eq!(world.attempts.len(), 2, "the registration uses a new IKE SA");
    for _ in 0..3 {
        observe(&mut world, new);
    }
    world.run_for(seconds(5));
    assert_eq!((requested(&world), world.attempts.len()), (1, 2));
    assert_eq!(world.spis(), [0x1700]);
}

#[test]
fn member_does_not_close_registration_sa() {
    let mut world = World::registered(1);
    world.run_for(seconds(60));
    assert!(world.requests.contains(&GSA_AUTH));
    assert!(!world.requests.contains(&INFORMATIONAL));
}

#[test]
fn capabilities_include_key_wrap_and_no_spi() {
    let world = World::registered(1);
    let rekey = |proposal: &&gikev2::wire::Proposal| proposal.protocol == ProtocolId::GIKE_UPDATE;
    let proposal = world.capabilities.iter().find(rekey).expect("GIKE_UPDATE");
    let wraps: Vec<u16> = proposal
        .transforms_of_type(TransformType::KEY_WRAP)
        .map(|transform| transform.id)
        .collect();
    assert_eq!(wraps, [KeyWrapId::KW_5649_256.0]);
    assert!(world.capabilities.iter().all(|each| each.spi.is_empty()));
}
