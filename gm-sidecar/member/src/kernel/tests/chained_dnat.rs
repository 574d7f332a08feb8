//! Sends connections through a pod's own DNAT on the real kernel. The endpoints are not members,
//! so that the packets need no keys.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use crds::services::ServiceProtocol::{Tcp, Udp};
use test_support::wait_until;

use crate::test_support::test_netns::{in_new_netns, ip, nft};
use crate::test_support::test_pod::{TestPod, address};

const TIMEOUT: Duration = Duration::from_secs(10);
const PROXY: &str = "table inet proxy { \
    chain a { type nat hook prerouting priority dstnat; meta l4proto { tcp, udp } th dport 80 jump c; }; \
    chain b { type nat hook output priority -100; meta l4proto { tcp, udp } th dport 80 jump c; }; \
    chain c { meta l4proto { tcp, udp } dnat ip to 10.96.0.8:53; meta l4proto { tcp, udp } dnat ip6 to [fd96::8]:53; }; \
    chain d { type nat hook postrouting priority srcnat; ct status dnat masquerade; }; }";

fn start_proxy() -> TestPod {
    let pod = TestPod::start(&[]);
    ip("route add default via fd01::1");
    nft(PROXY);
    wait_until("the DNAT to be seen", || pod.kernel.desired_rules().has_dnat);
    pod
}

#[test]
#[ignore = "needs root"]
fn tcp_reaches_the_endpoint_from_outside_and_from_the_pod() {
    in_new_netns(|| {
        let mut pod = start_proxy();
        for (service, endpoint, proxy) in
            [("10.96.0.8", "10.1.0.2", "10.1.0.9"), ("fd96::8", "fd01::1", "fd01::9")]
        {
            let listener = pod.far_away(|| TcpListener::bind((endpoint, 0)).expect("a socket"));
            pod.set_service(Tcp, Some(service), listener.local_addr());
            let connect = |to| TcpStream::connect_timeout(&(address(to), 80).into(), TIMEOUT);
            for client in [pod.far_away(|| connect(proxy)), connect(endpoint)] {
                let mut client = client.expect("connected");
                let (mut server, peer) = listener.accept().expect("accepted");
                assert_eq!(peer.ip(), address(proxy));
                client.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
                server.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
                let mut received = [0; 20_000];
                client.write_all(&[1; 20_000]).expect("written");
                server.read_exact(&mut received).expect("the request");
                server.write_all(&[2; 20_000]).expect("written");
                client.read_exact(&mut received).expect("the response");
                assert_eq!(received, [2; 20_000]);
            }
        }
    });
}

#[test]
#[ignore = "needs root"]
fn udp_flows_use_every_endpoint_keep_theirs_and_leave_a_removed_one() {
    in_new_netns(|| {
        let mut pod = start_proxy();
        let bind = |address: &str| {
            let socket = UdpSocket::bind((address, 0)).expect("a socket");
            socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
            socket
        };
        let endpoints = [1, 2, 3].map(|number: u8| {
            let server = pod.far_away(|| bind("10.1.0.2"));
            let endpoint = server.local_addr().expect("an address");
            std::thread::spawn(move || {
                while let Ok((_, client)) = server.recv_from(&mut []) {
                    server.send_to(&[number], client).expect("sent");
                }
            });
            endpoint
        });
        pod.set_service(Udp, Some("10.96.0.8"), endpoints);
        let ask = |client: &UdpSocket| {
            let proxy = SocketAddr::from((address("10.1.0.9"), 80));
            let mut number = [0];
            client.send_to(b"?", proxy).expect("sent");
            assert_eq!(client.recv_from(&mut number).expect("a response").1, proxy);
            number[0]
        };
        let clients = pod.far_away(|| [(); 64].map(|()| bind("10.1.0.3")));
        let first = clients.each_ref().map(ask);
        assert_eq!(BTreeSet::from(first), [1, 2, 3].into());
        assert_eq!(clients.each_ref().map(ask), first);
        pod.set_service(Udp, Some("10.96.0.8"), [endpoints[0]]);
        assert_eq!(clients.each_ref().map(ask), [1; 64]);
    });
}
