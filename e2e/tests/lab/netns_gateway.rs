//! Tests a site gateway with networks that no rule covers, IP fragments, NAT, and transit traffic
//! between other sites.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::process::{Command, Stdio};
use std::time::Duration;

use e2e::rig::{Rig, example};
use testbed::namespace;

use super::support::host::{Host, at, run};

/// A generous timeout, which allows for a busy machine.
const LIMIT: Duration = Duration::from_secs(60);
/// Addresses of the host behind the gateway. The group protects all traffic from
/// `PROTECTED_ADDRESS`, one UDP port from `PORT_RULE_ADDRESS`, and nothing from `GUEST_ADDRESS`.
const INSIDE: &str = "10.1.200.5";
const BY_PORT: &str = "10.7.0.5";
const GUEST: &str = "192.168.5.5";

/// Attaches a host with all three test addresses behind `member`, which makes that member a
/// gateway.
fn host_behind(rig: &Rig, member: &str) -> Host {
    let host = Host::new("gvt-behind");
    let address = rig.lab.node(member).expect("node").addresses.ipv4;
    run(
        rig,
        member,
        &format!("ip link add site type veth peer name lan netns {}", host.0),
    );
    run(rig, member, "sysctl -qw net.ipv4.ip_forward=1");
    run(rig, member, "ip link set site up");
    for own in [INSIDE, BY_PORT, GUEST] {
        let (network, _) = own.rsplit_once('.').expect("an address");
        run(
            rig,
            member,
            &format!("ip address add {network}.1/24 dev site"),
        );
        run(
            rig,
            "core",
            &format!("ip route add {network}.0/24 via {address}"),
        );
        at(&host, &format!("ip address add {own}/24 dev lan"));
    }
    at(&host, "ip link set lan up");
    at(&host, "ip route add default via 10.1.200.1");
    host
}

/// Captures the packets between `endpoints` while `action` runs, and returns for each packet
/// whether it was ESP.
fn encrypted(rig: &Rig, ends: (&str, IpAddr), act: impl FnOnce()) -> Vec<bool> {
    let recording = rig.record().expect("capture");
    act();
    let source: IpAddr = ends.0.parse().expect("an address");
    let seen = recording.finish().expect("capture");
    let between = seen
        .iter()
        .filter(|packet| packet.is_between(source, ends.1));
    between.map(|packet| packet.esp).collect()
}

fn policy() -> String {
    let text = std::fs::read_to_string(example("quickstart.yaml")).expect("example");
    let rule = "  rules:\n    - { name: video, action: Permit, protocol: UDP, source: 10.7.0.0/16, destination: 10.1.0.0/16, destinationPorts: [\"5004\"] }\n";
    let policy = text.replace("  rules:\n", rule);
    assert_ne!(policy, text);
    policy
}

#[test]
#[ignore = "needs root"]
fn a_gateway_serves_guests_fragments_translated_networks_and_other_sites() {
    let rig = Rig::up_text(&policy(), "gateway", Some(3)).expect("lab");
    let host = host_behind(&rig, "m-1");
    let address = |name: &str| IpAddr::from(rig.lab.node(name).expect("node").addresses.ipv4);
    let (gateway, peer, third) = (address("m-1"), address("m-2"), address("m-3"));
    let ping = |source: &str| at(&host, &format!("ping -c 2 -i 0.2 -w 60 -I {source} {peer}"));

    // The member detects automatically that it has become a gateway.
    let all = encrypted(&rig, (INSIDE, peer), || ping(INSIDE));
    assert!(all.len() >= 2 && all.iter().all(|esp| *esp), "{all:?}");
    let all = encrypted(&rig, (GUEST, peer), || ping(GUEST));
    assert!(all.len() >= 2 && !all.iter().any(|esp| *esp), "{all:?}");

    let receiver = rig.lab.node("m-2").expect("node").namespace.clone();
    let received = namespace::inside(&receiver, || {
        Ok(UdpSocket::bind("0.0.0.0:5004").expect("a port"))
    });
    let received = received.expect("a namespace");
    received.set_read_timeout(Some(LIMIT)).expect("a limit");
    let all = encrypted(&rig, (BY_PORT, peer), || {
        let own = SocketAddr::new(BY_PORT.parse().expect("an address"), 0);
        let bound = || Ok(UdpSocket::bind(own).expect("an address"));
        let sender = namespace::inside(&host.0, bound).expect("a namespace");
        sender.send_to(&[7; 4000], (peer, 5004)).expect("sent");
        let mut datagram = [0; 5000];
        assert_eq!(received.recv(&mut datagram).expect("a datagram"), 4000);
    });
    assert!(all.len() >= 3 && all.iter().all(|esp| *esp), "{all:?}");

    // Transit traffic between two other sites is forwarded unchanged.
    run(
        &rig,
        "core",
        &format!("ip route add {third}/32 via {gateway} table 99"),
    );
    run(&rig, "core", "ip rule add iif m-2 lookup 99");
    let forwarded = || -> u64 {
        let text = rig.run("m-1", &["cat", "/sys/class/net/eth0/statistics/tx_packets"]);
        text.expect("the tx_packets counter")
            .trim()
            .parse()
            .expect("a number")
    };
    let before = forwarded();
    run(&rig, "m-2", &format!("ping -c 2 -i 0.2 -w 60 {third}"));
    assert!(
        forwarded() >= before + 2,
        "the pings must pass through the gateway"
    );

    // Enable masquerading on the gateway's uplink while traffic is flowing.
    let mut others = Command::new("ip");
    others.args([
        "netns", "exec", &host.0, "ping", "-q", "-i", "0.01", "-I", INSIDE,
    ]);
    let mut others = others
        .arg(peer.to_string())
        .stdout(Stdio::null())
        .spawn()
        .expect("ping");
    let masquerade = "table ip natt { chain p { type nat hook postrouting priority 100; oifname eth0 masquerade; }; }";
    rig.run("m-1", &["nft", masquerade]).expect("rules");
    let all = encrypted(&rig, (INSIDE, peer), || ping(INSIDE));
    others.kill().expect("ping is still running");
    others.wait().expect("ping exits");
    assert!(all.len() >= 2 && all.iter().all(|esp| *esp), "{all:?}");
}
