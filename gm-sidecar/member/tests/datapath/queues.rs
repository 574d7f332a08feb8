//! Tests that multiple queues share the load, keep each flow in order and deliver each packet once.

use std::net::UdpSocket;

use gm_core::data_plane::AntiReplaySettings;
use gm_core::esp::Encapsulation;
use gm_core::sad::QueueCount;
use test_support::wait_until;

use super::pair::{Pair, PairOptions, TIMEOUT, start_pair};
use super::traffic;

const FLOWS: usize = 24;
const DATAGRAMS: u32 = 200;

fn four_queues(encapsulation: Encapsulation) -> Pair {
    start_pair(PairOptions {
        encapsulation,
        // Disable anti-replay, so that a packet received by two queues would show up as a
        // duplicate.
        anti_replay: AntiReplaySettings::NONE,
        queues: QueueCount::new(4).expect("a power of two"),
        ..PairOptions::default()
    })
}

#[test]
#[ignore = "needs root"]
fn queues_share_the_flows_and_keep_each_in_order() {
    for encapsulation in [Encapsulation::Udp, Encapsulation::Raw] {
        let pair = four_queues(encapsulation);
        let bind = |host: &super::pair::TestHost| {
            let socket = host.in_netns(|| UdpSocket::bind((host.v4, 0)).expect("a socket"));
            socket.set_read_timeout(Some(TIMEOUT)).expect("a time-out");
            socket
        };
        let flows: Vec<(UdpSocket, UdpSocket)> =
            (0..FLOWS).map(|_| (bind(&pair.left), bind(&pair.right))).collect();
        for number in 0..DATAGRAMS {
            for (from, to) in &flows {
                let to = to.local_addr().expect("bound");
                from.send_to(&number.to_be_bytes(), to).expect("send");
            }
        }
        for (_, to) in &flows {
            for expected in 0..DATAGRAMS {
                let mut number = [0; 4];
                to.recv(&mut number).expect("none is lost");
                assert_eq!(u32::from_be_bytes(number), expected, "in order, once");
            }
        }
        let queue_totals = |host: &super::pair::TestHost| host.handle.counters().queues;
        let all = FLOWS as u64 * u64::from(DATAGRAMS);
        wait_until("the counters", || {
            let left = queue_totals(&pair.left);
            let right = queue_totals(&pair.right);
            let sent: u64 = left.iter().map(|it| it.sent_packets).sum();
            let received: u64 = right.iter().map(|it| it.received_packets).sum();
            sent >= all && received >= all
        });
        let sent: Vec<u64> = queue_totals(&pair.left).iter().map(|it| it.sent_packets).collect();
        let received = queue_totals(&pair.right);
        let received: Vec<u64> = received.iter().map(|it| it.received_packets).collect();
        assert_eq!(sent, received, "each queue's packets arrive on the matching queue");
        assert!(sent.iter().filter(|&&packets| packets > 0).count() > 1, "{sent:?}");
        assert_eq!(pair.right.all_drops(), []);
    }
}

#[test]
#[ignore = "needs root"]
fn multicast_and_tcp_work_with_multiple_queues() {
    for encapsulation in [Encapsulation::Udp, Encapsulation::Raw] {
        let pair = four_queues(encapsulation);
        traffic::send_multicast(&pair.left, &pair.right);
        wait_until("the count", || pair.right.handle.counters().totals.received_packets == 1);
        traffic::transfer_tcp(&pair.left, &pair.right, pair.right.v4, 8 << 20);
        traffic::transfer_tcp(&pair.right, &pair.left, pair.left.v4, 8 << 20);
        for host in [&pair.left, &pair.right] {
            assert_eq!(host.all_drops(), []);
        }
    }
}
