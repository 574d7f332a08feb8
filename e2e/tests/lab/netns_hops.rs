//! Checks that encryption adds no hop. `cargo xtask bench` measures the latency that it adds.

use std::net::IpAddr;

use e2e::rig::{Rig, example_path};

const PING_COUNT: usize = 20;

/// Pings a member, and returns the TTL that all echo replies have.
fn reply_ttl(rig: &Rig, from: &str, to: &str) -> u8 {
    let address = rig.lab.node(to).expect("node").addresses.ipv4.to_string();
    let count = PING_COUNT.to_string();
    // With a deadline (`-w`), ping runs until it has `count` replies. Otherwise it waits only two
    // round-trip times for the last reply and can miss it.
    let ping = ["ping", "-n", "-c", &count, "-i", "0.005", "-w", "60", &address];
    let output = rig.run(from, &ping).expect("every echo answered");
    let ttls: Vec<u8> = output
        .lines()
        .filter_map(|line| line.split_once("ttl=")?.1.split(' ').next()?.parse().ok())
        .collect();
    assert!(ttls.len() >= PING_COUNT, "{output}");
    assert!(ttls.iter().all(|ttl| *ttl == ttls[0]), "{output}");
    ttls[0]
}

// GET VPN row 10
#[test]
#[ignore = "needs root"]
fn encryption_adds_no_hop() {
    let rig = Rig::up(&example_path("quickstart.yaml"), "hops", Some(2)).expect("lab");
    let recording = e2e::wire::Recording::start(&rig.lab).expect("capture");
    let encrypted = reply_ttl(&rig, "m-1", "m-2");
    let packets = recording.finish().expect("capture");
    let endpoints =
        ["m-1", "m-2"].map(|name| IpAddr::V4(rig.lab.node(name).expect("node").addresses.ipv4));
    let direct = packets.iter().filter(|packet| {
        packet.esp && endpoints.contains(&packet.source) && endpoints.contains(&packet.destination)
    });
    // ESP packets keep the original addresses, so routers choose the same path as for plaintext.
    assert!(
        direct.count() >= 2 * PING_COUNT,
        "expected an ESP packet for each echo request and reply"
    );

    for name in ["m-1", "m-2"] {
        let node = rig.lab.node(name).expect("node").clone();
        rig.kill(name).expect("kill");
        let binary = node.program.display().to_string();
        let configuration = node.configuration.display().to_string();
        rig.run(name, &[&binary, "cleanup", "--config", &configuration]).expect("clean-up");
    }
    let plaintext = reply_ttl(&rig, "m-1", "m-2");

    // Routers decrement only the outer TTL, so the inner TTL shows only hops added by the members.
    assert_eq!(encrypted, 64, "members must not decrement the TTL");
    assert_eq!(plaintext, 63, "the lab's core is one hop");
}
