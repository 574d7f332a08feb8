//! Tests for path MTU discovery from ICMP errors and from TCP retransmissions.

use std::net::IpAddr;
use std::time::Duration;

use gm_core::DropReason;
use gm_core::esp::Encapsulation;
use gm_core::esp::{SenderId, Spi};
use gm_core::ip::header::Header;
use gm_core::ip::icmp;
use gm_core::sad::{IcmpPacketTooBig, OutboundOutcome};
use gm_core::spd::{Action, Rule};

use super::packet::{PacketSpec, V4, checksum, put_u16};
use super::sending::{decrypt_sent, member};
use super::world::{Member, selector};

/// ICMP "packet too big" errors captured from Linux 6.18. They quote ESP-in-UDP packets between
/// hosts behind two getvpn gateways.
const LINUX_V4: &str = include_str!("linux_too_big_ipv4.hex");
const LINUX_V6: &str = include_str!("linux_too_big_ipv6.hex");

fn decode_hex(text: &str) -> Vec<u8> {
    hex::decode(text.replace('\n', "")).expect("hexadecimal")
}

fn address(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

#[test]
fn parses_icmp_errors_from_linux() {
    let read = |text| IcmpPacketTooBig::parse(&decode_hex(text)).expect("a report");
    let v4 = read(LINUX_V4);
    assert_eq!((v4.source, v4.destination), (address("10.1.101.2"), address("10.1.102.4")));
    assert_eq!((v4.encapsulation, v4.mtu), (Encapsulation::Udp, 1400));
    let v6 = read(LINUX_V6);
    assert_eq!((v6.source, v6.destination), (address("fd00:1:101::4"), address("fd00:1:102::4")));
    assert_eq!((v6.encapsulation, v6.mtu), (Encapsulation::Udp, 1400));
    for text in [LINUX_V4, LINUX_V6] {
        let report = decode_hex(text);
        for at in 0..report.len() {
            let mut damaged = report.clone();
            damaged[at] ^= 0x10;
            // Corruption in the outer IP header may go undetected. Only its structural fields and,
            // for IPv6, its addresses are checked.
            if at >= 40 {
                assert_eq!(IcmpPacketTooBig::parse(&damaged), None, "byte {at}");
            }
            let _ = IcmpPacketTooBig::parse(&report[..at]);
        }
    }
}

/// Builds a router's ICMP error for the last packet that `member` sent, with next-hop MTU `mtu`.
fn too_big_error(member: &Member, mtu: usize) -> Vec<u8> {
    let (route, burst, _) = member.wire.bursts.last().expect("sent");
    let udp = route.encapsulation == Encapsulation::Udp;
    let mut upper = if udp { vec![0x11, 0x94, 0x11, 0x94, 0, 0, 0, 0] } else { Vec::new() };
    upper.extend(burst);
    let mut packet = match (route.source, route.destination) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            let mut head = vec![0x45, 0, 0, 0, 0, 0, 0x40, 0, 64, if udp { 17 } else { 50 }, 0, 0];
            head.extend([source.octets(), destination.octets()].concat());
            put_u16(&mut head, 2, (20 + upper.len()) as u16);
            let sum = checksum(&[&head]);
            put_u16(&mut head, 10, sum);
            head
        }
        (IpAddr::V6(source), IpAddr::V6(destination)) => {
            let mut head = vec![0x60, 0, 0, 0, 0, 0, if udp { 17 } else { 50 }, 64];
            head.extend([source.octets(), destination.octets()].concat());
            put_u16(&mut head, 4, upper.len() as u16);
            head
        }
        _ => panic!("source and destination must have the same IP version"),
    };
    packet.extend(upper);
    let mut buffer = [0; icmp::MAX_ERROR_LEN];
    let header = Header::parse(&packet).expect("a packet");
    let length =
        icmp::write_packet_too_big(&packet, &header, mtu, &mut buffer).expect("an ICMP error");
    buffer[..length].to_vec()
}

fn large_packet(v6: bool) -> PacketSpec {
    PacketSpec { v6, payload: vec![3; 1350], ..PacketSpec::default() }
}

#[test]
fn accepts_only_icmp_errors_that_quote_own_packet() {
    for encapsulation in [Encapsulation::Udp, Encapsulation::Raw] {
        for v6 in [false, true] {
            let mut member = member();
            member.reinstall_sas(|sa| sa.encapsulation = encapsulation);
            member.seal(&large_packet(v6).build());
            let error = too_big_error(&member, 1400);
            let parsed = IcmpPacketTooBig::parse(&error).expect("a report");
            assert!(parsed.matches_own_traffic(&member.installed));
            assert_eq!(parsed.mtu, 1400);
            assert_eq!(
                IcmpPacketTooBig::parse(&too_big_error(&member, 1500)),
                None,
                "the packet fits the reported MTU"
            );

            let forged = [
                IcmpPacketTooBig { spi: Spi(parsed.spi.0 + 1), ..parsed },
                IcmpPacketTooBig { iv: Some([0, 0, 9, 0, 0, 0, 0, 1]), ..parsed },
                IcmpPacketTooBig {
                    encapsulation: match encapsulation {
                        Encapsulation::Udp => Encapsulation::Raw,
                        Encapsulation::Raw => Encapsulation::Udp,
                    },
                    ..parsed
                },
            ];
            assert!(!forged.iter().any(|report| report.matches_own_traffic(&member.installed)));
            // A router may truncate the quote before the IV.
            assert!(IcmpPacketTooBig { iv: None, ..parsed }.matches_own_traffic(&member.installed));
            member.reinstall_sas(|sa| {
                sa.encapsulation = encapsulation;
                sa.sender_ids = vec![SenderId(77)];
            });
            assert!(
                !parsed.matches_own_traffic(&member.installed),
                "the Sender-ID belongs to another member"
            );
        }
    }
}

#[test]
fn ignores_icmp_error_for_unprotected_addresses() {
    let mut member = member();
    member.seal(&large_packet(false).build());
    let read = IcmpPacketTooBig::parse(&too_big_error(&member, 1400)).expect("a report");
    let here = V4.0.into();
    let there = V4.1.into();
    let permit = |from: IpAddr, to: IpAddr| Rule {
        selector: selector([from, to], [from, to]),
        action: Action::Protect { association: 1 },
    };
    member.plane.groups[0].rules = vec![permit(here, there)];
    member.install();
    assert!(read.matches_own_traffic(&member.installed));
    member.plane.groups[0].rules = vec![permit(there, here)];
    member.install();
    assert!(!read.matches_own_traffic(&member.installed));
}

#[test]
fn reports_inner_mtu_to_sender_and_splits_tcp_immediately() {
    for v6 in [false, true] {
        let mut member = member();
        let destination = if v6 { address("fd77::2") } else { V4.1.into() };
        member.outbound.learn_path_mtu(destination, 1380, member.now);
        let datagram = large_packet(v6).build();
        assert_eq!(member.seal(&datagram), OutboundOutcome::Dropped(DropReason::TooBig));
        let segment = PacketSpec { tcp: true, ..large_packet(v6) };
        assert_eq!(member.seal(&segment.build()), OutboundOutcome::Sealed(2));
        let pieces = decrypt_sent(&member);
        let headers = if v6 { 60 } else { 40 };
        let payload: Vec<u8> = pieces.iter().flat_map(|piece| piece[headers..].to_vec()).collect();
        assert_eq!(payload, segment.payload);
        // Both ICMP errors report the inner MTU, which equals the size of the first TCP segment.
        assert_eq!(member.wire.replies.len(), 2);
        for reply in &member.wire.replies {
            let reported_mtu = if v6 { &reply[46..48] } else { &reply[26..28] };
            assert_eq!(reported_mtu, (pieces[0].len() as u16).to_be_bytes());
        }
    }
}

#[test]
fn signed_or_corrupt_tcp_is_not_split() {
    let mut member = member();
    member.outbound.learn_path_mtu(V4.1.into(), 1300, member.now);
    let plain = PacketSpec { tcp: true, ..large_packet(false) };
    let signed =
        |kind| PacketSpec { options: [&[1, 1, kind, 18][..], &[7; 16]].concat(), ..plain.clone() };
    let too_big = OutboundOutcome::Dropped(DropReason::TooBig);
    assert_eq!(member.seal(&signed(19).build()), too_big);
    assert_eq!(member.seal(&signed(29).build()), too_big);
    assert_eq!(member.seal(&signed(30).build()), OutboundOutcome::Sealed(2));
    let mut damaged = plain.build();
    damaged[700] ^= 1;
    assert_eq!(member.seal(&damaged), too_big);
}

#[test]
fn detects_black_hole_from_retransmissions() {
    for v6 in [false, true] {
        let mut member = member();
        let segment = |number: u32| {
            PacketSpec { tcp: true, sequence: 1350 * number, ..large_packet(v6) }.build()
        };
        let mut send = |after, number| {
            member.now += Duration::from_millis(after);
            member.seal(&segment(number))
        };
        for number in 0..10 {
            assert_eq!(send(0, number), OutboundOutcome::Sealed(1));
        }
        assert_eq!(send(200, 0), OutboundOutcome::Sealed(1));
        assert_eq!(send(400, 0), OutboundOutcome::Sealed(2), "the segment is split");
        assert_eq!(send(1, 10), OutboundOutcome::Sealed(1));
        assert_eq!(send(200, 1), OutboundOutcome::Sealed(2));
        let reply = &member.wire.replies[0];
        assert_eq!(reply[if v6 { 6 } else { 9 }], if v6 { 58 } else { 1 }, "ICMP");
    }
}

#[test]
fn outer_df_follows_inner_df_except_for_pmtu_probes() {
    let mut member = member();
    let mut sets_df = |plan: &PacketSpec, after| {
        member.now += Duration::from_secs(after);
        member.seal(&plan.build());
        member.wire.bursts.pop().expect("sent").0.dont_fragment
    };
    let without_df = PacketSpec { dont_fragment: false, ..large_packet(false) };
    let small = PacketSpec { dont_fragment: false, ..PacketSpec::default() };
    assert!(sets_df(&large_packet(false), 0) && sets_df(&large_packet(true), 0));
    assert!(!sets_df(&small, 0));
    assert!(
        (0..30).all(|_| !sets_df(&without_df, 60)),
        "sparse traffic loses at most 1 packet in 31"
    );
    assert!(sets_df(&without_df, 0));
    assert!((0..100).all(|_| !sets_df(&without_df, 0)));
    assert_eq!([9, 1, 1].map(|after| sets_df(&without_df, after)), [false, true, false]);
}
