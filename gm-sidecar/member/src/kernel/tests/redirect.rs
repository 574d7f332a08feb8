//! Tests the redirect on the real kernel.

use std::net::UdpSocket;
use std::time::Duration;

use crds::feed::MigrationStep::{Bidirectional, InboundOnly, InboundOptional};
use gm_firewall::layout::{Mark, Tag};
use socket2::SockRef;

use crate::test_support::rules::{between_members, protect};
use crate::test_support::test_netns::{in_new_netns, nft};
use crate::test_support::test_pod::Fate::{Encrypted, Plaintext};
use crate::test_support::test_pod::{OWN, TestPod, address, udp_packet};

const MEMBER: &str = "10.1.0.2";
const OUTSIDER: &str = "10.1.0.3";

fn bind_to_interface(source: &str, port: u16, interface: &str) -> UdpSocket {
    let socket = UdpSocket::bind((source, port)).expect("a socket");
    let bound = SockRef::from(&socket).bind_device(Some(interface.as_bytes()));
    bound.expect("bound");
    socket.set_read_timeout(Some(Duration::from_secs(10))).expect("a timeout");
    socket
}

fn receive(socket: &UdpSocket) -> Vec<u8> {
    let mut buffer = [0; 16];
    let length = socket.recv(&mut buffer).expect("a datagram");
    buffer[..length].to_vec()
}

#[test]
#[ignore = "needs root"]
fn decrypted_packets_arrive_on_the_interface_and_a_forged_tag_does_not_pass() {
    in_new_netns(|| {
        let pod = TestPod::start(&[MEMBER]);
        let server = bind_to_interface(OWN, 53, "eth0");
        let forger = pod.far_away(|| {
            let tag = format!("{} {}", Tag::DECRYPTED.set(), Mark::DECRYPTED.set());
            nft(&format!(
                "table inet t {{ chain c {{ type filter hook output priority 0; {tag}; }}; }}"
            ));
            [MEMBER, OUTSIDER].map(|source| UdpSocket::bind((source, 0)).expect("a socket"))
        });
        forger[0].send_to(b"forged", (OWN, 53)).expect("sent");
        forger[1].send_to(b"outsider", (OWN, 53)).expect("sent");
        assert_eq!(receive(&server), b"outsider");
        pod.deliver(&udp_packet((MEMBER, 999), (OWN, 53), b"decrypted"));
        assert_eq!(receive(&server), b"decrypted");
    });
}

#[test]
#[ignore = "needs root"]
fn damage_to_any_one_table_sends_no_plaintext_from_a_socket_on_the_interface() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&[MEMBER]);
        let servers = [MEMBER, OUTSIDER].map(|it| pod.far_away(|| UdpSocket::bind((it, 53))));
        let [member, outsider] = servers.map(|server| server.expect("a socket"));
        member.set_nonblocking(true).expect("non-blocking");
        for table in [
            "inet getvpn_pod",
            "inet getvpn_pod_roster",
            "inet getvpn_pod_redirect",
            "netdev getvpn_pod_frames",
            "netdev getvpn_pod_device_frames",
        ] {
            let socket = bind_to_interface(OWN, 0, "eth0");
            assert_eq!(pod.send(&socket, MEMBER), Encrypted);
            pod.stop();
            nft(&format!("delete table {table}"));
            pod.send(&socket, MEMBER);
            // The datagram to the outsider is delivered after any that leaked.
            assert_eq!(pod.send(&socket, OUTSIDER), Plaintext);
            receive(&outsider);
            assert!(member.recv(&mut []).is_err(), "{table}");
            pod.restart(|_| {});
        }
    });
}

#[test]
#[ignore = "needs root"]
fn multicast_follows_the_migration_step_and_reaches_the_own_pod() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&[MEMBER]);
        let mut plan = between_members();
        let mut multicast =
            protect(&["239.1.0.0/16".parse().expect("a network")]).entries.remove(0);
        multicast.selector.source = multicast.selector.family().address_range();
        plan.entries.push(multicast);
        pod.set_policy(&plan);
        let server = bind_to_interface("0.0.0.0", 53, "eth0");
        let joined = server.join_multicast_v4(&[239, 1, 1, 1].into(), &[10, 1, 0, 9].into());
        joined.expect("joined");
        for (step, fate) in
            [(InboundOnly, Plaintext), (InboundOptional, Encrypted), (Bidirectional, Encrypted)]
        {
            pod.change(|feed| feed.steps = [(address(OWN), step)].into());
            let socket = UdpSocket::bind("0.0.0.0:0").expect("a socket");
            assert_eq!(pod.send(&socket, "239.1.1.1"), fate, "{step:?}");
            assert_eq!(receive(&server), b"secret");
        }
        let peer = pod.far_away(|| bind_to_interface(MEMBER, 0, "far"));
        peer.send_to(b"late", "239.1.1.1:53").expect("sent");
        pod.change(|feed| feed.steps = [(address(MEMBER), InboundOnly)].into());
        peer.send_to(b"leaving", "239.1.1.1:53").expect("sent");
        assert_eq!(receive(&server), b"leaving");
    });
}

#[test]
#[ignore = "needs root"]
fn a_handover_neither_adds_nor_removes_the_qdisc_because_that_drops_packets() {
    let tc = |arguments: &str| {
        let output =
            std::process::Command::new("tc").args(arguments.split(' ')).output().expect("tc");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    in_new_netns(move || {
        let mut pod = TestPod::start(&[MEMBER]);
        pod.roll_back_and_upgrade(|| {
            assert_eq!(tc("filter show dev getvpn0 ingress"), "");
            assert!(tc("qdisc show dev getvpn0").contains("ingress"));
        });
        assert!(pod.kernel.redirects_inbound());

        pod.roll_back_and_upgrade(|| drop(tc("qdisc delete dev getvpn0 ingress")));
        assert!(!pod.kernel.redirects_inbound());
        assert!(!tc("qdisc show dev getvpn0").contains("ingress"));
    });
}
