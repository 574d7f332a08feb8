//! Checks that running members keep forwarding traffic when getvpn or Kubernetes components are
//! killed.

use std::process::Command;
use std::time::Duration;

use e2e::cluster::{
    Cluster, ClusterCapture, Namespace, OPERATOR_NAMESPACE, PodNetns, find_pod_pid, group_manifest,
    member_pod,
};
use e2e::traffic::{Traffic, TrafficConfig, TrafficReport};
use serde_json::Value;

use crate::NODES;

const TIMEOUT: Duration = Duration::from_secs(400);

/// Returns the duration of the API server outage: 45 seconds, or ten minutes with `GETVPN_FULL`.
fn api_server_outage() -> Duration {
    let full = std::env::var_os("GETVPN_FULL").is_some();
    Duration::from_secs(if full { 600 } else { 45 })
}

struct MemberPair<'a> {
    cluster: &'a Cluster,
    namespace: Namespace<'a>,
    networks: [PodNetns; 2],
    addresses: [std::net::IpAddr; 2],
}

impl<'a> MemberPair<'a> {
    fn new(cluster: &'a Cluster) -> Self {
        let namespace = Namespace::new(cluster, "e2e-disruption").expect("a namespace");
        namespace.apply(&group_manifest("wan", 3)).expect("applied");
        namespace
            .wait_for_group_ready("wan", TIMEOUT)
            .expect("key servers");
        for (pod, node) in [("left", NODES[0]), ("right", NODES[1])] {
            namespace
                .apply(&member_pod(pod, "wan", node, &["sleep", "86400"], ""))
                .expect("applied");
        }
        let addresses =
            ["left", "right"].map(|pod| namespace.wait_for_pod_ready(pod, TIMEOUT).expect("ready"));
        let networks = ["left", "right"]
            .map(|pod| PodNetns::attach(cluster, &namespace.name, pod).expect("its network"));
        Self {
            cluster,
            namespace,
            networks,
            addresses,
        }
    }

    fn start_traffic(&self) -> Traffic {
        Traffic::start(&TrafficConfig {
            from: (self.networks[0].name.clone(), self.addresses[0]),
            to: (self.networks[1].name.clone(), self.addresses[1]),
            port: 7000,
            rate: 500,
            size: 200,
        })
        .expect("traffic")
    }

    /// Sends traffic while `disrupt` runs, and returns the traffic report.
    fn measure_during(&self, description: &str, disrupt: impl FnOnce()) -> TrafficReport {
        let traffic = self.start_traffic();
        disrupt();
        let report = traffic.stop().expect("a report");
        println!("{description}: {report:?}");
        report
    }

    fn wait_until_recovered(&self) {
        Cluster::wait_for("three of three key servers", TIMEOUT, || {
            let object = self.namespace.json(&["getvpngroup", "wan"])?;
            let summary = &object["status"]["keyServers"]["summary"];
            Ok((*summary == "3/3").then_some(()))
        })
        .expect("all key servers serve");
        self.namespace
            .wait_for_group_ready("wan", TIMEOUT)
            .expect("the group recovers");
        self.cluster
            .wait_for_rollout(OPERATOR_NAMESPACE, "deployment/getvpn-operator", TIMEOUT)
            .expect("the operator recovers");
    }

    fn wait_for_primary(&self) -> String {
        Cluster::wait_for("a primary", TIMEOUT, || {
            let object = self.namespace.json(&["getvpngroup", "wan"])?;
            let primary = object["status"]["keyServers"]["primary"].as_str();
            Ok(primary.map(str::to_owned))
        })
        .expect("a primary")
    }
}

/// Returns the total restart count of a pod's containers, or `None` while any container is not
/// ready.
fn restart_count(pod: &Value) -> Option<u64> {
    let containers = pod["status"]["containerStatuses"].as_array()?;
    let counts = containers.iter().map(|container| {
        let count = container["restartCount"].as_u64();
        count.filter(|_| container["ready"] == true)
    });
    counts.sum()
}

pub(crate) fn send_signal(pid: i32, signal: &str) {
    let sent = Command::new("kill")
        .args([signal, &pid.to_string()])
        .status()
        .expect("kill");
    assert!(sent.success());
}

/// Resumes a stopped process and its parent `nsenter`, which stops whenever its child does.
pub(crate) fn resume_process(pid: i32) {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process exists");
    let (_, fields) = stat.rsplit_once(") ").expect("a state");
    let parent = fields.split(' ').nth(1).expect("a parent");
    send_signal(parent.parse().expect("a number"), "-CONT");
    send_signal(pid, "-CONT");
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn traffic_survives_killed_components_and_all_recover() {
        let cluster = Cluster::connect().expect("a cluster");
        let pair = MemberPair::new(&cluster);
        let watch = ClusterCapture::start(&cluster, &*NODES).expect("captures");
        watch.add_members(pair.addresses);

        let operators = [
            "delete",
            "pods",
            "-l",
            "app.kubernetes.io/component=operator",
            "--grace-period=0",
            "--force",
        ];
        let report = pair.measure_during("all operators (webhook and enrolment) killed", || {
            let mut all = vec!["-n", OPERATOR_NAMESPACE];
            all.extend(operators);
            cluster.kubectl(&all).expect("killed");
            pair.wait_until_recovered();
        });
        assert_eq!(report.lost(), 0, "{report:?}");

        let primary = pair.wait_for_primary();
        let report = pair.measure_during("the primary killed", || {
            let object = pair.namespace.json(&["pod", &primary]).expect("its pod");
            let before = restart_count(&object);
            send_signal(
                find_pod_pid(&object, Some("keyserver")).expect("its process"),
                "-9",
            );
            Cluster::wait_for("its container to be started again", TIMEOUT, || {
                let object = pair.namespace.json(&["pod", &primary])?;
                Ok((restart_count(&object) > before).then_some(()))
            })
            .expect("the primary restarts");
            pair.wait_until_recovered();
        });
        assert_eq!(report.lost(), 0, "{report:?}");

        let report = pair.measure_during("a kubelet killed and started again", || {
            // `kill` waits for the exit. A process that is still exiting counts as running and would
            // not be restarted.
            let kubelet = cluster
                .find_process("kubelet", NODES[0])
                .expect("a process");
            kubelet.kill().expect("the kubelet exits");
            e2e_cluster::up::restart_components(&cluster.paths, NODES[0]).expect("restarted");
            pair.wait_until_recovered();
        });
        assert_eq!(report.lost(), 0, "{report:?}");

        let server = cluster
            .find_process("kube-apiserver", "control")
            .expect("a process")
            .pid;
        let report = pair.measure_during("API server outage", || {
            send_signal(server, "-STOP");
            std::thread::sleep(api_server_outage());
            resume_process(server);
            Cluster::wait_for("the API server", TIMEOUT, || {
                cluster.kubectl(&["get", "--raw", "/readyz"]).map(Some)
            })
            .expect("the API server recovers");
            pair.wait_until_recovered();
        });
        assert_eq!(report.lost(), 0, "{report:?}");

        // While a sidecar is down, its pod loses inbound packets, but no plaintext gets through.
        let report = pair.measure_during("a sidecar killed", || {
            let object = pair.namespace.json(&["pod", "right"]).expect("its pod");
            send_signal(
                find_pod_pid(&object, Some("gm-sidecar")).expect("its process"),
                "-9",
            );
            Cluster::wait_for("the sidecar to be back", TIMEOUT, || {
                let state = pair.namespace.member_state("right")?;
                Ok((state["ready"] == true).then_some(()))
            })
            .expect("the sidecar restarts");
        });
        println!("longest gap with the sidecar killed: {:?}", report.max_gap);
        let traffic = pair.start_traffic();
        traffic.wait_for_packets(1_500).expect("received");
        let report = traffic.stop().expect("a report");
        assert_eq!(report.lost(), 0, "{report:?}");

        let captured = watch.finish().expect("a complete capture");
        println!(
            "{} ESP packets, {} unencrypted",
            captured.esp, captured.plaintext
        );
        assert_eq!(
            (captured.plaintext, captured.canary),
            (0, 0),
            "{captured:?}"
        );
        assert_eq!(pair.namespace.registrations("left").expect("its state"), 1);
    }
}
