//! Tests members as site gateways: redundant gateways, upstream NAT and multiple interfaces.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use e2e::rig::{Rig, example_path};
use e2e::wire::CapturedPacket;
use kubectl_getvpn::cluster::diagnosis;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Runs a space-separated command line on a lab node or in the core.
fn run(rig: &Rig, node: &str, line: &str) {
    let args: Vec<&str> = line.split(' ').collect();
    rig.run(node, &args).expect(line);
}

/// Turns the node `host` into a plain host that is connected to each of `members` by its own veth
/// pair.
fn convert_to_site_host(rig: &mut Rig, host: &str, members: &[&str]) {
    let node = rig.lab.node(host).expect("node").clone();
    rig.kill(host).expect("kill");
    let binary = node.program.display().to_string();
    let configuration = node.configuration.display().to_string();
    rig.run(host, &[&binary, "cleanup", "--config", &configuration]).expect("clean-up");
    run(rig, "core", &format!("ip link delete {host}"));
    run(rig, host, &format!("ip address add {}/32 dev lo", node.addresses.ipv4));
    for (index, member) in members.iter().enumerate() {
        run(rig, member, "sysctl -qw net.ipv4.ip_forward=1");
        run(
            rig,
            member,
            &format!("ip link add site type veth peer name to-{index} netns {}", node.namespace),
        );
        run(rig, member, &format!("ip address add 192.0.2.{}/30 dev site", 4 * index + 1));
        run(rig, member, "ip link set site up");
        run(rig, host, &format!("ip address add 192.0.2.{}/30 dev to-{index}", 4 * index + 2));
        run(rig, host, &format!("ip link set to-{index} up"));
        let next_hop = format!("via 192.0.2.{} dev site", 4 * index + 2);
        run(rig, member, &format!("ip route add {}/32 {next_hop}", node.addresses.ipv4));
        // Restart the member, so that it detects at startup that it is a gateway.
        rig.kill(member).expect("kill");
        rig.heal(member).expect("heal");
    }
    let links = (0..members.len()).map(|index| format!("to-{index}"));
    for setting in std::iter::once("all".to_owned()).chain(links) {
        run(rig, host, &format!("sysctl -qw net.ipv4.conf.{setting}.rp_filter=0"));
    }
}

/// Pings the member `m-2` from the host `m-4`, whose packets are source-NATed before they reach the
/// gateway `m-1`. Returns the captured packets and the status of `m-1`.
fn ping_through_snat(
    text: &str,
    name: &str,
    expect_replies: bool,
) -> (Vec<CapturedPacket>, serde_json::Value) {
    let mut rig = Rig::up_from_yaml(text, name, Some(4)).expect("lab");
    convert_to_site_host(&mut rig, "m-4", &["m-1"]);
    let address = |name: &str| rig.lab.node(name).expect("node").addresses.ipv4;
    let gateway = address("m-1");
    let peer = address("m-2");
    let host = address("m-4");
    run(&rig, "core", &format!("ip route add {SNAT_ADDRESS}/32 via {gateway}"));
    run(&rig, "m-4", &format!("ip route add {peer}/32 via 192.0.2.1 src {host}"));
    let translation = format!(
        "table ip translator {{ chain leaving {{ type nat hook postrouting priority srcnat; ip saddr {host} snat to {SNAT_ADDRESS}; }}; }}"
    );
    rig.run("m-4", &["nft", &translation]).expect("translator");
    let recording = e2e::wire::Recording::start(&rig.lab).expect("capture");
    let count = PING_COUNT.to_string();
    // With a deadline (`-w`), ping runs until it has `count` replies. Without a deadline, it sends
    // exactly `count` requests.
    let timeout_args = if expect_replies { ["-w", "60"] } else { ["-W", "1"] };
    let ping = ["ping", "-c", &count, "-i", "0.2", timeout_args[0], timeout_args[1]];
    // Ignore the ping result, because only the captured packets matter.
    let _ = rig.run("m-4", &[&ping[..], &[&peer.to_string()]].concat());
    let captured = recording.finish().expect("capture");
    let translated: IpAddr = SNAT_ADDRESS.parse().expect("an address");
    let translated_packets = captured
        .into_iter()
        .filter(|packet| {
            packet.is_between(translated, peer.into()) || packet.is_between(peer.into(), translated)
        })
        .collect();
    (translated_packets, rig.member_status("m-1").expect("status"))
}

const SNAT_ADDRESS: &str = "192.0.2.2";
const PING_COUNT: usize = 5;

// GET VPN rows 123, 231
#[test]
#[ignore = "needs root"]
fn snat_source_is_diagnosed_without_permit_rule_and_encrypted_with_it() {
    let text = std::fs::read_to_string(example_path("quickstart.yaml")).expect("example");
    let (captured, status) = ping_through_snat(&text, "untranslated", false);
    assert!(!captured.iter().any(|packet| packet.esp), "{captured:?}");
    let findings = diagnosis::diagnose(&diagnosis::NamespaceSnapshot {
        members: vec![("m-1".to_owned(), status)],
        ..diagnosis::NamespaceSnapshot::default()
    });
    let unmatched = findings
        .iter()
        .find(|finding| finding.reason == "UnmatchedSource")
        .unwrap_or_else(|| panic!("no such finding: {findings:?}"));
    assert!(unmatched.message.starts_with("5 packets"), "{unmatched:?}");
    assert!(unmatched.message.contains(SNAT_ADDRESS), "{unmatched:?}");
    assert!(unmatched.remedy.contains("permit the translated"), "{unmatched:?}");

    let permitted = text.replace(
        "  rules:\n",
        "  rules:\n    - name: translated\n      action: Permit\n      source: 192.0.2.0/24\n      destination: 10.1.0.0/16\n",
    );
    assert_ne!(permitted, text);
    let (captured, status) = ping_through_snat(&permitted, "translated", true);
    assert!(captured.len() >= 2 * PING_COUNT, "{captured:?}");
    assert!(captured.iter().all(|packet| packet.esp), "{captured:?}");
    assert_eq!(status["guard"]["unmatched"]["unmatched_outbound"], 0);
}

/// Adds a veth pair between a member and the core. In `network`, the member gets address .2 and the
/// core gets .1.
fn add_uplink(rig: &Rig, member: &str, name: &str, network: &str) {
    let namespace = rig.lab.node(member).expect("node").namespace.clone();
    let core_interface = format!("{member}-{name}");
    run(
        rig,
        "core",
        &format!("ip link add {core_interface} type veth peer name {name} netns {namespace}"),
    );
    run(rig, "core", &format!("ip address add {network}.1/24 dev {core_interface}"));
    run(rig, "core", &format!("ip link set {core_interface} up"));
    run(rig, member, &format!("ip address add {network}.2/24 dev {name}"));
    run(rig, member, &format!("ip link set {name} up"));
}

// GET VPN row 150
#[test]
#[ignore = "needs root"]
fn only_configured_interfaces_encrypt() {
    let mut rig = Rig::up(&example_path("quickstart.yaml"), "interfaces", Some(3)).expect("lab");
    rig.kill("m-1").expect("kill");
    add_uplink(&rig, "m-1", "eth1", "10.1.101");
    add_uplink(&rig, "m-1", "eth2", "10.1.102");
    let address = |name: &str| rig.lab.node(name).expect("node").addresses.ipv4;
    let second = address("m-2");
    let third = address("m-3");
    // Route `m-2` through `eth1`. `m-3` is still reached through `eth0`.
    run(&rig, "m-1", &format!("ip route add {second}/32 via 10.1.101.1 dev eth1"));
    let node = rig.lab.node("m-1").expect("node").clone();
    let text = std::fs::read_to_string(&node.configuration).expect("configuration");
    let lines: Vec<String> = text
        .lines()
        .flat_map(|line| {
            let is_eth0 = line.trim() == "- eth0";
            let copy = is_eth0.then(|| line.replace("eth0", "eth1"));
            std::iter::once(line.to_owned()).chain(copy)
        })
        .collect();
    assert_eq!(lines.len(), text.lines().count() + 1, "{text}");
    std::fs::write(&node.configuration, lines.join("\n")).expect("written");
    rig.heal("m-1").expect("registered");
    let recording = e2e::wire::Recording::start(&rig.lab).expect("capture");
    // With a deadline (`-w`), ping waits for both replies. Otherwise it could succeed while the
    // second request is still queued in the member.
    let ping = |to: &str| rig.run("m-1", &["ping", "-c", "2", "-i", "0.2", "-w", "60", to]);
    let tx_packets = |interface: &str| -> u64 {
        let file = format!("/sys/class/net/{interface}/statistics/tx_packets");
        let text = rig.run("m-1", &["cat", &file]).expect("the tx_packets counter");
        text.trim().parse().expect("a number")
    };
    let before = tx_packets("eth1");
    ping(&second.to_string()).expect("by the second interface");
    assert!(tx_packets("eth1") >= before + 2, "the pings must leave through eth1");
    let before = tx_packets("eth0");
    ping(&third.to_string()).expect("by the first interface");
    assert!(tx_packets("eth0") >= before + 2, "the pings must leave through eth0");
    ping("10.1.102.1").expect("ping through the unprotected interface succeeds");
    let captured = recording.finish().expect("capture");
    let sent = |to: IpAddr| -> Vec<&CapturedPacket> {
        captured.iter().filter(|packet| packet.destination == to).collect()
    };
    for to in [second, third] {
        let packets = sent(to.into());
        assert!(packets.len() >= 2, "{to}");
        assert!(packets.iter().all(|packet| packet.esp), "{packets:?}");
    }
    let plaintext = sent("10.1.102.1".parse().expect("an address"));
    assert!(plaintext.len() >= 2);
    assert!(plaintext.iter().all(|packet| !packet.esp && packet.protocol == 1));
}

mod alone {
    use super::*;

    // GET VPN rows 3, 6
    #[test]
    #[ignore = "needs root"]
    fn site_traffic_fails_over_to_second_gateway_without_reregistration() {
        let mut rig = Rig::up(&example_path("quickstart.yaml"), "sites", Some(4)).expect("lab");
        convert_to_site_host(&mut rig, "m-4", &["m-1", "m-2"]);
        let address = |name: &str| rig.lab.node(name).expect("node").addresses.ipv4;
        let first = address("m-1");
        let second = address("m-2");
        let host = address("m-4");
        run(&rig, "core", &format!("ip route add {host}/32 via {first}"));
        let registrations = |name: &str| {
            rig.member_status(name).expect("status")["groups"][0]["registrations"].clone()
        };
        let before = ["m-1", "m-2", "m-3"].map(registrations);
        let received =
            |name: &str| rig.member_status(name).expect("status")["packets"]["received"].as_u64();
        // The packet counters lag slightly behind forwarding, so poll.
        let wait_for_count = |name: &str, count: u64| {
            Rig::wait_for(&format!("{name} to count the forwarded packets"), TIMEOUT, || {
                Ok((received(name) >= Some(count)).then_some(()))
            })
            .expect("counted");
        };
        let watch = rig.start_audit().expect("capture");
        let traffic = rig.start_traffic("m-3", "m-4", 1_000).expect("traffic");
        Rig::wait_for("traffic through the first gateway", TIMEOUT, || {
            Ok((traffic.received() > 500).then_some(()))
        })
        .expect("traffic");
        wait_for_count("m-1", 500);
        assert_eq!(received("m-2"), Some(0));
        // Take down the first gateway's uplink, and reroute through the second gateway.
        let link_down_at = Instant::now();
        run(&rig, "core", "ip link set m-1 down");
        run(&rig, "core", &format!("ip route replace {host}/32 via {second}"));
        let converged = link_down_at.elapsed();
        let received_before = traffic.received();
        Rig::wait_for("traffic through the second gateway", TIMEOUT, || {
            Ok((traffic.received() > received_before + 1_000).then_some(()))
        })
        .expect("traffic");
        wait_for_count("m-2", 1_000);
        let report = traffic.stop().expect("traffic");
        let audit = watch.finish().expect("capture");
        println!("{report:?} {audit:?}");
        // The traffic rate is one packet per millisecond.
        let sent_during_outage = u64::try_from(converged.as_millis()).expect("a short time");
        assert!(
            report.lost() < sent_during_outage + 500,
            "only packets in flight or sent during the outage may be lost: {converged:?}, {report:?}"
        );
        assert!(audit.has_passed_audit(), "{audit:?}");
        let after = ["m-1", "m-2", "m-3"].map(registrations);
        assert_eq!(after, before, "no member should have registered again");
    }
}
