//! Tests for packets that exceed the path MTU.

use std::time::Duration;

use gm_core::DropReason;
use gm_core::data_plane::AntiReplaySettings;
use gm_core::esp::Encapsulation;
use gm_core::sad::{InstalledDataPlane, OutboundOutcome, SendOutcome};

use super::packet::PacketSpec;
use super::segments::gso_packet;
use super::sending::{decrypt_sent, member};
use super::world::LINK_MTU;

#[test]
fn fragments_before_sealing_unless_df_is_set() {
    for (encapsulation, protection) in [
        (Encapsulation::Udp, AntiReplaySettings::COUNTER_BASED),
        (Encapsulation::Raw, AntiReplaySettings::time_and_counter_based(Duration::from_secs(5))),
    ] {
        let mut member = member();
        member.reinstall_sas(|sa| (sa.encapsulation, sa.anti_replay) = (encapsulation, protection));
        let plan =
            PacketSpec { dont_fragment: false, payload: vec![3; 4000], ..PacketSpec::default() };
        assert_eq!(member.seal(&plan.build()), OutboundOutcome::Sealed(3));
        let outer_headers = 20 + if encapsulation == Encapsulation::Udp { 8 } else { 0 };
        assert!(
            member
                .wire
                .packets()
                .iter()
                .all(|packet| packet.len() + outer_headers <= usize::from(LINK_MTU))
        );
        let fragments = decrypt_sent(&member);
        let payload: Vec<u8> =
            fragments.iter().flat_map(|fragment| fragment[20..].to_vec()).collect();
        assert_eq!(payload, plan.build()[20..]);

        let with_df = PacketSpec { dont_fragment: true, ..plan }.build();
        assert_eq!(member.seal(&with_df), OutboundOutcome::Dropped(DropReason::TooBig));
        let reply = &member.wire.replies[0];
        assert_eq!((reply[9], &reply[20..22]), (1, &[3, 4][..]), "ICMP, fragmentation needed");
        let mtu = usize::from(u16::from_be_bytes([reply[26], reply[27]]));
        let fits = PacketSpec { payload: vec![3; mtu - 28], ..PacketSpec::default() }.build();
        assert_eq!(
            member.seal(&fits),
            OutboundOutcome::Sealed(1),
            "a packet of the reported MTU fits"
        );
        let one_more = PacketSpec { payload: vec![3; mtu - 27], ..PacketSpec::default() }.build();
        assert_eq!(
            member.seal(&one_more),
            OutboundOutcome::Dropped(DropReason::TooBig),
            "a packet above the reported MTU is dropped"
        );
    }
}

#[test]
fn ipv6_packets_within_minimum_mtu_always_pass() {
    let mut member = member();
    member.wire.send_outcome = Some(SendOutcome::TooBig(1300));
    let packet =
        PacketSpec { v6: true, payload: vec![1; 1280 - 48], ..PacketSpec::default() }.build();
    member.seal(&packet);
    member.wire.send_outcome = None;
    member.wire.bursts.clear();
    assert_eq!(member.seal(&packet), OutboundOutcome::Sealed(1));
    assert!(member.wire.bursts[0].0.fragment_outer);
    let larger =
        PacketSpec { v6: true, payload: vec![1; 1281 - 48], ..PacketSpec::default() }.build();
    assert_eq!(member.seal(&larger), OutboundOutcome::Dropped(DropReason::TooBig));
    assert_eq!(member.wire.replies[0][44..48], 1280u32.to_be_bytes());
}

#[test]
fn tun_mtu_never_falls_below_ipv6_minimum() {
    assert_eq!(InstalledDataPlane::empty(1280).inner_mtu(), 1280);
    let mut member = member();
    member.link_mtu = 1300;
    member.install();
    assert_eq!(member.installed.inner_mtu(), 1280);
    let packet = PacketSpec { v6: true, payload: vec![1; 1280 - 48], ..PacketSpec::default() };
    assert_eq!(member.seal(&packet.build()), OutboundOutcome::Sealed(1));
    assert!(member.wire.bursts[0].0.fragment_outer);
}

#[test]
fn too_big_send_error_lowers_path_mtu() {
    let mut member = member();
    let plan = PacketSpec { tcp: true, payload: vec![9; 10_000], ..PacketSpec::default() };
    let (virtio, packet) = gso_packet(&plan, 1380);
    member.wire.send_outcome = Some(SendOutcome::TooBig(1000));
    member.seal_with(virtio, &packet);
    assert_eq!(member.drops.get(DropReason::TooBig), 8);
    member.wire.send_outcome = None;
    member.wire.bursts.clear();
    member.seal_with(virtio, &packet);
    assert!(member.wire.packets().iter().all(|packet| packet.len() + 28 <= 1000));
    let payload: Vec<u8> =
        decrypt_sent(&member).iter().flat_map(|segment| segment[40..].to_vec()).collect();
    assert_eq!(payload, plan.payload);
}

#[test]
fn oversized_udp_gso_segments_are_fragmented_individually() {
    let mut member = member();
    let plan = PacketSpec { dont_fragment: false, payload: vec![4; 6000], ..PacketSpec::default() };
    let (virtio, packet) = gso_packet(&plan, 2000);
    assert_eq!(member.seal_with(virtio, &packet), OutboundOutcome::Sealed(6));
    assert_eq!(decrypt_sent(&member).len(), 6);
}

#[test]
fn icmp_too_big_errors_are_rate_limited() {
    let mut member = member();
    let packet = PacketSpec { payload: vec![3; 2000], ..PacketSpec::default() }.build();
    for _ in 0..1000 {
        member.seal(&packet);
    }
    assert_eq!(member.wire.replies.len(), 100);
    member.now += Duration::from_secs(1);
    member.seal(&packet);
    assert_eq!(member.wire.replies.len(), 101);
}

#[test]
fn clamps_mss_of_syn_to_fit_tun_device() {
    let mut member = member();
    let plan = PacketSpec {
        tcp: true,
        flags: 0x02,
        options: vec![2, 4, 0x05, 0xb4],
        payload: Vec::new(),
        ..PacketSpec::default()
    };
    member.seal(&plan.build());
    let mtu = usize::from(member.installed.inner_mtu());
    let mut expected = plan;
    // The IPv6 SA has the larger overhead, so it limits IPv4 connections too.
    assert_eq!(mtu - 40, 1378, "before rounding");
    expected.options[2..].copy_from_slice(&1372_u16.to_be_bytes());
    assert_eq!(decrypt_sent(&member), [expected.build()]);
}

#[test]
fn a_redirected_packet_loses_its_ethernet_header_and_is_never_too_big() {
    for v6 in [false, true] {
        let mut member = member();
        let packet = PacketSpec {
            v6,
            dont_fragment: true,
            payload: vec![3; usize::from(LINK_MTU) - 50],
            ..PacketSpec::default()
        }
        .build();
        let frame = [&[0; 14][..], &packet].concat();
        assert_eq!(member.seal(&frame), OutboundOutcome::Sealed(1));
        assert_eq!(decrypt_sent(&member), [packet]);
        assert!(member.wire.replies.is_empty());
    }
}
