//! Tests members on hosts that modify packets after routing: containers behind NAT, and an uplink
//! that is a bridge port.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::time::Duration;

use e2e::rig::{Rig, example_path};
use e2e::traffic::CANARY;
use testbed::namespace;

use super::support::binaries;
use super::support::host::{Host, run_on_host, run_on_node};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The rules that Docker installs for its bridge and for a published port.
const DOCKER_NAT_RULES: &str = "table ip docker {
    chain postrouting { type nat hook postrouting priority 100; ip saddr 172.17.0.0/16 oifname != docker0 masquerade; }
    chain prerouting { type nat hook prerouting priority -100; fib daddr type local th dport 8080 meta l4proto { tcp, udp } dnat to 172.17.0.2:80; }
}";

fn run_in_netns<T: Send>(namespace: &str, work: impl FnOnce() -> std::io::Result<T> + Send) -> T {
    let result = namespace::run_in(namespace, || Ok(work()));
    result.expect("a namespace").expect("a socket")
}

/// Sends the canary both ways over a TCP connection, and returns the client's address as the server
/// sees it.
fn exchange_canary(client: &str, target: SocketAddr, server: &str, port: u16) -> IpAddr {
    let listener = run_in_netns(server, || TcpListener::bind(("0.0.0.0", port)));
    let outgoing = run_in_netns(client, || TcpStream::connect_timeout(&target, TIMEOUT));
    let (incoming, peer) = listener.accept().expect("a connection");
    for (mut from, mut to) in [(&outgoing, &incoming), (&incoming, &outgoing)] {
        from.write_all(CANARY).expect("sent");
        to.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        to.read_exact(&mut [0; CANARY.len()]).expect("received");
    }
    peer.ip()
}

fn wait_for_drop(rig: &Rig, counter: &str) {
    Rig::wait_for(counter, TIMEOUT, || {
        let drops = rig.member_status("m-1")?["guard"]["drops"][counter].as_u64();
        Ok(drops.filter(|drops| *drops > 0))
    })
    .expect("the drop is counted");
}

#[test]
#[ignore = "needs root"]
fn containers_behind_nat_are_encrypted_and_accept_nothing_unencrypted() {
    let rig = Rig::up(&example_path("quickstart.yaml"), "containers", Some(2)).expect("lab");
    let node = |name| rig.lab.node(name).expect("node");
    let member_address = node("m-1").addresses.ipv4;
    let peer = node("m-2").addresses.ipv4;
    let container = Host::new("gvt-container");
    for line in [
        &format!("ip link add docker0 type veth peer name eth0 netns {}", container.0),
        "ip address add 172.17.0.1/16 dev docker0",
        "ip link set docker0 up",
        "sysctl -qw net.ipv4.ip_forward=1",
    ] {
        run_on_node(&rig, "m-1", line);
    }
    run_on_host(&container, "ip address add 172.17.0.2/16 dev eth0");
    run_on_host(&container, "ip link set eth0 up");
    run_on_host(&container, "ip route add default via 172.17.0.1");

    let watch = rig.start_audit().expect("capture");
    rig.run("m-1", &["nft", DOCKER_NAT_RULES]).expect("rules");
    let datagrams = run_in_netns(&container.0, || UdpSocket::bind("0.0.0.0:80"));
    datagrams.send_to(CANARY, (peer, 9)).expect("sent");
    wait_for_drop(&rig, "clear_outbound");
    let remote = &node("m-2").namespace;
    assert_eq!(exchange_canary(&container.0, (peer, 5000).into(), remote, 5000), member_address);
    assert_eq!(exchange_canary(remote, (member_address, 8080).into(), &container.0, 80), peer);
    let audit = watch.finish().expect("capture");
    println!("{audit:?}");
    assert!(audit.has_passed_audit() && audit.esp_in_udp > 0, "{audit:?}");

    // A non-member sends plaintext to the published port from a protected address.
    run_on_node(&rig, "core", "ip address add 10.1.250.1/32 dev lo");
    let core = rig.lab.name.core_router_netns_name();
    let outsider = run_in_netns(&core, || UdpSocket::bind("10.1.250.1:0"));
    outsider.send_to(b"unencrypted", (member_address, 8080)).expect("sent");
    wait_for_drop(&rig, "clear_inbound");
    datagrams.set_nonblocking(true).expect("a socket");
    assert!(datagrams.recv(&mut [0; 64]).is_err());
}

#[test]
#[ignore = "needs root"]
fn member_on_bridge_port_drops_traffic_and_reports_bridge() {
    let rig = Rig::up(&example_path("quickstart.yaml"), "bridged", Some(2)).expect("lab");
    let node = rig.lab.node("m-1").expect("node");
    let member_address = node.addresses.ipv4;
    let [a, b, c, _] = member_address.octets();
    for line in [
        "ip link add br0 type bridge",
        "ip link set eth0 master br0",
        "ip link set br0 up",
        "ip address flush dev eth0",
        &format!("ip address add {member_address}/24 dev br0"),
        &format!("ip route replace 10.1.0.0/16 via {a}.{b}.{c}.1"),
    ] {
        run_on_node(&rig, "m-1", line);
    }
    Rig::wait_for("the member to name the bridge", TIMEOUT, || {
        let reason = rig.member_status("m-1")?["notReady"].to_string();
        Ok(reason.contains("specify `br0` instead").then_some(()))
    })
    .expect("not ready");
    let watch = rig.start_audit().expect("capture");
    let peer = rig.lab.node("m-2").expect("node").addresses.ipv4;
    let socket = run_in_netns(&node.namespace, || UdpSocket::bind("0.0.0.0:0"));
    socket.send_to(CANARY, (peer, 9)).expect_err("dropped");
    wait_for_drop(&rig, "clear_outbound");
    let audit = watch.finish().expect("capture");
    assert!(audit.has_passed_audit(), "{audit:?}");

    let mut check = Command::new("ip");
    check.args(["netns", "exec", &node.namespace]).arg(&node.program);
    let (code, text) = binaries::run(check.args(["check", "--config"]).arg(&node.configuration));
    assert!(code != 0 && text.contains("specify `br0` instead"), "{text}");
}
