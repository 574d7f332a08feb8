//! Tests against the kernel's own ESP. `cargo xtask test-kernel` runs them in a VM.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use e2e::rig::Rig;
use socket2::{Domain, Socket, Type};
use testbed::capture::protocol;
use testbed::namespace::run_in;

use crate::gdoi_routers::{current_spi, esp_by_spi, guide_resources, start_capture};
use crate::support::router::RouterHost;

const TIMEOUT: Duration = Duration::from_secs(60);
const PORT: u16 = 7000;

#[test]
#[ignore = "needs root and a kernel with ESP"]
fn member_accepts_every_packet_from_linux_once() {
    let resources = guide_resources().replace("keyServers: {}", "keyServers: { replicas: 1 }");
    let rig = Rig::up_from_yaml(&resources, "kernel-esp", Some(1)).expect("lab");
    let linux = RouterHost::attach(&rig, 1);
    let member = rig.lab.node("m-1").expect("a member");
    let peer = linux.start_router(&rig, "ks-0");
    let spi = current_spi(&rig);
    peer.wait_for_key(spi).expect("registered");
    let key = hex::encode(peer.key(spi).expect("the key"));
    let local = linux.address;
    let remote = member.addresses.ipv4;
    for (direction, from, to) in [("out", local, remote), ("in", remote, local)] {
        let ends = format!("src {from} dst {to}");
        for line in [
            format!(
                "xfrm state add {ends} proto esp spi {spi} mode tunnel aead rfc4106(gcm(aes)) 0x{key} 128"
            ),
            format!(
                "xfrm policy add {ends} proto udp dir {direction} tmpl {ends} proto esp mode tunnel"
            ),
        ] {
            processes::run(
                processes::build_netns_command(&linux.namespace, "ip").args(line.split(' ')),
            )
            .expect("the kernel has ESP");
        }
    }
    let [kernel_socket, member_socket] = [(&linux.namespace, remote), (&member.namespace, local)]
        .map(|(netns, to)| {
            let socket = run_in(netns, || Ok(UdpSocket::bind(("0.0.0.0", PORT)).expect("bound")))
                .expect("a namespace");
            socket.connect((to, PORT)).expect("a route");
            socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
            socket
        });
    let transfer = |from: &UdpSocket, to: &UdpSocket, count: u32| {
        for number in 0..count {
            let mut buffer = [0; 4];
            from.send(&number.to_be_bytes()).expect("sent");
            to.recv(&mut buffer).unwrap_or_else(|error| panic!("datagram {number}: {error}"));
            assert_eq!(u32::from_be_bytes(buffer), number);
        }
        println!("{count} of {count} datagrams arrived");
    };
    transfer(&member_socket, &kernel_socket, 100);
    transfer(&kernel_socket, &member_socket, 16_384);

    let capture = start_capture(&rig);
    transfer(&kernel_socket, &member_socket, 1);
    let (frames, _) = capture.finish().expect("captured");
    let raw = run_in(&linux.namespace, || {
        Ok(Socket::new(Domain::IPV4, Type::RAW, Some(i32::from(protocol::ESP).into()))
            .expect("a socket"))
    });
    raw.expect("a namespace")
        .send_to(esp_by_spi(&frames)[&spi][0], &SocketAddr::from((remote, 0)).into())
        .expect("sent");
    Rig::wait_for("the replay to be dropped", TIMEOUT, || {
        Ok((rig.member_status("m-1")?["drops"]["replayed"] == 1).then_some(()))
    })
    .expect("rejected");
}
