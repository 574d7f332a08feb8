//! Checks that running members keep forwarding traffic when getvpn or Kubernetes components are
//! killed.

use std::process::Command;
use std::time::Duration;

use e2e::cluster::{
    Cluster, ClusterWatch, Namespace, PodNetwork, SYSTEM, group, member_pod, pod_process,
};
use e2e::traffic::{Plan, Report, Traffic};
use e2e_cluster::record::{Process, Records};
use serde_json::Value;

use crate::NODES;

const LIMIT: Duration = Duration::from_secs(400);

/// Returns the duration of the API server outage: 45 seconds, or ten minutes with `GETVPN_FULL`.
fn api_server_away() -> Duration {
    let full = std::env::var_os("GETVPN_FULL").is_some();
    Duration::from_secs(if full { 600 } else { 45 })
}

struct Pair<'a> {
    cluster: &'a Cluster,
    space: Namespace<'a>,
    networks: [PodNetwork; 2],
    addresses: [std::net::IpAddr; 2],
}

impl<'a> Pair<'a> {
    fn new(cluster: &'a Cluster) -> Self {
        let space = Namespace::new(cluster, "e2e-disruption").expect("a namespace");
        space.apply(&group("wan", 3)).expect("applied");
        space.group_ready("wan", LIMIT).expect("key servers");
        for (pod, node) in [("left", NODES[0]), ("right", NODES[1])] {
            space
                .apply(&member_pod(pod, "wan", node, &["sleep", "86400"], ""))
                .expect("applied");
        }
        let addresses = ["left", "right"].map(|pod| space.pod_ready(pod, LIMIT).expect("ready"));
        let networks = ["left", "right"]
            .map(|pod| PodNetwork::of(cluster, &space.name, pod).expect("its network"));
        Self {
            cluster,
            space,
            networks,
            addresses,
        }
    }

    fn traffic(&self) -> Traffic {
        Traffic::start(&Plan {
            from: (self.networks[0].name.clone(), self.addresses[0]),
            to: (self.networks[1].name.clone(), self.addresses[1]),
            port: 7000,
            rate: 500,
            size: 200,
        })
        .expect("traffic")
    }

    /// Sends traffic while `disrupt` runs, and returns the traffic report.
    fn while_broken(&self, what: &str, act: impl FnOnce()) -> Report {
        let traffic = self.traffic();
        act();
        let report = traffic.stop().expect("a report");
        println!("{what}: {report:?}");
        report
    }

    fn ready(&self) {
        Cluster::wait_for("three of three key servers", LIMIT, || {
            let object = self.space.json(&["getvpngroup", "wan"])?;
            let summary = &object["status"]["keyServers"]["summary"];
            Ok((*summary == "3/3").then_some(()))
        })
        .expect("all key servers serve");
        self.space
            .group_ready("wan", LIMIT)
            .expect("the group recovers");
        self.cluster
            .rolled_out(SYSTEM, "deployment/getvpn-operator", LIMIT)
            .expect("the operator recovers");
    }

    fn primary(&self) -> String {
        Cluster::wait_for("a primary", LIMIT, || {
            let object = self.space.json(&["getvpngroup", "wan"])?;
            let primary = object["status"]["keyServers"]["primary"].as_str();
            Ok(primary.map(str::to_owned))
        })
        .expect("a primary")
    }
}

/// Returns the total restart count of a pod's containers, or `None` while any container is not
/// ready.
fn restarts(pod: &Value) -> Option<u64> {
    let containers = pod["status"]["containerStatuses"].as_array()?;
    let counts = containers.iter().map(|container| {
        let count = container["restartCount"].as_u64();
        count.filter(|_| container["ready"] == true)
    });
    counts.sum()
}

/// Looks up the cluster process called `name` on `machine`.
pub(crate) fn process(cluster: &Cluster, name: &str, machine: &str) -> Process {
    let records = Records::read(&cluster.place.state).expect("records");
    let process = records.find(name, Some(machine));
    process
        .unwrap_or_else(|| panic!("no {name} on {machine}: {:?}", records.all()))
        .clone()
}

/// Restarts the cluster processes that are not running, as a service manager would.
pub(crate) fn start_what_is_missing() {
    // Run the xtask binary directly, because `cargo xtask` would wait for the lints that run
    // concurrently.
    let running = std::env::current_exe().expect("the path of the test binary");
    let xtask = running.with_file_name("../xtask");
    let status = Command::new(xtask)
        .args(["cluster", "up"])
        .status()
        .expect("xtask");
    assert!(status.success());
}

pub(crate) fn signal(process: i32, signal: &str) {
    let sent = Command::new("kill")
        .args([signal, &process.to_string()])
        .status()
        .expect("kill");
    assert!(sent.success());
}

/// Resumes a stopped process and its parent `nsenter`, which stops whenever its child does.
pub(crate) fn go_on(process: i32) {
    let stat =
        std::fs::read_to_string(format!("/proc/{process}/stat")).expect("the process exists");
    let (_, fields) = stat.rsplit_once(") ").expect("a state");
    let parent = fields.split(' ').nth(1).expect("a parent");
    signal(parent.parse().expect("a number"), "-CONT");
    signal(process, "-CONT");
}

#[test]
#[ignore = "needs a cluster"]
fn members_go_on_whatever_is_killed_and_everything_comes_back() {
    let cluster = Cluster::running().expect("a cluster");
    let pair = Pair::new(&cluster);
    let watch = ClusterWatch::start(&cluster, &*NODES).expect("captures");
    watch.protect(pair.addresses);

    let operators = [
        "delete",
        "pods",
        "-l",
        "app.kubernetes.io/component=operator",
        "--grace-period=0",
        "--force",
    ];
    let report = pair.while_broken("all operators (webhook and enrolment) killed", || {
        let mut all = vec!["-n", SYSTEM];
        all.extend(operators);
        cluster.kubectl(&all).expect("killed");
        pair.ready();
    });
    assert_eq!(report.lost(), 0, "{report:?}");

    let primary = pair.primary();
    let report = pair.while_broken("the primary killed", || {
        let object = pair.space.json(&["pod", &primary]).expect("its pod");
        let before = restarts(&object);
        signal(
            pod_process(&object, Some("keyserver")).expect("its process"),
            "-9",
        );
        Cluster::wait_for("its container to be started again", LIMIT, || {
            let object = pair.space.json(&["pod", &primary])?;
            Ok((restarts(&object) > before).then_some(()))
        })
        .expect("the primary restarts");
        pair.ready();
    });
    assert_eq!(report.lost(), 0, "{report:?}");

    let report = pair.while_broken("a kubelet killed and started again", || {
        // `kill` waits for the exit. A process that is still exiting counts as running and would
        // not be restarted.
        let kubelet = process(&cluster, "kubelet", NODES[0]);
        kubelet.kill().expect("the kubelet exits");
        start_what_is_missing();
        pair.ready();
    });
    assert_eq!(report.lost(), 0, "{report:?}");

    let server = process(&cluster, "kube-apiserver", "control").pid;
    let report = pair.while_broken("API server outage", || {
        signal(server, "-STOP");
        std::thread::sleep(api_server_away());
        go_on(server);
        Cluster::wait_for("the API server", LIMIT, || {
            cluster.kubectl(&["get", "--raw", "/readyz"]).map(Some)
        })
        .expect("the API server recovers");
        pair.ready();
    });
    assert_eq!(report.lost(), 0, "{report:?}");

    // While a sidecar is down, its pod loses inbound packets, but no plaintext gets through.
    let report = pair.while_broken("a sidecar killed", || {
        let object = pair.space.json(&["pod", "right"]).expect("its pod");
        signal(
            pod_process(&object, Some("gm-sidecar")).expect("its process"),
            "-9",
        );
        Cluster::wait_for("the sidecar to be back", LIMIT, || {
            let state = pair.space.member_state("right")?;
            Ok((state["ready"] == true).then_some(()))
        })
        .expect("the sidecar restarts");
    });
    println!(
        "longest gap with the sidecar killed: {:?}",
        report.longest_gap
    );
    let report = pair.while_broken("afterwards", || std::thread::sleep(Duration::from_secs(3)));
    assert_eq!(report.lost(), 0, "{report:?}");

    let seen = watch.finish().expect("a complete capture");
    println!("{} ESP packets, {} unencrypted", seen.esp, seen.clear);
    assert_eq!((seen.clear, seen.canary), (0, 0), "{seen:?}");
    assert_eq!(pair.space.registrations("left").expect("its state"), 1);
}
