//! Tests for SA selection and decryption with multiple groups, senders and receivers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use gm_core::DropReason;
use gm_core::data_plane::{AntiReplaySettings, Group};
use gm_core::esp::AeadProvider;
use gm_core::esp::open::{EspHeader, open};
use gm_core::esp::{Algorithm, KeyMaterial, Spi};
use gm_core::ip::Family;
use gm_core::sad::{Inbound, OutboundOutcome, QueueCount, ReplayTable, ReplayWindows};
use gm_core::spd::{Action, Rule};

use super::cipher::RustCrypto;
use super::packet::{PacketSpec, V4, checksum, put_u16};
use super::world::{Member, association, outer_header, selector};

/// Returns a rule that protects UDP traffic to `port` between the default test hosts.
fn udp_port_rule(port: u16, association: u16) -> Rule {
    let mut selector = selector([V4.0.into(), V4.0.into()], [V4.1.into(), V4.1.into()]);
    selector.protocol = Some(17);
    selector.destination_ports = port..=port;
    Rule { selector, action: Action::Protect { association } }
}

fn datagram_to(port: u16) -> Vec<u8> {
    PacketSpec { ports: (5000, port), ..PacketSpec::default() }.build()
}

/// Asserts that exactly one packet was sent, removes it and returns its SPI.
fn take_sent_spi(member: &mut Member) -> u32 {
    let packets = member.wire.packets();
    member.wire.bursts.clear();
    assert_eq!(packets.len(), 1);
    u32::from_be_bytes(*packets[0].first_chunk().expect("an SPI"))
}

// GET VPN row 12
#[test]
fn each_flow_uses_sa_of_its_own_group() {
    let now = Instant::now();
    let mut member = Member::new(1, now);
    let base = member.plane.groups[0].clone();
    let group = |group_id, port| Group {
        group_id,
        transition_rules: None,
        rules: vec![udp_port_rule(port, 1)],
        ..base.clone()
    };
    let of_group = |spi, group| {
        let mut sa = association(spi, Family::V4, 1, now);
        sa.group = group;
        Arc::new(sa)
    };
    member.plane.groups = vec![group(1, 5001), group(2, 6001)];
    member.plane.associations = vec![of_group(0x1001, 0), of_group(0x2002, 1)];
    member.install();
    for (port, spi) in [(5001, 0x1001), (6001, 0x2002), (5001, 0x1001)] {
        assert_eq!(member.seal(&datagram_to(port)), OutboundOutcome::Sealed(1));
        assert_eq!(take_sent_spi(&mut member), spi, "port {port}");
    }
    // After the first group is removed, the second group keeps using its SA.
    member.plane.groups.remove(0);
    member.plane.associations = vec![of_group(0x2002, 0)];
    member.install();
    assert_eq!(member.seal(&datagram_to(6001)), OutboundOutcome::Sealed(1));
    assert_eq!(take_sent_spi(&mut member), 0x2002);
    assert_eq!(member.seal(&datagram_to(5001)), OutboundOutcome::Dropped(DropReason::NoPolicy));
}

// GET VPN row 116
#[test]
fn each_association_uses_its_own_cipher() {
    let now = Instant::now();
    let mut member = Member::new(1, now);
    member.plane.groups[0].rules = vec![udp_port_rule(5001, 1), udp_port_rule(6001, 2)];
    let aes256 = Arc::new(association(0x1001, Family::V4, 1, now));
    let mut aes128 = association(0x2002, Family::V4, 1, now);
    aes128.association = 2;
    aes128.key = KeyMaterial::new(Algorithm::Aes128Gcm, &[9; 20]).expect("20 bytes");
    let aes128 = Arc::new(aes128);
    member.plane.associations = vec![Arc::clone(&aes256), Arc::clone(&aes128)];
    member.install();
    for (port, spi, key) in [(5001, 0x1001, &aes256.key), (6001, 0x2002, &aes128.key)] {
        let plain = datagram_to(port);
        assert_eq!(member.seal(&plain), OutboundOutcome::Sealed(1));
        let mut packet = member.wire.packets().remove(0);
        assert_eq!(take_sent_spi(&mut member), spi);
        let esp_header = EspHeader::parse(&packet).expect("an ESP packet");
        let cipher = RustCrypto.new_cipher(key);
        let opened = open(cipher.as_ref(), key.salt(), &esp_header, Family::V4, false, &mut packet)
            .expect("the packet opens with its association's cipher");
        assert_eq!(packet[opened.inner], plain);
    }
}

// GET VPN row 3
#[test]
fn any_member_can_open_packet_after_route_change() {
    let now = Instant::now();
    let mut sender = Member::new(1, now);
    let mut first = Member::new(2, now);
    let mut second = Member::new(3, now);
    let packet = PacketSpec::default().build();
    let mut deliver = |receiver: &mut Member| {
        sender.seal(&packet);
        let (route, sealed, _) = sender.wire.bursts.pop().expect("sealed");
        receiver.open(&outer_header(&route), &sealed)
    };
    assert_eq!(deliver(&mut first), Ok(packet.clone()));
    // After a route change, the second receiver can decrypt without any negotiation.
    assert_eq!(deliver(&mut second), Ok(packet.clone()));
    assert_eq!(deliver(&mut first), Ok(packet.clone()));
}

#[test]
fn ten_thousand_senders_share_one_sa_with_one_window_each() {
    const SENDERS: u32 = 10_000;
    let now = Instant::now();
    let mut sender = Member::new(1, now);
    let mut receiver = Member::new(SENDERS + 1, now);
    let windows = Arc::new(ReplayWindows::new(65_536, QueueCount::ONE));
    receiver.inbound = Inbound::for_queue(Arc::clone(&windows), 0);
    let packet = PacketSpec::default().build();
    for id in 1..=SENDERS {
        sender.plane.associations = vec![Arc::new(association(0x4001, Family::V4, id, now))];
        sender.install();
        sender.seal(&packet);
        let (route, sealed, _) = sender.wire.bursts.pop().expect("sealed");
        assert_eq!(receiver.open(&outer_header(&route), &sealed), Ok(packet.clone()));
    }
    // The receiver still has only one SA per IP version.
    assert_eq!(receiver.installed.security_associations().len(), 2);
    let mut used = windows.map(|spi, _| spi);
    assert_eq!(used.len(), SENDERS as usize);
    used.dedup();
    assert_eq!(used, [Spi(0x4001)]);
    assert_eq!(windows.usage().evicted, 0);
    let bytes = windows.usage().kept * ReplayTable::BYTES_PER_WINDOW;
    assert!(bytes < 700 * SENDERS as usize, "{bytes}");
}

// GET VPN row 9
#[test]
fn a_multicast_packet_is_encrypted_once_however_many_receive_it() {
    let now = Instant::now();
    let mut sender = Member::new(1, now);
    let mut receivers: Vec<Member> = (2..22).map(|number| Member::new(number, now)).collect();
    for id in 0..1000 {
        let mut packet = PacketSpec { id, ..PacketSpec::default() }.build();
        packet[16..20].copy_from_slice(&[239, 1, 1, 1]);
        put_u16(&mut packet, 10, 0);
        let sum = checksum(&[&packet[..20]]);
        put_u16(&mut packet, 10, sum);
        // Disable the UDP checksum (RFC 768), because the destination address was changed above.
        put_u16(&mut packet, 26, 0);
        assert_eq!(sender.seal(&packet), OutboundOutcome::Sealed(1));
        let (route, sealed, _) = sender.wire.bursts.last().cloned().expect("sealed");
        assert_eq!(route.destination, std::net::IpAddr::from([239, 1, 1, 1]));
        for receiver in &mut receivers {
            assert_eq!(receiver.open(&outer_header(&route), &sealed), Ok(packet.clone()));
        }
    }
    assert_eq!(sender.wire.packets().len(), 1000);
}

// GET VPN row 142
#[test]
fn packet_timestamp_follows_pseudotime() {
    let mut member = Member::new(1, Instant::now());
    member.reinstall_sas(|sa| {
        sa.anti_replay = AntiReplaySettings::time_and_counter_based(Duration::from_secs(5))
    });
    let sa = Arc::clone(&member.plane.associations[0]);
    let mut stamps = Vec::new();
    for after in [0, 1, 250, 1_000, 60_000] {
        member.now += Duration::from_millis(after);
        member.seal(&PacketSpec::default().build());
        let (_, mut packet, _) = member.wire.bursts.pop().expect("sealed");
        let esp_header = EspHeader::parse(&packet).expect("an ESP packet");
        let cipher = RustCrypto.new_cipher(&sa.key);
        let opened =
            open(cipher.as_ref(), sa.key.salt(), &esp_header, Family::V4, true, &mut packet)
                .expect("the packet opens");
        stamps.push(opened.pseudotime.expect("a stamp"));
    }
    assert_eq!(stamps, [1_000_000, 1_000_001, 1_000_251, 1_001_251, 1_061_251]);
}
