use std::cell::Cell;

use proptest::prelude::*;

use super::hold_queue::{MAX_HELD_BYTES, MAX_HELD_FLOWS, MAX_WAIT};
use super::*;

/// Builds a packet from 10.0.0.1 to port 80 of 10.0.0.2. TCP has the sequence number 7.
fn packet(protocol: u8, port: u16, flags: u8, payload: &[u8]) -> Vec<u8> {
    let mut packet = vec![0x45, 0, 0, 0, 0, 1, 0x40, 0, 64, protocol, 0, 0];
    packet.extend([10, 0, 0, 1, 10, 0, 0, 2]);
    packet.extend([port, 80].map(u16::to_be_bytes).as_flattened());
    match protocol {
        protocol::TCP => packet.extend([0, 0, 0, 7, 0, 0, 0, 0, 0x50, flags, 1, 0, 0, 0, 0, 0]),
        _ => packet.extend([0; 4]),
    }
    packet.extend(payload);
    let length = packet.len() as u16;
    packet[2..4].copy_from_slice(&length.to_be_bytes());
    packet
}

fn tcp(port: u16, flags: u8) -> Vec<u8> {
    packet(protocol::TCP, port, flags, b"secret")
}

fn udp(port: u16, payload: &[u8]) -> Vec<u8> {
    packet(protocol::UDP, port, 0, payload)
}

fn announce(announcer: &mut Announcer, packet: &[u8], now: Instant) -> Vec<Vec<u8>> {
    let mut sent = Vec::new();
    announcer.handle_packet(packet, now, |_, bytes| sent.push(bytes.to_vec()));
    sent
}

/// Returns the source port, the sequence number and the flags of each TCP announcement.
fn summarize(sent: &[Vec<u8>]) -> Vec<(u8, u8, u8)> {
    sent.iter().map(|bytes| (bytes[21], bytes[27], bytes[33])).collect()
}

#[test]
fn each_syn_is_announced_and_one_reset_follows_the_handshake() {
    let mut announcer = Announcer::default();
    let now = Instant::now();
    for (flags, expected) in [
        (SYN | ACK, &[][..]),
        (SYN, &[(9, 7, SYN)]),
        (SYN, &[(9, 7, SYN)]),
        (ACK, &[(9, 8, RST)]),
        (ACK, &[]),
    ] {
        let sent = announce(&mut announcer, &tcp(9, flags), now);
        assert_eq!(summarize(&sent), expected);
    }
}

#[test]
fn a_connection_that_never_opens_is_reset_later_or_when_the_table_is_full() {
    let mut announcer = Announcer::default();
    let now = Instant::now();
    announce(&mut announcer, &tcp(9, SYN), now);
    let sent = announce(&mut announcer, &tcp(10, ACK), now + REPEAT_INTERVAL);
    assert_eq!(summarize(&sent), [(9, 8, RST)]);

    let counts = (0..=MAX_FLOWS as u16).map(|port| announce(&mut announcer, &tcp(port, SYN), now));
    let counts: Vec<_> = counts.map(|sent| sent.len()).collect();
    assert_eq!(counts, [vec![1; MAX_FLOWS], vec![2]].concat());
}

#[test]
fn a_udp_flow_is_announced_once_a_second() {
    let mut announcer = Announcer::default();
    let start = Instant::now();
    for (port, milliseconds, count) in [(9, 0, 1), (9, 999, 0), (10, 999, 1), (9, 1000, 1)] {
        let now = start + Duration::from_millis(milliseconds);
        assert_eq!(announce(&mut announcer, &udp(port, b"x"), now).len(), count);
    }
}

#[test]
fn multicast_probes_and_other_protocols_are_not_announced() {
    let change = |mut packet: Vec<u8>, at: usize, bytes: &[u8]| {
        packet[at..][..bytes.len()].copy_from_slice(bytes);
        packet
    };
    for packet in [
        change(udp(9, b""), 16, &[239]),
        change(udp(9, b""), 22, &HELLO_PORT.to_be_bytes()),
        change(tcp(PROBE_PORT, SYN), 22, &PROBE_PORT.to_be_bytes()),
        packet(protocol::SCTP, 9, 0, b""),
    ] {
        let sent = announce(&mut Announcer::default(), &packet, Instant::now());
        assert_eq!(sent.len(), 0, "{packet:?}");
    }
}

proptest! {
    #[test]
    fn an_announcement_has_the_flow_and_no_payload(
        mut bytes in proptest::collection::vec(any::<u8>(), 60..120),
        is_ipv6: bool,
        is_tcp: bool,
    ) {
        let protocol = if is_tcp { protocol::TCP } else { protocol::UDP };
        let length = bytes.len() as u8;
        let header_len = if is_ipv6 {
            bytes[..7].copy_from_slice(&[0x60, 0, 0, 0, 0, length - 40, protocol]);
            bytes[24] = 0xfd;
            40
        } else {
            bytes[..10].copy_from_slice(&[0x45, 0, 0, length, 0, 0, 0, 0, 64, protocol]);
            bytes[16] = 10;
            20
        };
        bytes[header_len + 2] = 0;
        bytes[header_len + 13] = SYN;
        let sent = announce(&mut Announcer::default(), &bytes, Instant::now());
        prop_assert_eq!(sent.len(), 1);
        prop_assert_eq!(sent[0].len(), header_len + if is_tcp { 20 } else { 8 });
        let flow = |bytes| Packet::parse(bytes).map(|packet| (packet.flow, packet.syn));
        prop_assert_eq!(flow(&sent[0]), flow(&bytes));
    }
}

fn release(queue: &mut HoldQueue, now: Instant, time_left: Duration) -> Vec<Vec<u8>> {
    let mut delivered = Vec::new();
    queue.release(now, |_| time_left, |bytes| delivered.push(bytes.to_vec()));
    delivered
}

#[test]
fn packets_wait_in_order_until_their_announcement_arrives() {
    let mut queue = HoldQueue::default();
    let now = Instant::now();
    let packets = [udp(9, b"first"), udp(9, b"second"), tcp(9, SYN)];
    for packet in &packets {
        assert!(queue.hold(packet, now, |_| Duration::ZERO));
    }
    assert!(!queue.hold(&tcp(10, ACK), now, |_| Duration::ZERO));
    assert!(!queue.hold(&tcp(10, SYN), now, |_| LIFETIME));
    let later = now + MAX_WAIT / 4;
    assert_eq!(release(&mut queue, later, REPEAT_INTERVAL).len(), 0);
    assert_eq!(release(&mut queue, now + MAX_WAIT / 2, LIFETIME), packets);
    assert!(queue.is_empty());
}

#[test]
fn an_open_udp_flow_needs_one_lookup_a_second_and_waits_in_vain_only_once() {
    let mut queue = HoldQueue::default();
    let start = Instant::now();
    let lookups = Cell::new(0);
    for tenth in 0..30 {
        let look_up = |_| {
            lookups.set(lookups.get() + 1);
            LIFETIME
        };
        let now = start + REPEAT_INTERVAL / 10 * tenth;
        assert!(!queue.hold(&udp(9, b""), now, look_up));
    }
    assert_eq!(lookups.get(), 3);

    assert!(queue.hold(&udp(10, b""), start, |_| Duration::ZERO));
    assert_eq!(release(&mut queue, start + MAX_WAIT, Duration::ZERO).len(), 1);
    assert!(!queue.hold(&udp(10, b""), start + LIFETIME, |_| Duration::ZERO));
}

#[test]
fn a_full_queue_gives_up_its_oldest_flow() {
    let now = Instant::now();
    let many: Vec<_> = (0..=MAX_HELD_FLOWS as u16).map(|port| tcp(port, SYN)).collect();
    let large = (0..=MAX_HELD_BYTES / 60_000).map(|port| udp(port as u16, &[0; 60_000]));
    for packets in [many, large.collect()] {
        let mut queue = HoldQueue::default();
        for packet in &packets {
            assert!(queue.hold(packet, now, |_| Duration::ZERO));
        }
        assert_eq!(release(&mut queue, now, Duration::ZERO), packets[..1]);
    }
}
