//! Tests fail-close before the first registration: which traffic a member lets out, and that the
//! member can still register.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use e2e::rig::Rig;
use e2e::rig::resources::{encrypt_everything, with_members};
use e2e::wire::CapturedPacket;
use testbed::namespace;

const TIMEOUT: Duration = Duration::from_secs(120);
const TCP: u8 = 6;
const UDP: u8 = 17;
const ICMP: u8 = 1;

/// Kills all key servers and restarts all members, so that no member can register.
fn start_without_key_servers(rig: &mut Rig) {
    rig.kill_key_servers().expect("kill");
    let members: Vec<String> = rig.members().into_iter().map(|node| node.name).collect();
    for name in &members {
        rig.kill(name).expect("kill");
        rig.start(name).expect("start");
    }
    for name in &members {
        rig.start_until(name, "a failed registration attempt", |status| {
            let tried = status["groups"][0]["failedAttempts"].as_u64() > Some(0);
            status["guard"]["installed"] == true && tried
        })
        .expect("status");
    }
}

/// Sends UDP datagrams to ports 1 to 100, attempts three TCP connections, and sends pings.
fn send_mixed_packets(rig: &Rig, from: &str, to: IpAddr, rounds: usize) {
    let netns = rig.lab.node(from).expect("node").namespace.clone();
    namespace::run_in(&netns, || {
        let socket = UdpSocket::bind("0.0.0.0:0").expect("a socket");
        for _ in 0..rounds {
            for port in 1..=100 {
                // Ignore errors, because a send fails if the firewall drops the packet.
                let _result = socket.send_to(b"mixed", SocketAddr::new(to, port));
            }
        }
        for port in [22, 80, 443] {
            let address = SocketAddr::new(to, port);
            let _result = TcpStream::connect_timeout(&address, Duration::from_millis(200));
        }
        Ok(())
    })
    .expect("sent");
    let to = to.to_string();
    let _ping_result = rig.run(from, &["ping", "-c", "3", "-i", "0.2", "-W", "1", &to]);
}

/// Counts the packets from `source` by protocol and destination port, excluding link-level and IKE
/// traffic.
fn count_packets_from(packets: &[CapturedPacket], source: IpAddr) -> BTreeMap<(u8, u16), usize> {
    let mut counts = BTreeMap::new();
    for packet in
        packets.iter().filter(|packet| packet.source == source && packet.exchange.is_none())
    {
        let port = packet.ports.map_or(0, |(_, to)| to);
        *counts.entry((packet.protocol, port)).or_default() += 1;
    }
    counts
}

/// Returns whether a member's nftables ruleset has the `allowClear` rule for port 9, and whether it
/// has the final fail-close drop rule.
fn fail_close_rules_present(rig: &Rig, member: &str) -> (bool, bool) {
    let list = ["nft", "--stateless", "list", "ruleset"];
    let rules = test_support::read_until_stable(|| rig.run(member, &list).expect("rules"));
    let has_rule = |pattern: &str, verdict: &str| {
        let mut lines = rules.lines().map(str::trim_end);
        lines.any(|line| line.contains(pattern) && line.ends_with(verdict))
    };
    (has_rule("dport 9", "return"), has_rule("closed_outbound", "drop"))
}

// GET VPN rows 36, 158, 161, 163, 164, 167, 172
#[test]
#[ignore = "needs root"]
fn fail_closed_members_send_only_allowed_flows_and_fail_open_members_leak() {
    let closed = "  failClosed:\n    presets: []\n    allowClear:\n    - { name: discard, protocol: UDP, destinationPorts: [\"9\"] }\n    - { name: ssh, protocol: TCP, destinationPorts: [\"22\"] }\n";
    let members = [("closed", 2, closed), ("open", 3, "  failureMode: FailOpen\n")];
    let text = with_members(&encrypt_everything(), &members);
    let mut rig = Rig::up_from_yaml(&text, "closed", None).expect("lab");
    assert_eq!(fail_close_rules_present(&rig, "m-1"), (false, false), "registered");
    start_without_key_servers(&mut rig);
    assert_eq!(fail_close_rules_present(&rig, "m-1"), (true, true));
    let nodes = rig.members();
    let recording = e2e::wire::Recording::start(&rig.lab).expect("capture");
    // The first fail-closed member sends 10,000 datagrams, and every other member sends 200.
    for (index, node) in nodes.iter().enumerate() {
        let to = nodes[(index + 1) % nodes.len()].addresses.ipv4.into();
        let rounds = if index == 0 { 100 } else { 2 };
        send_mixed_packets(&rig, &node.name, to, rounds);
    }
    let packets = recording.finish().expect("capture");
    let mut leaking = Vec::new();
    for (index, node) in nodes.iter().enumerate() {
        let sent = count_packets_from(&packets, node.addresses.ipv4.into());
        let is_allowed = |kind: &(u8, u16)| [(UDP, 9), (TCP, 22)].contains(kind);
        let unexpected: Vec<_> = sent.keys().filter(|kind| !is_allowed(kind)).collect();
        if unexpected.is_empty() {
            let rounds = if index == 0 { 100 } else { 2 };
            assert_eq!(sent[&(UDP, 9)], rounds, "{}: {sent:?}", node.name);
            assert!(sent.contains_key(&(TCP, 22)), "{}: {sent:?}", node.name);
        } else {
            assert!(sent.contains_key(&(ICMP, 0)) && sent.contains_key(&(UDP, 80)));
            leaking.push(node.name.as_str());
        }
        let status = rig.member_status(&node.name).expect("status");
        assert_eq!(status["guard"]["closed"], index < 2, "{}", node.name);
        assert_eq!(status["guard"]["exposed"], index >= 2, "{}", node.name);
        // The member polls its nftables counters periodically, so the count may lag.
        let counted = || {
            let status = rig.member_status(&node.name)?;
            let count = status["guard"]["exposures"]["exposed_outbound"].as_u64();
            Ok((count.unwrap_or(0) >= 100).then_some(()))
        };
        if index >= 2 {
            Rig::wait_for("the exposure to be counted", TIMEOUT, counted).expect("count");
        }
    }
    assert_eq!(leaking, ["m-3", "m-4", "m-5"]);
}

/// Sends mixed packets from `m-1` to `m-2`, and asserts that none of them leaves `m-1`.
fn assert_nothing_leaves(rig: &Rig) {
    let address = |name: &str| IpAddr::from(rig.lab.node(name).expect("node").addresses.ipv4);
    let recording = e2e::wire::Recording::start(&rig.lab).expect("capture");
    send_mixed_packets(rig, "m-1", address("m-2"), 2);
    let packets = recording.finish().expect("capture");
    let sent = count_packets_from(&packets, address("m-1"));
    assert!(sent.is_empty(), "{sent:?}");
}

// GET VPN rows 115, 160, 166, 176
#[test]
#[ignore = "needs root"]
fn member_with_empty_allow_list_drops_everything_but_still_registers() {
    let empty = "  failClosed: { presets: [], allowClear: [] }\n";
    let text = with_members(&encrypt_everything(), &[("branch", 2, empty)]);
    let mut rig = Rig::up_from_yaml(&text, "emptylist", None)
        .expect("members register despite the empty allowClear list");
    assert_eq!(rig.ping_all().expect("ping"), (2, 2));
    let key_servers: Vec<String> = rig.lab.key_servers().map(|node| node.name.clone()).collect();
    start_without_key_servers(&mut rig);
    assert_nothing_leaves(&rig);
    // Once the key servers are back, the members can register through their own fail-close rules.
    for name in key_servers {
        rig.start(&name).expect("start");
    }
    for node in rig.members() {
        rig.heal(&node.name).expect("registered");
    }
    assert_eq!(rig.ping_all().expect("ping"), (2, 2));
    // `reregister --fresh` discards the keys, so the member fails closed again until it has
    // registered.
    rig.kill_key_servers().expect("kill");
    let node = rig.lab.node("m-1").expect("node");
    let binary = node.program.display().to_string();
    let configuration = node.configuration.display().to_string();
    rig.run("m-1", &[&binary, "reregister", "--fresh", "--config", &configuration])
        .expect("reregister succeeds");
    Rig::wait_for("the member to be closed", TIMEOUT, || {
        let status = rig.member_status("m-1")?;
        Ok((status["guard"]["closed"] == true).then_some(()))
    })
    .expect("closed");
    assert_nothing_leaves(&rig);
}
