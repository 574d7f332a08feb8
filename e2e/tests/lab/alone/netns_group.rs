//! Tests the core guarantees of a group, with real processes in network namespaces.
//!
//! `GETVPN_FULL=1` uses the larger rates and round counts of a release run instead of the CI
//! values.

use std::time::{Duration, Instant};

use crds::admin::request::RekeyRequest;
use crds::admin::status::ServerRole;
use e2e::rig::{Rig, example_path};
use nix::sys::signal::Signal;
use testbed::admin::LabAdminClient;
use testbed::network::{self, PartitionScope};

const TIMEOUT: Duration = Duration::from_secs(120);

fn ci_or_full(ci: u32, full: u32) -> u32 {
    if std::env::var_os("GETVPN_FULL").is_some() { full } else { ci }
}

/// Returns the test traffic rate in packets per second. It is far below what unoptimised builds
/// handle on a slow machine, so that queues stay short.
fn packet_rate() -> u32 {
    ci_or_full(2_000, 5_000)
}

// GET VPN rows 2, 126
#[test]
#[ignore = "needs root"]
fn twenty_members_reach_each_other_without_plaintext() {
    let rig = Rig::up(&example_path("quickstart.yaml"), "twenty", Some(20)).expect("lab");
    let watch = rig.start_audit().expect("capture");
    let (answered, pairs) = rig.ping_all().expect("ping");
    assert_eq!((answered, pairs), (380, 380));
    let audit = watch.finish().expect("capture");
    assert!(audit.has_passed_audit(), "{audit:?}");
    assert!(audit.esp_in_udp >= 760, "{audit:?}");
    // All members share the same SPIs, so the number of SAs does not depend on the number of
    // members.
    let spis = |name: &str| -> Vec<String> {
        let status = rig.member_status(name).expect("status");
        let keys = status["groups"][0]["trafficKeys"].as_array().expect("keys").clone();
        keys.iter().map(|key| key["spi"].as_str().expect("SPI").to_owned()).collect()
    };
    let first = spis("m-1");
    assert_eq!(first.len(), 2, "the current key and the staged one");
    for node in rig.members() {
        assert_eq!(spis(&node.name), first, "{}", node.name);
        // There is no per-peer interface either: only `eth0`, loopback and a single TUN device.
        let links = rig.run(&node.name, &["ip", "-brief", "link"]).expect("links");
        let mut names: Vec<&str> =
            links.lines().filter_map(|line| line.split(['@', ' ']).next()).collect();
        names.sort_unstable();
        assert_eq!(names, ["eth0", "getvpn0", "lo"], "{}", node.name);
    }
}

// GET VPN row 134
#[test]
#[ignore = "needs root"]
fn rekeys_under_traffic_lose_nothing() {
    // Use unscaled timers. A two-second activation delay leaves time for an election, but one
    // second does not.
    let rig = Rig::up(&example_path("quickstart.yaml"), "rekeys", Some(3)).expect("lab");
    let registrations = rig.registrations().expect("status");
    let watch = rig.start_audit().expect("capture");
    let traffic = rig.start_traffic("m-1", "m-2", packet_rate()).expect("traffic");
    let rounds = ci_or_full(10, 100);
    for round in 0..rounds {
        // Every fifth rekey also replaces the staged keys, and every seventh replaces the KEK.
        let request = RekeyRequest { replace: round % 5 == 4, key_encryption_key: round % 7 == 6 };
        rig.rekey_and_wait(&request).expect("rekey");
    }
    let report = traffic.stop().expect("traffic");
    let audit = watch.finish().expect("capture");
    println!("{rounds} rekeys, {report:?}, {audit:?}");
    assert_eq!(report.lost(), 0, "{report:?}");
    assert!(audit.has_passed_audit(), "{audit:?}");
    assert!(audit.spis >= rounds as usize, "{audit:?}");
    assert_eq!(
        rig.registrations().expect("status"),
        registrations,
        "no member should have registered again"
    );
}

/// A failure mode of the primary key server.
#[derive(Clone, Copy, Debug)]
enum PrimaryFailure {
    Killed,
    Frozen,
    Partitioned,
}

impl PrimaryFailure {
    const ALL: [Self; 3] = [Self::Killed, Self::Frozen, Self::Partitioned];

    fn inject(self, rig: &Rig, name: &str) -> anyhow::Result<()> {
        match self {
            Self::Killed => rig.kill(name),
            Self::Frozen => rig.send_signal(name, Signal::SIGSTOP),
            Self::Partitioned => {
                Ok(network::add_partition(&rig.lab.name, PartitionScope::Node(name))?)
            }
        }
    }

    fn recover(self, rig: &mut Rig, name: &str) -> anyhow::Result<()> {
        if matches!(self, Self::Frozen) {
            rig.send_signal(name, Signal::SIGCONT)?;
        }
        rig.heal(name)
    }
}

// GET VPN row 69
#[test]
#[ignore = "needs root"]
fn failover_elects_highest_priority_survivor_without_packet_loss() {
    // Use unscaled timers, because zero loss is only guaranteed if the activation delay is longer
    // than a failover.
    let mut rig = e2e::rig::up_scaled("quickstart.yaml", "failover", Some(2), "1").expect("lab");
    let admin = LabAdminClient::new(&rig.lab.name).expect("administrator");
    let registrations = rig.registrations().expect("status");
    let watch = rig.start_audit().expect("capture");
    let traffic = rig.start_traffic("m-1", "m-2", packet_rate()).expect("traffic");
    for round in 0..ci_or_full(3, 20) {
        let failure = PrimaryFailure::ALL[round as usize % 3];
        let (old_primary, _) = rig.primary().expect("primary");
        let survivors = rig.lab.key_servers().filter(|node| node.name != old_primary);
        let next = survivors.max_by_key(|node| node.priority).expect("others");
        let next = next.clone();
        failure.inject(&rig, &old_primary).expect("lost");
        Rig::wait_for(&format!("{} to lead", next.name), TIMEOUT, || {
            let status = admin.fetch_status(&next);
            Ok(status.is_ok_and(|status| status.role == ServerRole::Primary).then_some(()))
        })
        .expect("the survivor with the highest priority becomes primary");
        let accepted = rig.rekey_and_wait(&RekeyRequest::default());
        accepted.expect("every member accepts a rekey from the new primary");
        failure.recover(&mut rig, &old_primary).expect("heal");
    }
    let report = traffic.stop().expect("traffic");
    let audit = watch.finish().expect("capture");
    // Print the packet and drop counters to help diagnose any loss.
    for name in ["m-1", "m-2"] {
        let state = rig.member_status(name).expect("status");
        println!("{name}: {} {} {}", state["packets"], state["drops"], state["guard"]["drops"]);
    }
    assert_eq!(report.lost(), 0, "{report:?}");
    assert!(audit.has_passed_audit(), "{audit:?}");
    assert_eq!(
        rig.registrations().expect("status"),
        registrations,
        "no member should have registered again"
    );
}

#[test]
#[ignore = "needs root"]
fn killed_member_leaks_nothing_and_restarts_with_new_sender_id() {
    let mut rig = Rig::up(&example_path("quickstart.yaml"), "memberkill", Some(2)).expect("lab");
    let before = rig.member_status("m-1").expect("status")["groups"][0]["senderID"].clone();
    let watch = rig.start_audit().expect("capture");
    let traffic = rig.start_traffic("m-1", "m-2", packet_rate()).expect("traffic");
    Rig::wait_for("traffic", TIMEOUT, || Ok((traffic.received() > 1_000).then_some(())))
        .expect("traffic");
    rig.kill("m-1").expect("kill");
    let start = Instant::now();
    rig.heal("m-1").expect("heal");
    let recovery_time = start.elapsed();
    let received = traffic.received();
    Rig::wait_for("traffic again", TIMEOUT, || {
        Ok((traffic.received() > received + 1_000).then_some(()))
    })
    .expect("back");
    let report = traffic.stop().expect("traffic");
    let audit = watch.finish().expect("capture");
    let after = rig.member_status("m-1").expect("status")["groups"][0]["senderID"].clone();
    println!("back after {recovery_time:?}; {report:?}; {audit:?}");
    assert!(audit.has_passed_audit(), "{audit:?}");
    assert_ne!(before, after);
}

#[test]
#[ignore = "needs root"]
fn evicted_member_cannot_decrypt_new_traffic_and_others_lose_nothing() {
    let rig = Rig::up(&example_path("quickstart.yaml"), "evict", Some(4)).expect("lab");
    let remaining_registrations = || -> u64 {
        ["m-1", "m-2", "m-3"]
            .iter()
            .map(|name| {
                rig.member_status(name).expect("status")["groups"][0]["registrations"]
                    .as_u64()
                    .unwrap_or(0)
            })
            .sum()
    };
    let registrations = remaining_registrations();
    let remaining_traffic = rig.start_traffic("m-1", "m-2", packet_rate()).expect("traffic");
    let evicted_traffic = rig.start_traffic("m-3", "m-4", 1_000).expect("traffic");
    Rig::wait_for("traffic", TIMEOUT, || Ok((evicted_traffic.received() > 500).then_some(())))
        .expect("traffic");
    let old = rig.active_spi("m-1").expect("status");
    let start = Instant::now();
    rig.evict("m-4").expect("evict");
    Rig::wait_for("a new key", TIMEOUT, || Ok((rig.active_spi("m-3")? != old).then_some(())))
        .expect("new key");
    let switched = start.elapsed();
    let sent = evicted_traffic.sent();
    Rig::wait_for("traffic with the new key", TIMEOUT, || {
        Ok((evicted_traffic.sent() > sent + 1_000).then_some(()))
    })
    .expect("traffic");
    let report = remaining_traffic.stop().expect("traffic");
    let evicted_report = evicted_traffic.stop().expect("traffic");
    println!(
        "new key after {switched:?}; the evicted member: {evicted_report:?}; others: {report:?}"
    );
    assert!(
        evicted_report.received < sent + 50,
        "the evicted member decrypted packets after the key switch ({sent} were sent before it): {evicted_report:?}"
    );
    assert_eq!(report.lost(), 0, "{report:?}");
    assert_eq!(
        remaining_registrations(),
        registrations,
        "no other member should have registered again"
    );
}
