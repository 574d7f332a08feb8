//! Sends real traffic between two data paths with static keys on a veth link, and inspects the
//! packets on the wire. Requires root and tcpdump.

mod capture;
mod pair;
mod queues;
mod traffic;

use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use capture::{Capture, assert_only_esp};
use gm_core::DropReason;
use gm_core::data_plane::AntiReplaySettings;
use gm_core::drop_sources::InboundDropReason;
use gm_core::esp::Encapsulation;
use gm_core::esp::SenderId;
use pair::{PairOptions, start_pair};
use test_support::wait_until;
use traffic::{SECRET, echo_udp, ping, ping_with_class, transfer_tcp};

// GET VPN row 102
#[test]
#[ignore = "needs root"]
fn ipv4_and_ipv6_traffic_is_udp_encapsulated_esp() {
    let pair = start_pair(PairOptions::default());
    let capture = Capture::start(&pair.left);
    ping(&pair.left, pair.right.v4, 56);
    ping(&pair.right, pair.left.v6, 56);
    transfer_tcp(&pair.left, &pair.right, pair.right.v4, 4 << 20);
    transfer_tcp(&pair.right, &pair.left, pair.left.v4, 4 << 20);
    transfer_tcp(&pair.left, &pair.right, pair.right.v6, 4 << 20);
    echo_udp(&pair.left, &pair.right, pair.right.v4, 1200, 200);
    echo_udp(&pair.right, &pair.left, pair.left.v6, 1200, 200);
    assert_only_esp(&capture.stop(), SECRET);
    for host in [&pair.left, &pair.right] {
        assert_eq!(host.all_drops(), [], "nothing is dropped");
        // Poll, because the threads update the totals only at the end of a batch.
        wait_until("the counters to agree", || {
            let totals = host.handle.counters().totals;
            let sas = host.handle.sa_statistics();
            let sent: u64 = sas.iter().map(|sa| sa.totals.sent_packets).sum();
            let received: u64 = sas.iter().map(|sa| sa.totals.received_packets).sum();
            let traffic = sent > 0 && received > 0;
            traffic && (sent, received) == (totals.sent_packets, totals.received_packets)
        });
    }
}

// GET VPN row 5
#[test]
#[ignore = "needs root"]
fn raw_esp_carries_ipv4_and_ipv6() {
    let pair =
        start_pair(PairOptions { encapsulation: Encapsulation::Raw, ..PairOptions::default() });
    let capture = Capture::start(&pair.left);
    ping(&pair.left, pair.right.v4, 56);
    ping(&pair.right, pair.left.v6, 56);
    transfer_tcp(&pair.left, &pair.right, pair.right.v4, 2 << 20);
    transfer_tcp(&pair.left, &pair.right, pair.right.v6, 2 << 20);
    let frames = capture.stop();
    assert_only_esp(&frames, SECRET);
    assert_eq!(pair.right.all_drops(), []);
    // The outer header preserves the addresses of the inner packet.
    let left = pair.left.v4;
    let right = pair.right.v4;
    let outer: Vec<_> = frames.iter().filter_map(|frame| frame.outer_v4()).collect();
    for direction in [(left, right, 50), (right, left, 50)] {
        assert!(outer.contains(&direction), "{direction:?}");
    }
    assert!(
        outer.iter().all(|found| [(left, right, 50), (right, left, 50)].contains(found)),
        "{outer:?}"
    );
}

// GET VPN row 7
#[test]
#[ignore = "needs root"]
fn preserves_dscp_and_ecn_in_outer_and_inner_header() {
    // DSCP Expedited Forwarding with ECT(0).
    const CLASS: u8 = 0xb8 | 0b10;
    for encapsulation in [Encapsulation::Udp, Encapsulation::Raw] {
        let pair = start_pair(PairOptions { encapsulation, ..PairOptions::default() });
        let capture = Capture::start(&pair.left);
        for address in [pair.right.v4, pair.right.v6] {
            ping_with_class(&pair.left, address, CLASS);
        }
        let classes: Vec<u8> = capture
            .stop()
            .iter()
            .filter(|frame| frame.esp().is_some())
            .filter_map(|frame| frame.traffic_class())
            .collect();
        // Echo replies copy the traffic class of the decrypted request, so this also checks the
        // inner header.
        assert_eq!(classes, [CLASS; 12], "{encapsulation:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn delivers_datagrams_larger_than_path_mtu() {
    let pair = start_pair(PairOptions::default());
    ping(&pair.left, pair.right.v4, 8000);
    ping(&pair.left, pair.right.v6, 8000);
    echo_udp(&pair.left, &pair.right, pair.right.v4, 9000, 20);
    echo_udp(&pair.left, &pair.right, pair.right.v6, 9000, 20);
    assert_eq!(pair.right.all_drops(), []);
}

#[test]
#[ignore = "needs root"]
fn rejects_replayed_packet() {
    let pair = start_pair(PairOptions {
        anti_replay: AntiReplaySettings::COUNTER_BASED,
        ..PairOptions::default()
    });
    let capture = Capture::start(&pair.left);
    echo_udp(&pair.left, &pair.right, pair.right.v4, 100, 5);
    replay_first_packet(&pair, &capture.stop());
    wait_until("the packet to be refused", || pair.right.drops(DropReason::Replayed) == 1);
    let offenders: Vec<_> = pair
        .right
        .handle
        .replayed_packet_senders()
        .iter()
        .map(|offender| (offender.group_id, offender.source, offender.sender_id, offender.reason))
        .collect();
    let sender = Some(SenderId(1));
    assert_eq!(offenders, [(77, pair.left.v4, sender, InboundDropReason::Replayed)]);
}

// GET VPN row 135
#[test]
#[ignore = "needs root"]
fn drops_and_counts_replay_outside_time_window() {
    let pair = start_pair(PairOptions {
        // Disable the per-sender window, which would also detect the replay.
        anti_replay: AntiReplaySettings { time_window: Some(pair::TIMEOUT), sender_window: false },
        ..PairOptions::default()
    });
    let capture = Capture::start(&pair.left);
    echo_udp(&pair.left, &pair.right, pair.right.v4, 100, 1);
    let frames = capture.stop();
    assert_eq!(pair.right.drops(DropReason::OutsideTimeWindow), 0);
    // Advance the group's pseudotime by the time window plus one second.
    pair.install(|plane| {
        let time = plane.groups[0].pseudotime.as_mut();
        time.expect("a pseudotime").milliseconds += 61_000;
    });
    replay_first_packet(&pair, &frames);
    wait_until("the packet to be counted", || pair.right.drops(DropReason::OutsideTimeWindow) == 1);
}

/// Replays the first captured ESP packet from the left host, bypassing its data path.
fn replay_first_packet(pair: &pair::Pair, frames: &[capture::Frame]) {
    let esp = frames.iter().find_map(|frame| frame.esp()).expect("a packet");
    let target: SocketAddr = (pair.right.v4, 4500).into();
    pair.left.in_netns(|| {
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::DGRAM, None)
            .expect("a socket");
        socket.set_mark(pair::MARK).expect("root may mark");
        UdpSocket::from(socket).send_to(esp, target).expect("sent");
    });
}

#[test]
#[ignore = "needs root"]
fn drops_and_counts_outbound_packets_without_sa() {
    let pair = start_pair(PairOptions::default());
    pair.install(|plane| plane.associations.clear());
    let capture = Capture::start(&pair.left);
    pair.left.in_netns(|| {
        let socket = UdpSocket::bind((pair.left.v4, 0)).expect("a socket");
        socket.send_to(SECRET, (pair.right.v4, 9)).expect("taken by the TUN");
    });
    wait_until("the drop", || pair.left.drops(DropReason::NoSecurityAssociation) == 1);
    assert!(capture.stop().iter().all(|frame| frame.esp().is_none() && !frame.contains(SECRET)));
}

#[test]
#[ignore = "needs root"]
fn an_unknown_spi_is_reported_once_a_second_at_most() {
    let pair = start_pair(PairOptions::default());
    let mut events = pair.right.handle.take_unknown_spi_receiver().expect("not taken yet");
    pair.right.clear_data_plane();
    let start = Instant::now();
    send_one_way_datagrams(&pair);
    wait_until("the drops", || pair.right.drops(DropReason::UnknownSpi) >= 20);
    let seconds = start.elapsed().as_secs();
    let event = events.try_recv().expect("a report");
    assert_eq!((event.spi.0, event.source), (pair::SPI_V4, pair.left.v4));
    // Further events are expected only if a busy machine took over a second to get here.
    let more = std::iter::from_fn(|| events.try_recv().ok()).count();
    assert!(more as u64 <= seconds, "{more} more in {seconds} s");
}

fn send_one_way_datagrams(pair: &pair::Pair) {
    pair.left.in_netns(|| {
        let socket = UdpSocket::bind((pair.left.v4, 0)).expect("a socket");
        for _ in 0..20 {
            socket.send_to(SECRET, (pair.right.v4, 9)).expect("taken by the TUN");
        }
    });
}

#[test]
#[ignore = "needs root"]
fn learns_smaller_path_mtu() {
    let pair = start_pair(PairOptions::default());
    for host in [&pair.left, &pair.right] {
        pair::ip(&format!("-n {} link set eth0 mtu 1300", host.namespace));
    }
    for address in [pair.right.v4, pair.right.v6] {
        transfer_tcp(&pair.left, &pair.right, address, 1 << 20);
    }
    assert!(
        pair.left.drops(DropReason::TooBig) > 0,
        "the path MTU is learned from an oversized packet"
    );
}

#[test]
#[ignore = "needs root"]
fn a_multicast_packet_is_encrypted_once_and_arrives() {
    let pair = start_pair(PairOptions::default());
    let capture = Capture::start(&pair.left);
    traffic::send_multicast(&pair.left, &pair.right);
    assert_only_esp(&capture.stop(), SECRET);
    wait_until("the count", || pair.left.handle.counters().totals.sent_packets == 1);
    assert_eq!(pair.right.all_drops(), []);
}

/// Tests that require zero packet loss under load.
mod alone {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn reinstalling_data_plane_drops_no_packets() {
        let pair = start_pair(PairOptions::default());
        std::thread::scope(|scope| {
            let transfer =
                scope.spawn(|| transfer_tcp(&pair.left, &pair.right, pair.right.v4, 64 << 20));
            while !transfer.is_finished() {
                pair.install(|_| {});
                std::thread::sleep(Duration::from_millis(2));
            }
        });
        for host in [&pair.left, &pair.right] {
            assert_eq!(
                host.all_drops(),
                [],
                "sequence counters survive a reinstall, so no packet looks replayed"
            );
        }
    }
}
