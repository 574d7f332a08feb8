//! Tests members as site gateways: redundant gateways, upstream NAT and multiple interfaces.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use e2e::rig::{Rig, example};
use e2e::wire::Seen;
use kubectl_getvpn::cluster::diagnosis;

const LIMIT: Duration = Duration::from_secs(120);

/// Runs a space-separated command line on a lab node or in the core.
fn run(rig: &Rig, node: &str, line: &str) {
    let words: Vec<&str> = line.split(' ').collect();
    rig.run(node, &words).expect(line);
}

/// Turns the node `host` into a plain host that is connected to each of `members` by its own veth
/// pair.
fn host_behind(rig: &mut Rig, host: &str, members: &[&str]) {
    let node = rig.lab.node(host).expect("node").clone();
    rig.kill(host).expect("kill");
    let program = node.program.display().to_string();
    let configuration = node.configuration.display().to_string();
    rig.run(host, &[&program, "cleanup", "--config", &configuration])
        .expect("clean-up");
    run(rig, "core", &format!("ip link delete {host}"));
    run(
        rig,
        host,
        &format!("ip address add {}/32 dev lo", node.addresses.ipv4),
    );
    for (index, member) in members.iter().enumerate() {
        run(rig, member, "sysctl -qw net.ipv4.ip_forward=1");
        run(
            rig,
            member,
            &format!(
                "ip link add site type veth peer name to-{index} netns {}",
                node.namespace
            ),
        );
        run(
            rig,
            member,
            &format!("ip address add 192.0.2.{}/30 dev site", 4 * index + 1),
        );
        run(rig, member, "ip link set site up");
        run(
            rig,
            host,
            &format!("ip address add 192.0.2.{}/30 dev to-{index}", 4 * index + 2),
        );
        run(rig, host, &format!("ip link set to-{index} up"));
        let way = format!("via 192.0.2.{} dev site", 4 * index + 2);
        run(
            rig,
            member,
            &format!("ip route add {}/32 {way}", node.addresses.ipv4),
        );
        // Restart the member, so that it detects at startup that it is a gateway.
        rig.kill(member).expect("kill");
        rig.heal(member).expect("heal");
    }
    let cables = (0..members.len()).map(|index| format!("to-{index}"));
    for setting in std::iter::once("all".to_owned()).chain(cables) {
        run(
            rig,
            host,
            &format!("sysctl -qw net.ipv4.conf.{setting}.rp_filter=0"),
        );
    }
}

// GET VPN rows 3, 6
#[test]
#[ignore = "needs root"]
fn when_one_way_into_a_site_is_cut_traffic_goes_on_by_the_other_and_nobody_registers() {
    let mut rig = Rig::up(&example("quickstart.yaml"), "sites", Some(4)).expect("lab");
    host_behind(&mut rig, "m-4", &["m-1", "m-2"]);
    let address = |name: &str| rig.lab.node(name).expect("node").addresses.ipv4;
    let (first, second, host) = (address("m-1"), address("m-2"), address("m-4"));
    run(&rig, "core", &format!("ip route add {host}/32 via {first}"));
    let registrations =
        |name: &str| rig.member(name).expect("status")["groups"][0]["registrations"].clone();
    let before = ["m-1", "m-2", "m-3"].map(registrations);
    let received = |name: &str| rig.member(name).expect("status")["packets"]["received"].as_u64();
    // The packet counters lag slightly behind forwarding, so poll.
    let passed_on = |name: &str, count: u64| {
        Rig::wait_for(
            &format!("{name} to count the forwarded packets"),
            LIMIT,
            || Ok((received(name) >= Some(count)).then_some(())),
        )
        .expect("counted");
    };
    let watch = rig.watch().expect("capture");
    let traffic = rig.traffic("m-3", "m-4", 1_000).expect("traffic");
    Rig::wait_for("traffic through the first gateway", LIMIT, || {
        Ok((traffic.received() > 500).then_some(()))
    })
    .expect("traffic");
    passed_on("m-1", 500);
    assert_eq!(received("m-2"), Some(0));
    // Take down the first gateway's uplink, and reroute through the second gateway.
    let cut = Instant::now();
    run(&rig, "core", "ip link set m-1 down");
    run(
        &rig,
        "core",
        &format!("ip route replace {host}/32 via {second}"),
    );
    let converged = cut.elapsed();
    let already = traffic.received();
    Rig::wait_for("traffic through the second gateway", LIMIT, || {
        Ok((traffic.received() > already + 1_000).then_some(()))
    })
    .expect("traffic");
    passed_on("m-2", 1_000);
    let report = traffic.stop().expect("traffic");
    let audit = watch.finish().expect("capture");
    println!("{report:?} {audit:?}");
    // The traffic rate is one packet per millisecond.
    let without_a_way = u64::try_from(converged.as_millis()).expect("a short time");
    assert!(
        report.lost() < without_a_way + 500,
        "only packets in flight or sent during the outage may be lost: {converged:?}, {report:?}"
    );
    assert!(audit.is_clean(), "{audit:?}");
    let after = ["m-1", "m-2", "m-3"].map(registrations);
    assert_eq!(after, before, "no member should have registered again");
}

/// Pings the member `m-2` from the host `m-4`, whose packets are source-NATed before they reach the
/// gateway `m-1`. Returns the captured packets and the status of `m-1`.
fn talk_through_translation(
    text: &str,
    name: &str,
    answered: bool,
) -> (Vec<Seen>, serde_json::Value) {
    let mut rig = Rig::up_text(text, name, Some(4)).expect("lab");
    host_behind(&mut rig, "m-4", &["m-1"]);
    let address = |name: &str| rig.lab.node(name).expect("node").addresses.ipv4;
    let (gateway, peer, host) = (address("m-1"), address("m-2"), address("m-4"));
    run(
        &rig,
        "core",
        &format!("ip route add {TRANSLATED}/32 via {gateway}"),
    );
    run(
        &rig,
        "m-4",
        &format!("ip route add {peer}/32 via 192.0.2.1 src {host}"),
    );
    let translation = format!(
        "table ip translator {{ chain out {{ type nat hook postrouting priority srcnat; ip saddr {host} snat to {TRANSLATED}; }}; }}"
    );
    rig.run("m-4", &["nft", &translation]).expect("translator");
    let recording = rig.record().expect("capture");
    let count = ECHOES.to_string();
    // With a deadline (`-w`), ping runs until it has `count` replies. Without a deadline, it sends
    // exactly `count` requests.
    let end = if answered { ["-w", "60"] } else { ["-W", "1"] };
    let ping = ["ping", "-c", &count, "-i", "0.2", end[0], end[1]];
    // Ignore the ping result, because only the captured packets matter.
    let _ = rig.run("m-4", &[&ping[..], &[&peer.to_string()]].concat());
    let seen = recording.finish().expect("capture");
    let translated: IpAddr = TRANSLATED.parse().expect("an address");
    let theirs = seen
        .into_iter()
        .filter(|packet| {
            packet.is_between(translated, peer.into()) || packet.is_between(peer.into(), translated)
        })
        .collect();
    (theirs, rig.member("m-1").expect("status"))
}

const TRANSLATED: &str = "192.0.2.2";
const ECHOES: usize = 5;

// GET VPN rows 123, 231
#[test]
#[ignore = "needs root"]
fn addresses_translated_before_the_member_are_named_when_no_permit_covers_them_and_encrypted_when_one_does()
 {
    let text = std::fs::read_to_string(example("quickstart.yaml")).expect("example");
    let (seen, status) = talk_through_translation(&text, "untranslated", false);
    assert!(!seen.iter().any(|packet| packet.esp), "{seen:?}");
    let findings = diagnosis::diagnose(&diagnosis::Snapshot {
        members: vec![("m-1".to_owned(), status)],
        ..diagnosis::Snapshot::default()
    });
    let named = findings
        .iter()
        .find(|finding| finding.reason == "UnmatchedSource")
        .unwrap_or_else(|| panic!("no such finding: {findings:?}"));
    assert!(named.message.starts_with("5 packets"), "{named:?}");
    assert!(named.message.contains(TRANSLATED), "{named:?}");
    assert!(named.remedy.contains("permit the translated"), "{named:?}");

    let permitted = text.replace(
        "  rules:\n",
        "  rules:\n    - name: translated\n      action: Permit\n      source: 192.0.2.0/24\n      destination: 10.1.0.0/16\n",
    );
    assert_ne!(permitted, text);
    let (seen, status) = talk_through_translation(&permitted, "translated", true);
    assert!(seen.len() >= 2 * ECHOES, "{seen:?}");
    assert!(seen.iter().all(|packet| packet.esp), "{seen:?}");
    assert_eq!(status["guard"]["unmatched"]["unmatched_outbound"], 0);
}

/// Adds a veth pair between a member and the core. In `network`, the member gets address .2 and the
/// core gets .1.
fn further_cable(rig: &Rig, member: &str, name: &str, network: &str) {
    let namespace = rig.lab.node(member).expect("node").namespace.clone();
    let at_core = format!("{member}-{name}");
    run(
        rig,
        "core",
        &format!("ip link add {at_core} type veth peer name {name} netns {namespace}"),
    );
    run(
        rig,
        "core",
        &format!("ip address add {network}.1/24 dev {at_core}"),
    );
    run(rig, "core", &format!("ip link set {at_core} up"));
    run(
        rig,
        member,
        &format!("ip address add {network}.2/24 dev {name}"),
    );
    run(rig, member, &format!("ip link set {name} up"));
}

// GET VPN row 150
#[test]
#[ignore = "needs root"]
fn both_named_interfaces_encrypt_and_a_third_one_stays_clear() {
    let mut rig = Rig::up(&example("quickstart.yaml"), "interfaces", Some(3)).expect("lab");
    rig.kill("m-1").expect("kill");
    further_cable(&rig, "m-1", "eth1", "10.1.101");
    further_cable(&rig, "m-1", "eth2", "10.1.102");
    let address = |name: &str| rig.lab.node(name).expect("node").addresses.ipv4;
    let (second, third) = (address("m-2"), address("m-3"));
    // Route `m-2` through `eth1`. `m-3` is still reached through `eth0`.
    run(
        &rig,
        "m-1",
        &format!("ip route add {second}/32 via 10.1.101.1 dev eth1"),
    );
    let node = rig.lab.node("m-1").expect("node").clone();
    let text = std::fs::read_to_string(&node.configuration).expect("configuration");
    let lines: Vec<String> = text
        .lines()
        .flat_map(|line| {
            let further = line.trim() == "- eth0";
            let copy = further.then(|| line.replace("eth0", "eth1"));
            std::iter::once(line.to_owned()).chain(copy)
        })
        .collect();
    assert_eq!(lines.len(), text.lines().count() + 1, "{text}");
    std::fs::write(&node.configuration, lines.join("\n")).expect("written");
    rig.heal("m-1").expect("registered");
    let recording = rig.record().expect("capture");
    // With a deadline (`-w`), ping waits for both replies. Otherwise it could succeed while the
    // second request is still queued in the member.
    let ping = |to: &str| rig.run("m-1", &["ping", "-c", "2", "-i", "0.2", "-w", "60", to]);
    let left_by = |interface: &str| -> u64 {
        let file = format!("/sys/class/net/{interface}/statistics/tx_packets");
        let text = rig
            .run("m-1", &["cat", &file])
            .expect("the tx_packets counter");
        text.trim().parse().expect("a number")
    };
    let before = left_by("eth1");
    ping(&second.to_string()).expect("by the second interface");
    assert!(
        left_by("eth1") >= before + 2,
        "the pings must leave through eth1"
    );
    let before = left_by("eth0");
    ping(&third.to_string()).expect("by the first interface");
    assert!(
        left_by("eth0") >= before + 2,
        "the pings must leave through eth0"
    );
    ping("10.1.102.1").expect("ping through the unprotected interface succeeds");
    let seen = recording.finish().expect("capture");
    let sent = |to: IpAddr| -> Vec<&Seen> {
        seen.iter()
            .filter(|packet| packet.destination == to)
            .collect()
    };
    for to in [second, third] {
        let packets = sent(to.into());
        assert!(packets.len() >= 2, "{to}");
        assert!(packets.iter().all(|packet| packet.esp), "{packets:?}");
    }
    let clear = sent("10.1.102.1".parse().expect("an address"));
    assert!(clear.len() >= 2);
    assert!(
        clear
            .iter()
            .all(|packet| !packet.esp && packet.protocol == 1)
    );
}
