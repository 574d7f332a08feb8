//! Tests for identifying the sender of packets that fail an anti-replay check.

use std::time::{Duration, Instant};

use gm_core::DropReason;
use gm_core::data_plane::{AntiReplaySettings, Pseudotime};
use gm_core::drop_sources::{DropSource, InboundDropReason};
use gm_core::esp::SenderId;
use gm_core::sad::OuterHeader;

use super::packet::{PacketSpec, V4};
use super::world::{Member, outer_header};

fn sealed_by(sender: &mut Member) -> (OuterHeader, Vec<u8>) {
    sender.seal(&PacketSpec::default().build());
    let (route, packet, _) = sender.wire.bursts.pop().expect("sealed");
    (outer_header(&route), packet)
}

/// Asserts that `receiver` rejects the packet. Returns the drop reason and the reported offender,
/// if any.
fn expect_rejection(
    receiver: &mut Member,
    outer: &OuterHeader,
    packet: &[u8],
) -> (DropReason, Option<(InboundDropReason, SenderId)>) {
    let mut packet = packet.to_vec();
    let rejected = receiver
        .inbound
        .process_packet(&receiver.installed, receiver.now, outer, &mut packet)
        .expect_err("the packet is rejected");
    let reported = rejected.offender.map(|offender| {
        let sender_id = offender.sender_id.expect("an ESP offender has a Sender-ID");
        let expected = DropSource {
            group_id: 1,
            source: V4.0.into(),
            sender_id: Some(sender_id),
            reason: offender.reason,
            packets: 1,
            last_seen: receiver.now,
        };
        assert_eq!(offender, expected);
        (offender.reason, sender_id)
    });
    (rejected.reason, reported)
}

#[test]
fn replay_is_attributed_to_inner_source_despite_spoofed_outer_source() {
    let now = Instant::now();
    let mut sender = Member::new(5, now);
    let mut receiver = Member::new(2, now);
    let (outer, packet) = sealed_by(&mut sender);
    receiver.open(&outer, &packet).expect("new");
    let forged = OuterHeader { source: [192, 0, 2, 1].into(), ..outer };
    for outer in [outer, forged] {
        assert_eq!(
            expect_rejection(&mut receiver, &outer, &packet),
            (DropReason::Replayed, Some((InboundDropReason::Replayed, SenderId(5))))
        );
    }
}

#[test]
fn time_window_violation_reports_sender_and_direction() {
    let now = Instant::now();
    let window = Duration::from_secs(5);
    for (milliseconds, offence) in
        [(994_999, InboundDropReason::TooOld), (1_005_001, InboundDropReason::TooNew)]
    {
        let mut sender = Member::new(5, now);
        let mut receiver = Member::new(2, now);
        sender.plane.groups[0].pseudotime = Some(Pseudotime { at: now, milliseconds });
        for member in [&mut sender, &mut receiver] {
            member.reinstall_sas(|sa| {
                sa.anti_replay = AntiReplaySettings::time_and_counter_based(window)
            });
        }
        let (outer, packet) = sealed_by(&mut sender);
        assert_eq!(
            expect_rejection(&mut receiver, &outer, &packet),
            (DropReason::OutsideTimeWindow, Some((offence, SenderId(5))))
        );
    }
}

#[test]
fn forged_packet_is_not_attributed() {
    let now = Instant::now();
    let mut sender = Member::new(5, now);
    let mut receiver = Member::new(2, now);
    let (outer, mut packet) = sealed_by(&mut sender);
    receiver.open(&outer, &packet).expect("new");
    // Forge a packet that differs from the received packet only in its ICV.
    *packet.last_mut().expect("an ICV") ^= 1;
    assert_eq!(
        expect_rejection(&mut receiver, &outer, &packet),
        (DropReason::AuthenticationFailed, None)
    );
    let (outer, mut packet) = sealed_by(&mut sender);
    *packet.last_mut().expect("an ICV") ^= 1;
    assert_eq!(
        expect_rejection(&mut receiver, &outer, &packet),
        (DropReason::AuthenticationFailed, None)
    );
}

#[test]
fn packet_behind_a_priority_queue_is_accepted_once() {
    let now = Instant::now();
    let mut sender = Member::new(5, now);
    let mut receiver = Member::new(2, now);
    let (outer, delayed) = sealed_by(&mut sender);
    let voice = PacketSpec { class: 46 << 2, ..PacketSpec::default() }.build();
    for _ in 0..5000 {
        sender.seal(&voice);
    }
    let (route, latest, _) = sender.wire.bursts.pop().expect("sealed");
    receiver.open(&outer_header(&route), &latest).expect("new");
    receiver.open(&outer, &delayed).expect("late but new");
    // The outer DSCP is not authenticated, so it must not select another window.
    for traffic_class in [0, 10 << 2, 46 << 2] {
        let outer = OuterHeader { traffic_class, ..outer };
        assert_eq!(expect_rejection(&mut receiver, &outer, &delayed).0, DropReason::Replayed);
    }
}

#[test]
fn packets_with_linux_ivs_are_accepted_once() {
    use aes_gcm::aead::{Aead, KeyInit, Payload};

    let now = Instant::now();
    let (outer, _) = sealed_by(&mut Member::new(5, now));
    let mut receiver = Member::new(2, now);
    let cipher = aes_gcm::Aes256Gcm::new(&[1; 32].into());
    let plaintext = [PacketSpec::default().build(), vec![1, 1, 4]].concat();
    // The second mask happens to start with the receiver's Sender-ID.
    for mask in [0xe396_98a7_fa55_a6e2_u64, 0x0000_0200_1234_ffff] {
        for sequence in (1..=16_384_u32).step_by(61) {
            let header = [0x4001_u32.to_be_bytes(), sequence.to_be_bytes()].concat();
            let iv = (mask ^ u64::from(sequence)).to_be_bytes();
            let mut nonce = [1; 12];
            nonce[4..].copy_from_slice(&iv);
            let sealed = cipher
                .encrypt(&nonce.into(), Payload { msg: &plaintext, aad: &header })
                .expect("sealed");
            let packet = [&header, &iv[..], &sealed].concat();
            receiver.open(&outer, &packet).expect("new");
            assert_eq!(expect_rejection(&mut receiver, &outer, &packet).0, DropReason::Replayed);
        }
    }
}
