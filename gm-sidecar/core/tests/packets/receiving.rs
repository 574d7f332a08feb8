//! Tests for inbound packet processing.

use std::sync::Arc;
use std::time::{Duration, Instant};

use gm_core::DropReason;
use gm_core::data_plane::{AntiReplaySettings, Group, Pseudotime, SecurityAssociation};
use gm_core::esp::AeadProvider;
use gm_core::esp::Encapsulation;
use gm_core::esp::aead::ICV_LEN;
use gm_core::esp::{Algorithm, KeyMaterial, SenderId, SequenceNumbering};
use gm_core::ip::Family;
use gm_core::sad::OuterHeader;
use gm_core::spd::{Action, Rule};

use super::cipher::RustCrypto;
use super::packet::{PacketSpec, V4, checksum, put_u16};
use super::world::{Member, association, outer_header, protect_all_rules, selector};

/// A sending and a receiving member with the same keys.
struct MemberPair {
    sender: Member,
    receiver: Member,
}

impl MemberPair {
    fn new() -> Self {
        let now = Instant::now();
        Self { sender: Member::new(1, now), receiver: Member::new(2, now) }
    }

    fn with_sa_settings(change: impl Fn(&mut gm_core::data_plane::SecurityAssociation)) -> Self {
        let mut pair = Self::new();
        pair.sender.reinstall_sas(&change);
        pair.receiver.reinstall_sas(&change);
        pair
    }

    fn seal(&mut self, plan: &PacketSpec) -> (OuterHeader, Vec<u8>) {
        self.seal_packet(&plan.build())
    }

    fn seal_packet(&mut self, packet: &[u8]) -> (OuterHeader, Vec<u8>) {
        self.sender.seal(packet);
        let (route, packet, _) = self.sender.wire.bursts.pop().expect("sealed");
        (outer_header(&route), packet)
    }

    fn round_trip(&mut self, plan: &PacketSpec) -> Result<Vec<u8>, DropReason> {
        let (outer, packet) = self.seal(plan);
        self.receiver.open(&outer, &packet)
    }
}

#[test]
fn rejects_replays_but_accepts_reordering() {
    let mut pair = MemberPair::new();
    let packets: Vec<_> = (0..10).map(|_| pair.seal(&PacketSpec::default())).collect();
    for at in [3, 1, 9, 0, 8] {
        assert!(pair.receiver.open(&packets[at].0, &packets[at].1).is_ok());
        assert_eq!(pair.receiver.open(&packets[at].0, &packets[at].1), Err(DropReason::Replayed));
    }
}

#[test]
fn replay_window_survives_data_plane_update() {
    let mut pair = MemberPair::new();
    let (outer, packet) = pair.seal(&PacketSpec::default());
    assert!(pair.receiver.open(&outer, &packet).is_ok());
    pair.receiver.reinstall_sas(|_| {});
    pair.receiver.inbound.prune_replay_windows(&pair.receiver.installed);
    assert_eq!(pair.receiver.open(&outer, &packet), Err(DropReason::Replayed));
}

#[test]
fn a_removed_key_keeps_its_replay_window_until_the_next_is_removed() {
    let mut pair = MemberPair::new();
    let (outer, packet) = pair.seal(&PacketSpec::default());
    let receiver = &mut pair.receiver;
    let mut open_after = |spi_offsets: &[u32]| {
        for offset in spi_offsets {
            receiver.reinstall_sas(|sa| sa.spi.0 += offset);
            receiver.inbound.prune_replay_windows(&receiver.installed);
        }
        receiver.open(&outer, &packet).map(drop)
    };
    assert_eq!(open_after(&[0]), Ok(()));
    assert_eq!(open_after(&[1, 1, 0]), Err(DropReason::Replayed));
    assert_eq!(open_after(&[1, 2, 0]), Ok(()));
}

#[test]
fn a_forged_packet_does_not_move_the_window() {
    let mut pair = MemberPair::new();
    let (outer, mut packet) = pair.seal(&PacketSpec::default());
    packet[12..16].copy_from_slice(&[0xff; 4]); // a counter far ahead
    assert_eq!(pair.receiver.open(&outer, &packet), Err(DropReason::AuthenticationFailed));
    assert!(pair.round_trip(&PacketSpec::default()).is_ok());
}

// GET VPN row 136
#[test]
fn three_senders_on_one_key_do_not_disturb_each_other() {
    let now = Instant::now();
    for protection in [
        AntiReplaySettings::time_and_counter_based(Duration::from_secs(5)),
        AntiReplaySettings::COUNTER_BASED,
    ] {
        let member = |sender| {
            let mut member = Member::new(sender, now);
            member.reinstall_sas(|sa| sa.anti_replay = protection);
            member
        };
        let mut receiver = member(9);
        let mut senders: Vec<_> = (1..=3).map(member).collect();
        for round in 0..100 {
            for sender in &mut senders {
                sender.seal(&PacketSpec { id: round, ..PacketSpec::default() }.build());
                let (route, packet, _) = sender.wire.bursts.pop().expect("sealed");
                assert!(receiver.open(&outer_header(&route), &packet).is_ok());
            }
        }
    }
}

// GET VPN row 143
#[test]
fn time_window_bounds_are_inclusive() {
    let window = Duration::from_millis(5000);
    let start = Instant::now();
    let ours = 1_000_000u64;
    for (theirs, expected) in [
        (ours - 5000, None),
        (ours - 5001, Some(DropReason::OutsideTimeWindow)),
        (ours + 5000, None),
        (ours + 5001, Some(DropReason::OutsideTimeWindow)),
    ] {
        let mut pair =
            MemberPair { sender: Member::new(1, start), receiver: Member::new(2, start) };
        let protection = AntiReplaySettings { time_window: Some(window), sender_window: false };
        pair.sender.plane.groups[0].pseudotime =
            Some(Pseudotime { at: start, milliseconds: theirs });
        pair.sender.reinstall_sas(|sa| sa.anti_replay = protection);
        pair.receiver.reinstall_sas(|sa| sa.anti_replay = protection);
        assert_eq!(pair.round_trip(&PacketSpec::default()).err(), expected, "sent at {theirs}");
    }
}

// GET VPN row 135
#[test]
fn rejects_captured_packet_after_time_window() {
    let mut pair = MemberPair::with_sa_settings(|sa| {
        sa.anti_replay =
            AntiReplaySettings { time_window: Some(Duration::from_secs(5)), sender_window: false };
    });
    let (outer, packet) = pair.seal(&PacketSpec::default());
    assert!(pair.receiver.open(&outer, &packet).is_ok());
    pair.receiver.now += Duration::from_millis(5000);
    assert!(
        pair.receiver.open(&outer, &packet).is_ok(),
        "the time window alone does not detect duplicates"
    );
    pair.receiver.now += Duration::from_millis(1);
    assert_eq!(pair.receiver.open(&outer, &packet), Err(DropReason::OutsideTimeWindow));
}

#[test]
fn pseudotime_header_presence_must_match_sa() {
    for (sends, expects) in [(true, false), (false, true)] {
        let mut pair = MemberPair::new();
        let protection = |on| {
            if on {
                AntiReplaySettings::time_and_counter_based(Duration::from_secs(5))
            } else {
                AntiReplaySettings::COUNTER_BASED
            }
        };
        pair.sender.reinstall_sas(|sa| sa.anti_replay = protection(sends));
        pair.receiver.reinstall_sas(|sa| sa.anti_replay = protection(expects));
        assert_eq!(pair.round_trip(&PacketSpec::default()), Err(DropReason::DelayHeader));
    }
}

#[test]
fn outer_and_inner_addresses_must_agree() {
    let mut pair = MemberPair::new();
    let (outer, packet) = pair.seal(&PacketSpec::default());
    let elsewhere = [10, 0, 0, 9].into();
    for outer in [
        OuterHeader { source: elsewhere, ..outer },
        OuterHeader { destination: elsewhere, ..outer },
    ] {
        // Use a new receiver each time, because the rejected packet still advances the replay
        // window.
        let mut receiver = Member::new(2, pair.sender.now);
        assert_eq!(receiver.open(&outer, &packet), Err(DropReason::AddressMismatch));
    }
}

#[test]
fn unicast_copy_of_multicast_is_accepted_only_if_enabled() {
    let mut pair = MemberPair::new();
    let stream = || {
        let mut packet = PacketSpec::default().build();
        packet[16..20].copy_from_slice(&[239, 1, 1, 1]);
        put_u16(&mut packet, 10, 0);
        let sum = checksum(&[&packet[..20]]);
        put_u16(&mut packet, 10, sum);
        // Disable the UDP checksum.
        put_u16(&mut packet, 26, 0);
        packet
    };
    let (outer, packet) = pair.seal_packet(&stream());
    let copy = OuterHeader { destination: [10, 0, 0, 2].into(), ..outer };
    let mut receiver = Member::new(2, pair.sender.now);
    assert_eq!(receiver.open(&copy, &packet), Err(DropReason::AddressMismatch));
    let mut receiver = Member::new(2, pair.sender.now);
    receiver.inbound.set_accept_multicast_over_unicast(true);
    assert!(receiver.open(&copy, &packet).is_ok());
    // The same packet is a replay even if it now arrives by multicast.
    assert_eq!(receiver.open(&outer, &packet), Err(DropReason::Replayed));
    // The outer source must still match, and so must the outer destination of unicast packets.
    let (outer, packet) = pair.seal_packet(&stream());
    let unrelated =
        OuterHeader { source: [10, 0, 0, 9].into(), destination: copy.destination, ..outer };
    assert_eq!(receiver.open(&unrelated, &packet), Err(DropReason::AddressMismatch));
    let (outer, packet) = pair.seal(&PacketSpec::default());
    let elsewhere = OuterHeader { destination: [10, 0, 0, 9].into(), ..outer };
    assert_eq!(receiver.open(&elsewhere, &packet), Err(DropReason::AddressMismatch));
}

#[test]
fn rejects_packet_outside_sa_selectors() {
    let mut pair = MemberPair::new();
    let host = [V4.0.into(), V4.0.into()];
    let peer = [V4.1.into(), V4.1.into()];
    pair.receiver.plane.groups[0].rules = vec![
        Rule { selector: selector(host, peer), action: Action::Protect { association: 2 } },
        protect_all_rules().remove(0),
    ];
    pair.receiver.install();
    assert_eq!(pair.round_trip(&PacketSpec::default()), Err(DropReason::SelectorMismatch));
    pair.receiver.plane.groups[0].rules[0].action = Action::Clear;
    pair.receiver.install();
    assert_eq!(pair.round_trip(&PacketSpec::default()), Err(DropReason::SelectorMismatch));
    // The receiver's local bypass list does not apply to inbound ESP packets.
    pair.receiver.plane.groups[0].rules = protect_all_rules();
    pair.receiver.plane.local_bypass = vec![selector(host, peer)];
    pair.receiver.install();
    assert!(pair.round_trip(&PacketSpec::default()).is_ok());
}

#[test]
fn accepts_either_access_list_during_transition() {
    let mut pair = MemberPair::new();
    let mut moved = protect_all_rules();
    moved[0].action = Action::Protect { association: 2 };
    pair.receiver.plane.groups[0].rules = moved.clone();
    pair.receiver.plane.groups[0].transition_rules = Some(protect_all_rules());
    pair.receiver.install();
    assert!(pair.round_trip(&PacketSpec::default()).is_ok());
    // A sender whose new list no longer protects the flow still encrypts packets that were already
    // queued.
    pair.sender.plane.groups[0].rules = Vec::new();
    pair.sender.plane.groups[0].transition_rules = Some(protect_all_rules());
    pair.sender.install();
    assert!(pair.round_trip(&PacketSpec::default()).is_ok());
    pair.receiver.plane.groups[0].transition_rules = None;
    pair.receiver.install();
    assert_eq!(pair.round_trip(&PacketSpec::default()), Err(DropReason::SelectorMismatch));
}

// GET VPN row 7
#[test]
fn ecn_decapsulation_follows_rfc_6040() {
    for (inner, mark, expected) in [
        (0b10, 0b11, Ok(0b11)),
        (0b01, 0b11, Ok(0b11)),
        (0b10, 0b01, Ok(0b01)),
        (0b10, 0b00, Ok(0b10)),
        (0b00, 0b10, Ok(0b00)),
        (0b00, 0b11, Err(DropReason::IllegalCongestionMark)),
    ] {
        for v6 in [false, true] {
            let mut pair = MemberPair::new();
            let plan = PacketSpec { v6, class: 0xb8 | inner, ..PacketSpec::default() };
            let (outer, packet) = pair.seal(&plan);
            let outer = OuterHeader { traffic_class: mark, ..outer };
            let opened = pair.receiver.open(&outer, &packet);
            let expected =
                expected.map(|field| PacketSpec { class: 0xb8 | field, ..plan.clone() }.build());
            assert_eq!(opened, expected, "inner {inner:02b}, outer {mark:02b}");
        }
    }
}

#[test]
fn sa_mismatches_have_specific_drop_reasons() {
    let mut pair = MemberPair::new();
    let (outer, packet) = pair.seal(&PacketSpec::default());
    let raw = OuterHeader { encapsulation: Encapsulation::Raw, ..outer };
    assert_eq!(pair.receiver.open(&raw, &packet), Err(DropReason::WrongEncapsulation));
    let (own, mine) = {
        pair.receiver.seal(&PacketSpec::default().build());
        let (route, packet, _) = pair.receiver.wire.bursts.pop().expect("sealed");
        (super::world::outer_header(&route), packet)
    };
    assert_eq!(pair.receiver.open(&own, &mine), Err(DropReason::OwnPacket));
    pair.receiver.now += Duration::from_secs(3600);
    assert_eq!(pair.receiver.open(&outer, &packet), Err(DropReason::SecurityAssociationExpired));
    pair.receiver.plane.associations.clear();
    pair.receiver.install();
    assert_eq!(pair.receiver.open(&outer, &packet), Err(DropReason::UnknownSpi));
    assert_eq!(pair.receiver.open(&outer, &packet[..32]), Err(DropReason::EspMalformed));
}

#[test]
fn spi_collision_is_resolved_by_addresses() {
    let now = Instant::now();
    let mut sender = Member::new(1, now);
    sender.seal(&PacketSpec::default().build());
    let (route, packet, _) = sender.wire.bursts.pop().expect("sealed");

    let mut receiver = Member::new(2, now);
    let ours = receiver.plane.groups[0].clone();
    let other = [[172, 16, 0, 0].into(), [172, 16, 255, 255].into()];
    let unrelated = Group {
        transition_rules: None,
        rules: vec![Rule {
            selector: selector(other, other),
            action: Action::Protect { association: 1 },
        }],
        ..ours.clone()
    };
    // Give the first group an SA with the same SPI but a different key.
    let mut colliding = association(0x4001, Family::V4, 2, now);
    colliding.key = KeyMaterial::new(Algorithm::Aes256Gcm, &[0x77; 36]).expect("36 bytes");
    let mut own = association(0x4001, Family::V4, 2, now);
    own.group = 1;
    receiver.plane.groups = vec![unrelated, ours];
    receiver.plane.associations = vec![Arc::new(colliding), Arc::new(own)];
    receiver.install();
    // Send a packet in the other group with the same Sender-ID and counter.
    let mut stranger = Member::new(1, now);
    stranger.reinstall_sas(|sa| {
        sa.key = KeyMaterial::new(Algorithm::Aes256Gcm, &[0x77; 36]).expect("36 bytes");
    });
    let mut elsewhere = PacketSpec::default().build();
    elsewhere[12..20].copy_from_slice(&[172, 16, 0, 1, 172, 16, 0, 2]);
    put_u16(&mut elsewhere, 10, 0);
    let sum = checksum(&[&elsewhere[..20]]);
    put_u16(&mut elsewhere, 10, sum);
    stranger.seal(&elsewhere);
    let (other_route, other_packet, _) = stranger.wire.bursts.pop().expect("sealed");
    let result = receiver.open(&outer_header(&other_route), &other_packet);
    assert_eq!(result, Ok(elsewhere));
    assert_eq!(receiver.open(&outer_header(&route), &packet), Ok(PacketSpec::default().build()));
    let again = receiver.open(&outer_header(&route), &packet);
    assert_eq!(again, Err(DropReason::Replayed));
}

#[test]
fn sequential_numbers_continue_across_sender_ids() {
    let now = Instant::now();
    let mut sender = Member::new(1, now);
    let mut receiver = Member::new(9, now);
    let sequential = |sa: &mut SecurityAssociation| {
        let key = KeyMaterial::new(Algorithm::Aes256Gcm, &[sa.spi.0 as u8; 36]);
        sa.key = key.expect("36 bytes").with_sequence_numbering(SequenceNumbering::Sequential);
    };
    receiver.reinstall_sas(sequential);
    let mut sent = Vec::new();
    for sender_id in [3, 5] {
        sender.reinstall_sas(|sa| {
            sequential(sa);
            sa.sender_ids = vec![SenderId(sender_id)];
        });
        sender.seal(&PacketSpec::default().build());
        sent.push(sender.wire.bursts.pop().expect("sealed"));
    }
    let numbers = sent.iter().map(|(_, packet, _)| packet[7]);
    assert_eq!(numbers.collect::<Vec<_>>(), [1, 2]);
    for (route, packet, _) in &sent {
        assert!(receiver.open(&outer_header(route), packet).is_ok());
        let again = receiver.open(&outer_header(route), packet);
        assert_eq!(again, Err(DropReason::Replayed));
    }
}

/// Seals arbitrary plaintext with the receiver's key, to simulate a faulty member.
fn forge(receiver: &Member, text: &[u8]) -> (OuterHeader, Vec<u8>) {
    let sa = &receiver.plane.associations[0];
    let mut packet = sa.spi.0.to_be_bytes().to_vec();
    packet.extend([0, 0, 0, 1]);
    packet.extend(gm_core::esp::iv::IvFormat::new(24).expect("24 bits").encode_iv(SenderId(5), 1));
    let mut nonce = [0; 12];
    nonce[..4].copy_from_slice(&sa.key.salt());
    nonce[4..].copy_from_slice(&packet[8..16]);
    let associated: [u8; 8] = *packet.first_chunk().expect("eight bytes");
    let mut text = text.to_vec();
    let icv: [u8; ICV_LEN] = RustCrypto.new_cipher(&sa.key).seal(&nonce, &associated, &mut text);
    packet.extend(text);
    packet.extend(icv);
    let outer = OuterHeader {
        source: V4.0.into(),
        destination: V4.1.into(),
        traffic_class: 0,
        encapsulation: Encapsulation::Udp,
    };
    (outer, packet)
}

#[test]
fn bad_trailers_have_specific_drop_reasons() {
    let inner = PacketSpec::default().build(); // 33 bytes
    let with = |tail: &[u8]| [&inner[..], tail].concat();
    let cases = [
        (with(&[1, 1, 4]), None),
        (with(&[1, 2, 3, 4, 5, 5, 4]), None), // more padding than needed
        (with(&[2, 1, 4]), Some(DropReason::BadPadding)),
        (with(&[1, 200, 4]), Some(DropReason::BadPadding)),
        (with(&[1, 1, 59]), Some(DropReason::Dummy)),
        (with(&[1, 1, 41]), Some(DropReason::UnexpectedNextHeader)),
        (with(&[1, 1, 17]), Some(DropReason::UnexpectedNextHeader)),
        (with(&[1, 1, 253]), Some(DropReason::DelayHeader)),
        (vec![0, 0, 0, 4], Some(DropReason::InnerMalformed)),
        ([&inner[..30], &[0, 4]].concat(), Some(DropReason::InnerMalformed)),
    ];
    for (text, expected) in cases {
        let mut receiver = Member::new(2, Instant::now());
        let (outer, packet) = forge(&receiver, &text);
        assert_eq!(
            receiver.open(&outer, &packet).err(),
            expected,
            "{:02x?}",
            &text[text.len() - 3..]
        );
    }
}

#[test]
fn strips_tfc_padding() {
    let mut receiver = Member::new(2, Instant::now());
    let inner = PacketSpec::default().build();
    let (outer, packet) = forge(&receiver, &[&inner[..], &[0x5a; 64], &[1, 1, 4]].concat());
    assert_eq!(receiver.open(&outer, &packet), Ok(inner));
}
