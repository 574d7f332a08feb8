//! Tests for outbound packet processing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gm_core::DropReason;
use gm_core::data_plane::{AntiReplaySettings, Direction};
use gm_core::esp::Encapsulation;
use gm_core::ip::Family;
use gm_core::ip::virtio::VirtioHeader;
use gm_core::sad::{MAX_GSO_SEGMENTS, Outbound, OutboundOutcome};
use gm_core::spd::{Action, Rule};

use super::packet::{PacketSpec, V4};
use super::segments::{gso_packet, reference_segments};
use super::world::{Member, association, outer_header, selector};

pub(crate) fn member() -> Member {
    Member::new(1, Instant::now())
}

/// Decrypts everything that `from` sent on a second member, and returns the inner packets.
pub(crate) fn decrypt_sent(from: &Member) -> Vec<Vec<u8>> {
    let mut receiver = Member::new(2, from.now);
    receiver.plane.associations = from
        .plane
        .associations
        .iter()
        .map(|sa| Arc::new(association(sa.spi.0, sa.family, 2, from.now)))
        .collect();
    let protection = from.plane.associations[0].anti_replay;
    let encapsulation = from.plane.associations[0].encapsulation;
    receiver.reinstall_sas(|sa| (sa.anti_replay, sa.encapsulation) = (protection, encapsulation));
    from.wire
        .bursts
        .iter()
        .flat_map(|(route, burst, segment)| {
            burst.chunks(*segment).map(|packet| (outer_header(route), packet))
        })
        .map(|(outer, packet)| receiver.open(&outer, packet).expect("the packet is accepted"))
        .collect()
}

#[test]
fn connections_to_one_peer_share_a_burst_and_queues_use_different_ports() {
    for queue in 0..4 {
        let mut member = member();
        member.outbound = Outbound::new(Arc::clone(&member.drops), 4).with_queue(queue);
        for client_port in 40_000..40_032 {
            let request =
                PacketSpec { tcp: true, ports: (client_port, 5432), ..PacketSpec::default() };
            member.enqueue(VirtioHeader::NO_OFFLOAD, &request.build());
        }
        member.outbound.flush(member.now, &mut member.wire);
        let bursts = member.wire.bursts.iter();
        let ports: Vec<_> = bursts.map(|(route, ..)| route.source_port_index as usize).collect();
        assert_eq!(ports, [queue]);
        assert_eq!(decrypt_sent(&member).len(), 32);
    }
}

#[test]
fn gso_packet_is_sent_as_one_burst() {
    for v6 in [false, true] {
        let mut member = member();
        let plan = PacketSpec { v6, tcp: true, payload: vec![9; 20_000], ..PacketSpec::default() };
        let (virtio, packet) = gso_packet(&plan, 1300);
        assert_eq!(member.seal_with(virtio, &packet), OutboundOutcome::Sealed(16));
        assert_eq!(member.wire.bursts.len(), 1);
        assert_eq!(decrypt_sent(&member), reference_segments(&plan, 1300));
    }
}

#[test]
fn burst_respects_segment_and_size_limits() {
    let mut member = member();
    for (size, count) in [(100, 640), (1300, 48)] {
        member.wire.bursts.clear();
        let plan =
            PacketSpec { tcp: true, payload: vec![9; size * count], ..PacketSpec::default() };
        let (virtio, packet) = gso_packet(&plan, size);
        assert_eq!(member.seal_with(virtio, &packet), OutboundOutcome::Sealed(count));
        for (_, burst, segment) in &member.wire.bursts {
            assert!(burst.len() <= 65_507 && burst.len().div_ceil(*segment) <= MAX_GSO_SEGMENTS);
        }
        assert_eq!(member.wire.packets().len(), count);
    }
}

#[test]
fn interleaved_destinations_are_batched_in_order() {
    let mut member = member();
    let mut sent: Vec<Vec<u8>> = Vec::new();
    for round in 0..10u16 {
        for host in 0..12u8 {
            let mut packet =
                PacketSpec { id: round, payload: vec![host; 64], ..PacketSpec::default() }.build();
            packet[19] = 2 + host;
            sent.push(packet.clone());
            let mut read = VirtioHeader::NO_OFFLOAD.encode().to_vec();
            read.extend(packet);
            member.outbound.process_packet(
                &member.installed,
                member.now,
                &mut read,
                &mut member.wire,
            );
        }
    }
    member.outbound.flush(member.now, &mut member.wire);
    let arrived = decrypt_sent(&member);
    for host in 0..12 {
        let for_host = |packets: &[Vec<u8>]| -> Vec<Vec<u8>> {
            packets.iter().filter(|packet| packet[19] == 2 + host).cloned().collect()
        };
        assert_eq!(for_host(&arrived), for_host(&sent), "host {host}");
    }
    assert_eq!(arrived.len(), sent.len());

    // If the destinations fit within the limit of open bursts, each destination gets a single
    // burst.
    member.wire.bursts.clear();
    for at in 0..60u8 {
        let mut packet = PacketSpec { payload: vec![0; 64], ..PacketSpec::default() }.build();
        packet[19] = 2 + at % 6;
        let mut read = VirtioHeader::NO_OFFLOAD.encode().to_vec();
        read.extend(packet);
        member.outbound.process_packet(&member.installed, member.now, &mut read, &mut member.wire);
    }
    member.outbound.flush(member.now, &mut member.wire);
    assert_eq!(member.wire.bursts.len(), 6);
}

/// Checks that packets are sent in nearly the order of their counters, so that they stay within the
/// receiver's replay window.
#[test]
fn pending_packet_is_flushed_during_bulk_transfer() {
    let mut member = member();
    let single = {
        let mut packet = PacketSpec::default().build();
        packet[19] = 99;
        packet
    };
    let (virtio, bulk) = gso_packet(
        &PacketSpec { tcp: true, payload: vec![0; 60_000], ..PacketSpec::default() },
        1000,
    );
    for (virtio, packet) in std::iter::once((VirtioHeader::NO_OFFLOAD, single))
        .chain(std::iter::repeat_n((virtio, bulk), 60))
    {
        let mut read = virtio.encode().to_vec();
        read.extend(packet);
        member.outbound.process_packet(&member.installed, member.now, &mut read, &mut member.wire);
    }
    member.outbound.flush(member.now, &mut member.wire);
    let mut highest = 0;
    for packet in member.wire.packets() {
        let counter = u32::from_be_bytes(*packet[4..].first_chunk().expect("a number"));
        assert!(counter + 600 > highest, "{counter} after {highest}");
        highest = highest.max(counter);
    }
    assert_eq!(highest, 3601);
}

// GET VPN row 7
#[test]
fn outer_header_copies_addresses_traffic_class_and_hop_limit() {
    let mut member = member();
    for class in [0x00, 0xb8, 0x01, 0x02, 0x03, 0xbb] {
        member.seal(&PacketSpec { class, ..PacketSpec::default() }.build());
        let (route, ..) = member.wire.bursts.pop().expect("sealed");
        assert_eq!((route.source, route.destination), (V4.0.into(), V4.1.into()));
        assert_eq!((route.traffic_class, route.hop_limit), (class, 64));
    }
}

#[test]
fn ivs_are_unique_across_data_plane_updates() {
    let mut member = member();
    let mut seen = BTreeSet::new();
    for round in 0..50 {
        for length in 0..round % 7 {
            member.seal(&PacketSpec { payload: vec![0; length], ..PacketSpec::default() }.build());
        }
        let (virtio, packet) = gso_packet(
            &PacketSpec { tcp: true, payload: vec![0; 3000], ..PacketSpec::default() },
            500,
        );
        member.seal_with(virtio, &packet);
        member.reinstall_sas(|_| {}); // Reinstall the same keys as new SA objects.
    }
    for packet in member.wire.packets() {
        assert!(seen.insert(packet[8..16].to_vec()), "an IV repeats");
    }
    assert!(seen.len() > 300);
}

#[test]
fn drops_have_specific_reasons() {
    let packet = PacketSpec::default().build();
    let case = |prepare: &dyn Fn(&mut Member), reason: DropReason| {
        let mut member = member();
        prepare(&mut member);
        assert_eq!(member.seal(&packet), OutboundOutcome::Dropped(reason));
        assert_eq!(member.drops.get(reason), 1);
        assert!(member.wire.bursts.is_empty());
    };
    case(
        &|member| {
            member.plane.groups[0].rules.clear();
            member.install();
        },
        DropReason::NoPolicy,
    );
    case(
        &|member| {
            let all = [[0; 4].into(), [255; 4].into()];
            member.plane.groups[0]
                .rules
                .insert(0, Rule { selector: selector(all, all), action: Action::Clear });
            member.install();
        },
        DropReason::PolicyPlaintext,
    );
    case(
        &|member| {
            let all = [[0; 4].into(), [255; 4].into()];
            member.plane.local_bypass.push(selector(all, all));
            member.install();
        },
        DropReason::PolicyPlaintext,
    );
    case(
        &|member| {
            member.plane.groups[0].direction = Direction::ReceiveOnly;
            member.install();
        },
        DropReason::ReceiveOnly,
    );
    case(
        &|member| member.reinstall_sas(|sa| sa.sender_ids.clear()),
        DropReason::NoSecurityAssociation,
    );
    case(
        &|member| {
            member.plane.groups[0].pseudotime = None;
            member.reinstall_sas(|sa| {
                sa.anti_replay = AntiReplaySettings::time_and_counter_based(Duration::from_secs(1))
            });
        },
        DropReason::NoPseudotime,
    );
}

#[test]
fn outbound_sa_follows_activation_and_expiry_times() {
    let mut member = member();
    let start = member.now;
    let second = Duration::from_secs(1);
    let mut old = association(0x4001, Family::V4, 1, start);
    old.stop_sending_at = start + 10 * second;
    let mut staged = association(0x4003, Family::V4, 1, start);
    staged.activate_at = start + 5 * second;
    staged.stop_sending_at = start + 20 * second;
    member.plane.associations = vec![Arc::new(staged), Arc::new(old)];
    member.install();
    let packet = PacketSpec::default().build();
    let mut spi_at = |after: Duration| {
        member.now = start + after;
        member.wire.bursts.clear();
        match member.seal(&packet) {
            OutboundOutcome::Sealed(_) => {
                u32::from_be_bytes(*member.wire.packets()[0].first_chunk().expect("an SPI"))
            }
            other => {
                let missing = OutboundOutcome::Dropped(DropReason::NoSecurityAssociation);
                assert_eq!(other, missing);
                0
            }
        }
    };
    let nearly = Duration::from_nanos(1);
    assert_eq!(spi_at(Duration::ZERO), 0x4001);
    assert_eq!(spi_at(5 * second - nearly), 0x4001);
    assert_eq!(spi_at(5 * second), 0x4003);
    assert_eq!(spi_at(20 * second - nearly), 0x4003);
    assert_eq!(spi_at(20 * second), 0);
}

#[test]
fn counters_start_at_one_where_routers_can_receive() {
    let mut member = member();
    member.reinstall_sas(|sa| sa.encapsulation = Encapsulation::Raw);
    member.restart(|bytes| bytes.fill(0x55));
    member.seal(&PacketSpec::default().build());
    assert_eq!(member.wire.packets()[0][4..8], [0, 0, 0, 1]);
}

#[test]
fn exhausted_counter_drops_packets() {
    let mut member = member();
    member.reinstall_sas(|sa| sa.sender_id_bits = 32);
    // Reserve all but the last two values of the 32-bit counter.
    let sa = member.installed.outbound_sa(0, 1, Family::V4, member.now);
    let (_, counter) = sa.expect("an SA").sender_for_queue(0).expect("a Sender-ID");
    counter
        .reserve(usize::try_from(counter.remaining_ivs()).expect("64 bits") - 2)
        .expect("counter is not exhausted");
    let packet = PacketSpec::default().build();
    assert_eq!(member.seal(&packet), OutboundOutcome::Sealed(1));
    assert_eq!(member.seal(&packet), OutboundOutcome::Sealed(1));
    for _ in 0..3 {
        assert_eq!(member.seal(&packet), OutboundOutcome::Dropped(DropReason::CounterExhausted));
    }
}

// GET VPN row 129
#[test]
fn enforces_volume_limit() {
    let mut member = member();
    let packet = PacketSpec::default().build();
    let inner = packet.len() as u64;
    member.reinstall_sas(|sa| sa.byte_limit = Some(inner * 3 + inner / 2));
    for _ in 0..3 {
        assert_eq!(member.seal(&packet), OutboundOutcome::Sealed(1));
    }
    for _ in 0..3 {
        assert_eq!(member.seal(&packet), OutboundOutcome::Dropped(DropReason::VolumeExhausted));
    }
}

#[test]
fn unmatched_igmp_and_mld_are_not_counted_as_drops() {
    let igmp = |protocol: u8| {
        let mut packet = PacketSpec::default().build();
        packet[9] = protocol;
        packet
    };
    let mld = |kind: u8| {
        let mut packet = PacketSpec { v6: true, ..PacketSpec::default() }.build();
        (packet[6], packet[40]) = (58, kind);
        packet
    };
    let mut member = member();
    assert_eq!(member.seal(&igmp(2)), OutboundOutcome::Sealed(1));
    assert_eq!(member.seal(&mld(143)), OutboundOutcome::Sealed(1));
    member.plane.groups[0].rules.clear();
    member.install();
    for report in [igmp(2), mld(130), mld(131), mld(132), mld(133), mld(143)] {
        assert_eq!(member.seal(&report), OutboundOutcome::Ignored);
    }
    let dropped = OutboundOutcome::Dropped(DropReason::NoPolicy);
    assert_eq!(member.seal(&igmp(89)), dropped, "OSPF counts as a drop");
    assert_eq!(member.seal(&mld(128)), dropped, "an echo request counts as a drop");
}
