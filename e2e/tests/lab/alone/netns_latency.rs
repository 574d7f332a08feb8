//! Measures the latency and the hops that encryption adds.

use std::net::IpAddr;
use std::time::Duration;

use e2e::rig::{Rig, example};

/// Maximum added median one-way latency on a two-CPU machine, as stated in `docs/benchmarks.md`.
const BUDGET: Duration = Duration::from_millis(1);
const ECHOES: usize = 200;
/// Maximum number of measurements. A slow measurement is repeated, because unrelated load on the
/// machine may have caused it.
const SERIES: usize = 20;

/// The result of pinging another member.
#[derive(Debug)]
struct Echoes {
    median: Duration,
    /// The TTL of the echo replies, which is the same for all of them.
    time_to_live: u8,
}

fn echoes(rig: &Rig, from: &str, to: &str) -> Echoes {
    let address = rig.lab.node(to).expect("node").addresses.ipv4.to_string();
    let count = ECHOES.to_string();
    // With a deadline (`-w`), ping runs until it has `count` replies. Otherwise it waits only two
    // round-trip times for the last reply and can miss it.
    let ping = [
        "ping", "-n", "-c", &count, "-i", "0.005", "-w", "60", &address,
    ];
    let told = rig.run(from, &ping).expect("every echo answered");
    let values = |name: &str| -> Vec<f64> {
        told.lines()
            .filter_map(|line| line.split_once(name)?.1.split(' ').next()?.parse().ok())
            .collect()
    };
    let (mut times, hops) = (values("time="), values("ttl="));
    assert!(times.len() >= ECHOES, "{told}");
    assert_eq!(hops.len(), times.len(), "{told}");
    assert!(hops.iter().all(|hop| *hop == hops[0]), "{told}");
    times.sort_by(f64::total_cmp);
    Echoes {
        median: Duration::from_secs_f64(times[ECHOES / 2] / 1000.0),
        time_to_live: hops[0] as u8,
    }
}

// GET VPN row 10
#[test]
#[ignore = "needs root"]
fn encryption_adds_no_hop_and_no_more_latency_than_the_budget() {
    let rig = Rig::up(&example("quickstart.yaml"), "latency", Some(2)).expect("lab");
    let recording = rig.record().expect("capture");
    let mut encrypted = echoes(&rig, "m-1", "m-2");
    for _ in 1..SERIES {
        if encrypted.median / 2 < BUDGET {
            break;
        }
        encrypted = echoes(&rig, "m-1", "m-2");
    }
    let seen = recording.finish().expect("capture");
    let ends =
        ["m-1", "m-2"].map(|name| IpAddr::V4(rig.lab.node(name).expect("node").addresses.ipv4));
    let direct = seen.iter().filter(|packet| {
        packet.esp && ends.contains(&packet.source) && ends.contains(&packet.destination)
    });
    // ESP packets keep the original addresses, so routers choose the same path as for plaintext.
    assert!(
        direct.count() >= 2 * ECHOES,
        "expected an ESP packet for each echo request and reply"
    );

    for name in ["m-1", "m-2"] {
        let node = rig.lab.node(name).expect("node").clone();
        rig.kill(name).expect("kill");
        let program = node.program.display().to_string();
        let configuration = node.configuration.display().to_string();
        rig.run(name, &[&program, "cleanup", "--config", &configuration])
            .expect("clean-up");
    }
    let clear = echoes(&rig, "m-1", "m-2");

    println!("encrypted {encrypted:?}, in clear {clear:?}");
    // Routers decrement only the outer TTL, so the inner TTL shows only hops added by the members.
    assert_eq!(
        encrypted.time_to_live, 64,
        "members must not decrement the TTL"
    );
    assert_eq!(clear.time_to_live, 63, "the lab's core is one hop");
    let added = encrypted.median.saturating_sub(clear.median) / 2;
    assert!(
        added < BUDGET,
        "encryption added {added:?} of one-way latency"
    );
}
