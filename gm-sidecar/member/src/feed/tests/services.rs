//! Tests of Service translation.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use crds::services::ServiceProtocol;

use super::*;
use crate::kernel::netfilter::connect;
use crate::kernel::netfilter::messages::read_packet_counts;
use crate::test_support::test_netns::nft_list;

impl TestPod {
    /// Sets local endpoints, each given as the last byte of its address.
    fn set_endpoints(
        &mut self,
        protocol: ServiceProtocol,
        frontend: Option<&str>,
        endpoints: &[u8],
    ) {
        self.set_service(protocol, frontend, endpoints.iter().map(|it| endpoint(*it)));
    }
}

fn endpoint(last: u8) -> SocketAddr {
    ([10, 244, 0, last], 5300).into()
}

/// Returns how many of 400 connections reach each endpoint.
fn distribution(listener: &TcpListener, to: &str) -> BTreeMap<SocketAddr, usize> {
    let mut counts = BTreeMap::new();
    for _ in 0..400 {
        let _client = TcpStream::connect((to, 53)).expect("connected");
        let served = listener.accept().and_then(|(it, _)| it.local_addr());
        *counts.entry(served.expect("accepted")).or_default() += 1;
    }
    counts
}

/// Returns the table's handle, which changes when the table is replaced.
fn table_handle() -> String {
    let text = nft_list("-a", "table inet getvpn_pod_services");
    text.lines().next().expect("a line").to_owned()
}

#[test]
#[ignore = "needs root"]
fn connections_follow_the_endpoints_and_small_changes_keep_the_table() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&[]);
        let listener = TcpListener::bind(("0.0.0.0", 5300)).expect("a server");
        pod.change(|items| items.nodes = [address("192.0.2.1")].into());
        pod.set_endpoints(Tcp, None, &[9]);
        pod.set_endpoints(Tcp, Some("10.96.0.7"), &[1]);
        let first = table_handle();
        let many: Vec<u8> = (1..=17).collect();
        for endpoints in [&[1, 2, 3, 4, 5][..], &[2, 5, 6], &[7], &many] {
            assert_eq!(table_handle(), first);
            pod.set_endpoints(Tcp, Some("10.96.0.7"), endpoints);
            let counts = distribution(&listener, "10.96.0.7");
            assert!(
                counts.keys().copied().eq(endpoints.iter().map(|it| endpoint(*it))),
                "{counts:?}"
            );
        }
        assert_ne!(table_handle(), first, "17 endpoints need more rules");
        assert_eq!(distribution(&listener, "192.0.2.1"), [(endpoint(9), 400)].into());

        pod.set_endpoints(Tcp, Some("10.96.0.7"), &[]);
        let refused = TcpStream::connect(("10.96.0.7", 53)).expect_err("no endpoints");
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
    });
}

#[test]
#[ignore = "needs root"]
fn endpoint_removal_moves_udp_flow_and_keeps_tcp_connection() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&[]);
        let [removed, replacement] = [3, 4].map(|last| {
            let server = UdpSocket::bind(endpoint(last)).expect("a server");
            server.set_read_timeout(Some(Duration::from_secs(30))).expect("set");
            server
        });
        let listener = TcpListener::bind(endpoint(3)).expect("a server");
        for protocol in [Udp, Tcp] {
            pod.set_endpoints(protocol, Some("10.96.0.7"), &[3]);
        }
        let client = UdpSocket::bind(("10.244.0.99", 0)).expect("a client");
        let mut stream = TcpStream::connect(("10.96.0.7", 53)).expect("connected");
        let (mut served, _) = listener.accept().expect("a connection");
        let mut byte = [0; 1];
        client.send_to(b"1", ("10.96.0.7", 53)).expect("sent");
        removed.recv(&mut byte).expect("the first datagram");

        for protocol in [Udp, Tcp] {
            pod.set_endpoints(protocol, Some("10.96.0.7"), &[4]);
        }
        client.send_to(b"2", ("10.96.0.7", 53)).expect("sent");
        replacement.recv(&mut byte).expect("the second datagram");
        assert_eq!(&byte, b"2");
        stream.write_all(b"3").expect("written");
        served.read_exact(&mut byte).expect("the old connection");
        assert_eq!(&byte, b"3");
    });
}

#[test]
#[ignore = "needs root"]
fn packets_to_a_cluster_ip_are_dropped_until_its_service_is_known() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&[]);
        pod.change(|it| it.service_networks = ["10.96.0.0/16".parse().expect("a network")].into());
        let client = UdpSocket::bind(("10.244.0.99", 0)).expect("a client");
        let sent = || ["10.96.0.7", "10.96.0.8"].map(|to| client.send_to(b"", (to, 53)).is_ok());
        assert_eq!(sent(), [false, false]);
        pod.set_endpoints(Udp, Some("10.96.0.7"), &[3]);
        assert_eq!(sent(), [true, false]);
        pod.change(|items| items.passed = [address("10.96.0.8")].into());
        assert_eq!(sent(), [true, true]);
        // The kernel accepts the rules for IPv6 too.
        pod.set_endpoints(Udp, Some("fd00::7"), &[]);
    });
}

#[test]
#[ignore = "needs root"]
fn an_unanswered_attempt_moves_when_its_endpoint_is_removed() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&[]);
        let _listener = TcpListener::bind(("0.0.0.0", 5300)).expect("a server");
        nft(
            "table ip gone { chain c { type filter hook input priority 0; ip daddr 10.244.0.1 drop; }; }",
        );
        pod.set_endpoints(Tcp, Some(SERVICE), &[1]);
        std::thread::scope(|scope| {
            let service = (address(SERVICE), 53).into();
            let attempt =
                scope.spawn(move || TcpStream::connect_timeout(&service, Duration::from_secs(20)));
            wait_until("the attempt", || pod.feed.forget_attempts_to_removed_endpoints());
            pod.set_endpoints(Tcp, Some(SERVICE), &[2]);
            pod.feed.forget_attempts_to_removed_endpoints();
            attempt.join().expect("no panic").expect("connected");
        });
    });
}

#[test]
#[ignore = "needs root"]
fn an_open_flow_is_marked_before_dnat_and_still_follows_the_roster() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&["10.1.0.2"]);
        let server = address("10.1.0.2");
        pod.set_service(Udp, Some("10.96.0.7"), [(server, 5300).into()]);
        nft("table inet early { counter marked { }; chain c { \
             type filter hook output priority -105; meta mark 0x4b counter name marked; }; }");
        let client = socket();
        let send = |pod: &TestPod| {
            let fate = pod.send(&client, "10.96.0.7");
            let counts = connect().and_then(|socket| read_packet_counts(&socket, "early"));
            (fate, counts.expect("counters")["marked"])
        };
        assert_eq!(send(&pod), (Encrypted, 0));
        assert_eq!(send(&pod), (Encrypted, 1));
        pod.change(|items| items.steps = [(server, InboundOnly)].into());
        assert_eq!(send(&pod), (Plaintext, 1));
        pod.change(|items| items.steps.clear());
        assert_eq!(send(&pod), (Encrypted, 1));
        assert_eq!(send(&pod), (Encrypted, 2));
    });
}

#[test]
#[ignore = "needs root"]
fn a_member_knows_the_addresses_with_which_it_has_no_flow() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&[PEER, "10.1.0.3", "10.1.0.4"]);
        let may_have_flow =
            |pod: &TestPod, text| pod.kernel.may_have_flow(|found| *found == address(text));
        pod.set_service(Udp, Some(SERVICE), [(address(PEER), 53).into()]);
        assert_eq!([SERVICE, PEER].map(|text| may_have_flow(&pod, text)), [false; 2]);
        assert_eq!(pod.send(&socket(), SERVICE), Encrypted);
        assert_eq!([SERVICE, PEER].map(|text| may_have_flow(&pod, text)), [true; 2]);

        // The kernel's record is gone, and the flow is not.
        pod.stop();
        nft(&format!(
            "delete table {}",
            TableId::Connections.name(&pod.kernel.desired_rules().firewall.member)
        ));
        pod.restart(|_| ());
        assert_eq!([PEER, "10.1.0.3"].map(|text| may_have_flow(&pod, text)), [true, false]);

        for index in 0..1100_u16 {
            let [high, low] = index.to_be_bytes();
            let _ = socket().send_to(b"", (IpAddr::from([10, 7, high, low]), 53));
        }
        assert!(may_have_flow(&pod, "10.1.0.4"), "the record is incomplete");
    });
}
