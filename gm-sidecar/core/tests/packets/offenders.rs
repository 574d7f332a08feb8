//! Tests for identifying the sender of packets that fail an anti-replay check.

use std::time::{Duration, Instant};

use gm_core::DropReason;
use gm_core::data_plane::{AntiReplay, Pseudotime};
use gm_core::esp::SenderId;
use gm_core::offenders::{Offence, Offender};
use gm_core::sad::Outer;

use super::packet::{Plan, V4};
use super::world::{Member, outer};

fn sealed_by(sender: &mut Member) -> (Outer, Vec<u8>) {
    sender.seal(&Plan::default().build());
    let (route, packet, _) = sender.wire.bursts.pop().expect("sealed");
    (outer(&route), packet)
}

/// Asserts that `receiver` rejects the packet. Returns the drop reason and the reported offender,
/// if any.
fn refused(
    receiver: &mut Member,
    outer: &Outer,
    packet: &[u8],
) -> (DropReason, Option<(Offence, SenderId)>) {
    let mut packet = packet.to_vec();
    let refused = receiver
        .inbound
        .handle(&receiver.installed, receiver.now, outer, &mut packet)
        .expect_err("the packet is rejected");
    let named = refused.offender.map(|offender| {
        let sender_id = offender.sender_id.expect("an ESP offender has a Sender-ID");
        let expected = Offender {
            group_id: 1,
            source: V4.0.into(),
            sender_id: Some(sender_id),
            offence: offender.offence,
            packets: 1,
            last_seen: receiver.now,
        };
        assert_eq!(offender, expected);
        (offender.offence, sender_id)
    });
    (refused.reason, named)
}

#[test]
fn a_repeated_packet_names_who_sealed_it_whoever_it_seems_to_come_from() {
    let now = Instant::now();
    let (mut sender, mut receiver) = (Member::new(5, now), Member::new(2, now));
    let (outer, packet) = sealed_by(&mut sender);
    receiver.open(&outer, &packet).expect("new");
    let forged = Outer {
        source: [192, 0, 2, 1].into(),
        ..outer
    };
    for outer in [outer, forged] {
        assert_eq!(
            refused(&mut receiver, &outer, &packet),
            (DropReason::Replayed, Some((Offence::Replayed, SenderId(5))))
        );
    }
}

#[test]
fn a_packet_outside_the_time_window_names_its_sender_and_the_side() {
    let now = Instant::now();
    let window = Duration::from_secs(5);
    for (milliseconds, offence) in [(994_999, Offence::TooOld), (1_005_001, Offence::TooNew)] {
        let (mut sender, mut receiver) = (Member::new(5, now), Member::new(2, now));
        sender.plane.groups[0].pseudotime = Some(Pseudotime {
            at: now,
            milliseconds,
        });
        for member in [&mut sender, &mut receiver] {
            member.change(|sa| sa.anti_replay = AntiReplay::time(window));
        }
        let (outer, packet) = sealed_by(&mut sender);
        assert_eq!(
            refused(&mut receiver, &outer, &packet),
            (DropReason::OutsideTimeWindow, Some((offence, SenderId(5))))
        );
    }
}

#[test]
fn a_forged_packet_accuses_nobody() {
    let now = Instant::now();
    let (mut sender, mut receiver) = (Member::new(5, now), Member::new(2, now));
    let (outer, mut packet) = sealed_by(&mut sender);
    receiver.open(&outer, &packet).expect("new");
    // Forge a packet that differs from the received packet only in its ICV.
    *packet.last_mut().expect("an ICV") ^= 1;
    assert_eq!(
        refused(&mut receiver, &outer, &packet),
        (DropReason::Replayed, None)
    );
    let (outer, mut packet) = sealed_by(&mut sender);
    *packet.last_mut().expect("an ICV") ^= 1;
    assert_eq!(
        refused(&mut receiver, &outer, &packet),
        (DropReason::AuthenticationFailed, None)
    );
}

#[test]
fn of_a_flood_of_repeated_packets_only_some_are_looked_into() {
    let now = Instant::now();
    let (mut sender, mut receiver) = (Member::new(5, now), Member::new(2, now));
    let (outer, packet) = sealed_by(&mut sender);
    receiver.open(&outer, &packet).expect("new");
    let named = |receiver: &mut Member| refused(receiver, &outer, &packet).1.is_some();
    let looked_into = (0..5000).filter(|_| named(&mut receiver)).count();
    assert!((1..5000).contains(&looked_into), "{looked_into}");
    assert!(!named(&mut receiver));
    receiver.now += Duration::from_secs(1);
    assert!(named(&mut receiver), "the rate limit resets after a second");
}
