//! Tests a site gateway with networks that no rule covers, IP fragments, NAT, and transit traffic
//! between other sites.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::process::{Command, Stdio};
use std::time::Duration;

use e2e::rig::{Rig, example_path};
use testbed::namespace;

use super::support::host::{Host, run_on_host, run_on_node};

/// A generous timeout, which allows for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Addresses of the host behind the gateway. The group protects all traffic from
/// `PROTECTED_ADDRESS`, one UDP port from `PORT_RULE_ADDRESS`, and nothing from `GUEST_ADDRESS`.
const PROTECTED_ADDRESS: &str = "10.1.200.5";
const PORT_RULE_ADDRESS: &str = "10.7.0.5";
const GUEST_ADDRESS: &str = "192.168.5.5";

/// Attaches a host with all three test addresses behind `member`, which makes that member a
/// gateway.
fn attach_host(rig: &Rig, member: &str) -> Host {
    let host = Host::new("gvt-behind");
    let address = rig.lab.node(member).expect("node").addresses.ipv4;
    run_on_node(rig, member, &format!("ip link add site type veth peer name lan netns {}", host.0));
    run_on_node(rig, member, "sysctl -qw net.ipv4.ip_forward=1");
    run_on_node(rig, member, "ip link set site up");
    for host_address in [PROTECTED_ADDRESS, PORT_RULE_ADDRESS, GUEST_ADDRESS] {
        let (network, _) = host_address.rsplit_once('.').expect("an address");
        run_on_node(rig, member, &format!("ip address add {network}.1/24 dev site"));
        run_on_node(rig, "core", &format!("ip route add {network}.0/24 via {address}"));
        run_on_host(&host, &format!("ip address add {host_address}/24 dev lan"));
    }
    run_on_host(&host, "ip link set lan up");
    run_on_host(&host, "ip route add default via 10.1.200.1");
    host
}

/// Captures the packets between `endpoints` while `action` runs, and returns for each packet
/// whether it was ESP.
fn capture_esp_flags(rig: &Rig, endpoints: (&str, IpAddr), action: impl FnOnce()) -> Vec<bool> {
    let recording = e2e::wire::Recording::start(&rig.lab).expect("capture");
    action();
    let source: IpAddr = endpoints.0.parse().expect("an address");
    let packets = recording.finish().expect("capture");
    let between = packets.iter().filter(|packet| packet.is_between(source, endpoints.1));
    between.map(|packet| packet.esp).collect()
}

fn policy() -> String {
    let text = std::fs::read_to_string(example_path("quickstart.yaml")).expect("example");
    let rule = "  rules:\n    - { name: video, action: Permit, protocol: UDP, source: 10.7.0.0/16, destination: 10.1.0.0/16, destinationPorts: [\"5004\"] }\n";
    let policy = text.replace("  rules:\n", rule);
    assert_ne!(policy, text);
    policy
}

#[test]
#[ignore = "needs root"]
fn gateway_handles_guest_networks_fragments_nat_and_transit() {
    let rig = Rig::up_from_yaml(&policy(), "gateway", Some(3)).expect("lab");
    let host = attach_host(&rig, "m-1");
    let address = |name: &str| IpAddr::from(rig.lab.node(name).expect("node").addresses.ipv4);
    let gateway = address("m-1");
    let peer = address("m-2");
    let third = address("m-3");
    let ping =
        |source: &str| run_on_host(&host, &format!("ping -c 2 -i 0.2 -w 60 -I {source} {peer}"));

    // The member detects automatically that it has become a gateway.
    let esp_flags = capture_esp_flags(&rig, (PROTECTED_ADDRESS, peer), || ping(PROTECTED_ADDRESS));
    assert!(esp_flags.len() >= 2 && esp_flags.iter().all(|esp| *esp), "{esp_flags:?}");
    let esp_flags = capture_esp_flags(&rig, (GUEST_ADDRESS, peer), || ping(GUEST_ADDRESS));
    assert!(esp_flags.len() >= 2 && !esp_flags.iter().any(|esp| *esp), "{esp_flags:?}");

    let receiver = rig.lab.node("m-2").expect("node").namespace.clone();
    let received =
        namespace::run_in(&receiver, || Ok(UdpSocket::bind("0.0.0.0:5004").expect("a port")));
    let received = received.expect("a namespace");
    received.set_read_timeout(Some(TIMEOUT)).expect("a limit");
    let esp_flags = capture_esp_flags(&rig, (PORT_RULE_ADDRESS, peer), || {
        let host_address = SocketAddr::new(PORT_RULE_ADDRESS.parse().expect("an address"), 0);
        let bound = || Ok(UdpSocket::bind(host_address).expect("an address"));
        let sender = namespace::run_in(&host.0, bound).expect("a namespace");
        sender.send_to(&[7; 4000], (peer, 5004)).expect("sent");
        let mut datagram = [0; 5000];
        assert_eq!(received.recv(&mut datagram).expect("a datagram"), 4000);
    });
    assert!(esp_flags.len() >= 3 && esp_flags.iter().all(|esp| *esp), "{esp_flags:?}");

    // Transit traffic between two other sites is forwarded unchanged.
    run_on_node(&rig, "core", &format!("ip route add {third}/32 via {gateway} table 99"));
    run_on_node(&rig, "core", "ip rule add iif m-2 lookup 99");
    let forwarded = || -> u64 {
        let text = rig.run("m-1", &["cat", "/sys/class/net/eth0/statistics/tx_packets"]);
        text.expect("the tx_packets counter").trim().parse().expect("a number")
    };
    let before = forwarded();
    run_on_node(&rig, "m-2", &format!("ping -c 2 -i 0.2 -w 60 {third}"));
    assert!(forwarded() >= before + 2, "the pings must pass through the gateway");

    // Enable masquerading on the gateway's uplink while traffic is flowing.
    let mut background_ping = Command::new("ip");
    background_ping.args([
        "netns",
        "exec",
        &host.0,
        "ping",
        "-q",
        "-i",
        "0.01",
        "-I",
        PROTECTED_ADDRESS,
    ]);
    let mut background_ping =
        background_ping.arg(peer.to_string()).stdout(Stdio::null()).spawn().expect("ping");
    let masquerade = "table ip natt { chain p { type nat hook postrouting priority 100; oifname eth0 masquerade; }; }";
    rig.run("m-1", &["nft", masquerade]).expect("rules");
    let esp_flags = capture_esp_flags(&rig, (PROTECTED_ADDRESS, peer), || ping(PROTECTED_ADDRESS));
    background_ping.kill().expect("ping is still running");
    background_ping.wait().expect("ping exits");
    assert!(esp_flags.len() >= 2 && esp_flags.iter().all(|esp| *esp), "{esp_flags:?}");
}
