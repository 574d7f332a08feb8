//! Tests for registration timing, key server failover, and the member's state before and after
//! registering.

use crds::member_config::FailureMode;
use std::net::SocketAddr;
use std::time::Duration;

use gikev2::Secret;
use gikev2::exchange::authentication::Credentials;
use gikev2::initiator::NatTraversal;
use gikev2::responder::RegistrationRejection;
use gm_core::esp::{SenderId, Spi};
use gm_core::member::traffic_plan::FlowAction;
use gm_core::member::{GroupMember, GroupSettings, MemberEventKind, RegistrationReason};

use super::world::{World, server_address, settings};

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

#[test]
fn fails_closed_until_registered() {
    let mut world = World::new(1);
    assert!(world.member.build_traffic_plan().closed);
    assert!(world.spis().is_empty());
    world.run_until_registered();
    let plan = world.member.build_traffic_plan();
    assert!(!plan.closed);
    assert_eq!(plan.entries.len(), 1);
    assert_eq!(world.spis(), [0x1700]);
    let status = world.status();
    assert_eq!(status.sender_id, Some(0));
    assert_eq!(status.policy_revision, Some(3));
    assert_eq!(status.key_server, Some(server_address(0)));
    assert_eq!(status.key_server_identity.as_deref(), Some("FQDN:ks-0.keyserver.getvpn"));
}

// GET VPN row 36
#[test]
fn a_member_that_fails_open_is_exposed_until_a_key_server_admits_it() {
    let mut world = World::new(1);
    world.member =
        GroupMember::new(vec![settings(7, 1)], FailureMode::FailOpen, Vec::new(), world.now);
    world.set_servers_up(false);
    world.run_for(seconds(30));
    let plan = world.member.build_traffic_plan();
    assert!(plan.exposed && !plan.closed && plan.entries.is_empty());
    world.set_servers_up(true);
    world.run_until_registered();
    let plan = world.member.build_traffic_plan();
    assert!(!plan.exposed && !plan.closed);
    assert!(!World::new(1).member.build_traffic_plan().exposed);
}

#[test]
fn a_member_without_keys_fails_closed_once_it_is_no_longer_forced_open() {
    let mut world = World::new(1);
    world.member.set_forced_open(true);
    world.set_servers_up(false);
    world.run_for(seconds(60));
    assert!(world.member.is_failing_open() && !world.member.is_failing_closed());
    world.member.set_forced_open(false);
    assert!(world.member.take_changed_flag() && world.member.is_failing_closed());
}

// GET VPN row 30
#[test]
fn fails_over_to_first_responding_key_server() {
    let mut world = World::new(3);
    world.servers[0].up = false;
    world.servers[1].up = false;
    world.run_until_registered();
    let tried: Vec<_> = world.attempts.iter().map(|(_, server)| *server).collect();
    assert_eq!(tried, [server_address(0), server_address(1), server_address(2)]);
    assert_eq!(world.status().key_server, Some(server_address(2)));
    assert!(
        world.now - world.start < seconds(4),
        "two dead key servers cost {:?}",
        world.now - world.start
    );
}

#[test]
fn failed_rounds_back_off() {
    let mut world = World::new(1);
    world.set_servers_up(false);
    world.run_for(seconds(900));
    let gaps: Vec<Duration> = world.attempts.windows(2).map(|pair| pair[1].0 - pair[0].0).collect();
    assert!(gaps.len() >= 8, "{gaps:?}");
    assert!(gaps[0] < seconds(12), "{gaps:?}");
    // Each delay has jitter, so check the mean of the capped delays.
    let capped = &gaps[5..];
    let mean = capped.iter().sum::<Duration>() / capped.len() as u32;
    assert!(mean > seconds(30), "{gaps:?}");
    assert!(gaps.iter().all(|gap| *gap < seconds(150)), "{gaps:?}");
    assert!(world.member.build_traffic_plan().closed, "still closed");
    world.set_servers_up(true);
    world.run_until_registered();
}

#[test]
fn a_change_of_the_network_ends_the_backoff_at_a_bounded_rate() {
    let change_for = |world: &mut World, tenths| {
        for _ in 0..tenths {
            world.member.memberships_mut()[0].handle_network_change();
            world.run_for(Duration::from_millis(100));
        }
    };
    let mut world = World::new(1);
    world.set_servers_up(false);
    world.run_for(seconds(900));
    change_for(&mut world, 600);
    assert!(world.attempts.windows(2).all(|pair| pair[1].0 - pair[0].0 >= seconds(1)));
    let attempts = world.attempts.len();
    world.run_for(seconds(900));
    assert!(world.attempts.len() < attempts + 30, "it backs off again");
    while world.member.poll_timeout().is_none_or(|(at, _)| at < world.now + seconds(10)) {
        world.run_for(seconds(1));
    }
    world.set_servers_up(true);
    change_for(&mut world, 20);
    assert!(world.member.memberships()[0].is_registered());

    // A key server that has refused would do so again.
    let mut world = World::new(1);
    world.servers[0].rejection = Some(RegistrationRejection::AuthorizationFailed);
    change_for(&mut world, 250);
    assert_eq!(world.attempts.len(), 1);
}

// GET VPN row 21
#[test]
fn wrong_psk_is_reported_with_cause() {
    let mut wrong = settings(7, 1);
    wrong.credentials =
        Credentials::PreSharedKey(Secret::from_slice(b"some other key, long enough...."));
    let mut world = World::with_settings(vec![wrong], 1);
    world.run_for(seconds(5));
    assert!(world.has_event(|event| matches!(event,
        MemberEventKind::RegistrationFailed { cause, .. } if cause.contains("identity"))));
    assert!(world.spis().is_empty());
    assert!(world.member.build_traffic_plan().closed);
}

#[test]
fn unauthorized_member_backs_off_without_failover() {
    let mut world = World::new(2);
    world.servers[0].rejection = Some(RegistrationRejection::AuthorizationFailed);
    world.run_for(seconds(25));
    assert_eq!(world.attempts.len(), 1, "{:?}", world.attempts);
    assert_eq!(world.servers[1].received, 0);
    world.servers[0].rejection = None;
    world.run_until_registered();
}

#[test]
fn fails_over_when_key_server_is_not_ready() {
    let mut world = World::new(2);
    world.servers[0].rejection = Some(RegistrationRejection::RegistrationFailed);
    world.run_until_registered();
    assert_eq!(world.status().key_server, Some(server_address(1)));
}

// GET VPN rows 156, 159
#[test]
fn failed_reregistration_keeps_keys_and_policy() {
    let mut world = World::registered(1);
    let plan = world.member.build_traffic_plan();
    assert!(!plan.closed && !plan.exposed);
    let encrypted = FlowAction::Protect { outbound: true, inbound: true };
    let treatments: Vec<_> = plan.entries.iter().map(|entry| entry.treatment).collect();
    assert_eq!(treatments, [encrypted]);
    world.set_servers_up(false);
    world.member.memberships_mut()[0].force_reregistration(world.now, false);
    // Run for much longer than the lifetime of the registration's IKE SA.
    world.run_for(seconds(120));
    assert!(world.has_event(|event| matches!(event, MemberEventKind::RegistrationFailed { .. })));
    assert_eq!(world.spis(), [0x1700]);
    assert_eq!(world.member.build_traffic_plan(), plan);
}

// GET VPN row 160
#[test]
fn fresh_registration_clears_state_and_fails_closed() {
    let mut world = World::registered(1);
    world.set_servers_up(false);
    world.member.memberships_mut()[0].force_reregistration(world.now, true);
    assert!(world.member.build_traffic_plan().closed);
    assert!(world.spis().is_empty());
    world.run_for(seconds(120));
    assert!(world.member.build_traffic_plan().closed, "the member still fails closed");
    world.set_servers_up(true);
    world.run_until_registered();
    assert!(!world.member.build_traffic_plan().closed);
}

#[test]
fn every_registration_grants_new_sender_id() {
    let mut world = World::registered(1);
    assert_eq!(world.status().sender_id, Some(0));
    world.member.memberships_mut()[0].handle_sender_id_exhausted(world.now, &[Spi(0x1700)]);
    world.run_until_registered();
    assert_eq!(world.status().sender_id, Some(1));
    let plane = world.member.build_data_plane();
    assert!(plane.associations.iter().all(|sa| sa.sender_ids == [SenderId(1)]));
}

#[test]
fn unknown_spi_registrations_are_rate_limited() {
    let mut world = World::registered(1);
    let local = "10.1.0.2".parse().expect("address");
    let peer = "10.1.0.9".parse().expect("address");
    let forge = |world: &mut World, times: u32, interval: Duration| {
        for _ in 0..times {
            let now = world.now;
            world.member.handle_unknown_spi(now, Spi(0xbad), peer, local, &mut world.entropy);
            world.run_for(interval);
        }
    };
    // Unknown SPIs are ignored right after a registration, when the keys are up to date.
    forge(&mut world, 5, seconds(1));
    assert_eq!(world.status().registrations, 1);
    world.run_for(seconds(20));
    forge(&mut world, 120, seconds(1));
    let registrations = world.status().registrations;
    assert!((2..=5).contains(&registrations), "{registrations} in two minutes");
    // Addresses outside the group and known SPIs do not trigger a registration.
    world.run_for(seconds(1000));
    let outside = "192.0.2.1".parse().expect("address");
    let now = world.now;
    world.member.handle_unknown_spi(now, Spi(0xbad), outside, local, &mut world.entropy);
    world.member.handle_unknown_spi(now, Spi(0x1700), peer, local, &mut world.entropy);
    world.run_for(seconds(10));
    assert_eq!(world.status().registrations, registrations);
    assert!(world.has_event(|event| matches!(
        event,
        MemberEventKind::RegistrationDue { reason: RegistrationReason::UnknownSpi, .. }
    )));
}

#[test]
fn leaving_notifies_key_server() {
    let mut world = World::registered(1);
    let now = world.now;
    let sent = world.member.memberships_mut()[0].leave(now, &mut world.entropy);
    assert!(sent, "the IKE SA is still up");
    world.run_for(seconds(1));
    assert_eq!(world.left.len(), 1);
    assert!(world.has_event(|event| *event == MemberEventKind::Left));
}

#[test]
fn sends_nat_keepalives_to_every_key_server() {
    let mut world = World::new(2);
    world.nat_address = Some("203.0.113.1:1".parse().expect("address"));
    world.run_until_registered();
    let registered = world.now;
    world.run_for(seconds(65));
    let to_second: Vec<_> = world
        .keep_alives
        .iter()
        .filter(|(_, server)| *server == "172.20.1.2:4500".parse().expect("address"))
        .map(|(at, _)| (*at - registered).as_secs())
        .collect();
    assert_eq!(to_second.len(), 4, "{:?}", world.keep_alives);
    assert_eq!(world.keep_alives.len(), 8);
    assert_eq!(to_second[0], 0, "the first one is sent immediately");
    assert!(World::registered(1).keep_alives.is_empty());
}

#[test]
fn sends_keepalives_to_key_server_configured_on_port_4500() {
    let key_server = SocketAddr::new(server_address(0).ip(), 4500);
    let own = GroupSettings { key_servers: vec![key_server], ..settings(7, 1) };
    let mut world = World::with_settings(vec![own], 1);
    world.run_until_registered();
    assert_eq!(world.status().key_server, Some(key_server));
    world.run_for(seconds(25));
    let recipients: Vec<SocketAddr> = world.keep_alives.iter().map(|(_, to)| *to).collect();
    assert_eq!(recipients, [key_server; 2]);
}

#[test]
fn nat_traversal_setting_overrides_nat_detection() {
    for (mode, nat_address, keep_alives) in
        [(NatTraversal::Required, None, 2), (NatTraversal::Disabled, Some("203.0.113.1:1"), 0)]
    {
        let own = GroupSettings { nat_traversal: mode, ..settings(7, 1) };
        let mut world = World::with_settings(vec![own], 1);
        world.nat_address = nat_address.map(|text| text.parse().expect("address"));
        world.run_until_registered();
        world.run_for(seconds(25));
        assert_eq!(world.keep_alives.len(), keep_alives, "{mode:?}");
    }
}
