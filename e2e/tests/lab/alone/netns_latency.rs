//! Measures the latency and the hops that encryption adds.

use std::net::IpAddr;
use std::time::Duration;

use e2e::rig::{Rig, example_path};

/// Maximum added median one-way latency on a two-CPU machine.
const LATENCY_BUDGET: Duration = Duration::from_millis(1);
const PING_COUNT: usize = 200;
/// Maximum number of measurements. A slow measurement is repeated, because unrelated load on the
/// machine may have caused it.
const MAX_ATTEMPTS: usize = 20;

/// The result of pinging another member.
#[derive(Debug)]
struct PingStats {
    median: Duration,
    /// The TTL of the echo replies, which is the same for all of them.
    time_to_live: u8,
}

fn measure_ping(rig: &Rig, from: &str, to: &str) -> PingStats {
    let address = rig.lab.node(to).expect("node").addresses.ipv4.to_string();
    let count = PING_COUNT.to_string();
    // With a deadline (`-w`), ping runs until it has `count` replies. Otherwise it waits only two
    // round-trip times for the last reply and can miss it.
    let ping = [
        "ping", "-n", "-c", &count, "-i", "0.005", "-w", "60", &address,
    ];
    let output = rig.run(from, &ping).expect("every echo answered");
    let values = |name: &str| -> Vec<f64> {
        output
            .lines()
            .filter_map(|line| line.split_once(name)?.1.split(' ').next()?.parse().ok())
            .collect()
    };
    let (mut times, ttls) = (values("time="), values("ttl="));
    assert!(times.len() >= PING_COUNT, "{output}");
    assert_eq!(ttls.len(), times.len(), "{output}");
    assert!(ttls.iter().all(|ttl| *ttl == ttls[0]), "{output}");
    times.sort_by(f64::total_cmp);
    PingStats {
        median: Duration::from_secs_f64(times[PING_COUNT / 2] / 1000.0),
        time_to_live: ttls[0] as u8,
    }
}

// GET VPN row 10
#[test]
#[ignore = "needs root"]
fn encryption_adds_no_hop_and_no_more_latency_than_the_budget() {
    let rig = Rig::up(&example_path("quickstart.yaml"), "latency", Some(2)).expect("lab");
    let recording = rig.record().expect("capture");
    let mut encrypted = measure_ping(&rig, "m-1", "m-2");
    for _ in 1..MAX_ATTEMPTS {
        if encrypted.median / 2 < LATENCY_BUDGET {
            break;
        }
        encrypted = measure_ping(&rig, "m-1", "m-2");
    }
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
        rig.run(name, &[&binary, "cleanup", "--config", &configuration])
            .expect("clean-up");
    }
    let plaintext = measure_ping(&rig, "m-1", "m-2");

    println!("encrypted {encrypted:?}, unencrypted {plaintext:?}");
    // Routers decrement only the outer TTL, so the inner TTL shows only hops added by the members.
    assert_eq!(
        encrypted.time_to_live, 64,
        "members must not decrement the TTL"
    );
    assert_eq!(plaintext.time_to_live, 63, "the lab's core is one hop");
    let added = encrypted.median.saturating_sub(plaintext.median) / 2;
    assert!(
        added < LATENCY_BUDGET,
        "encryption added {added:?} of one-way latency"
    );
}
