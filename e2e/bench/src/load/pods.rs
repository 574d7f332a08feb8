//! Measures what a member adds to a pod's start time and idle CPU usage on the running cluster.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::Result;
use e2e::cluster::{Cluster, NODES, Namespace, TOOLS_IMAGE, group_manifest, member_pod};

use crate::load::stats::median;

const TIMEOUT: Duration = Duration::from_secs(280);
const SINGLE_STARTS: u32 = 7;
/// Time for the kubelet to finish starting or deleting pods before CPU usage is measured.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// The longest probe period, so that each measurement includes every probe.
const IDLE_TIME: Duration = Duration::from_secs(30);
/// The kind of pod whose sidecar does nothing. It shows what Kubernetes itself spends on any
/// sidecar that delays the application with a startup probe.
const CONTROL: &str = "control";

/// Runs the measurement with `count` sleeping pods of each kind, and returns a table.
pub fn run(count: u32) -> Result<String> {
    let cluster = Cluster::connect()?;
    let namespace = Namespace::new(&cluster, "load-pods")?;
    namespace.apply(&group_manifest("sidecar", 1))?;
    namespace.apply(
        "apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata: { name: node }
spec: { groupRef: { name: sidecar }, placement: Node, podSelector: { matchLabels: { app.kubernetes.io/part-of: node } } }",
    )?;
    // The default CPU request would not let this many sidecars fit on small nodes.
    let requests = r#"{"spec":{"sidecar":{"resources":{"requests":{"cpu":"10m"}}}}}"#;
    namespace.kubectl(&[
        "patch",
        "groupmember/sidecar",
        "--type=merge",
        "-p",
        requests,
    ])?;
    namespace.wait_for_group_ready("sidecar", TIMEOUT)?;
    let baseline = measure_cpu()?;
    let mut table =
        format!("member   one pod, s   {count:3} pods, s   idle ms/s per pod   warning Events\n");
    for kind in ["none", CONTROL, "sidecar", "node"] {
        namespace.kubectl(&["delete", "--raw", "/api/v1/namespaces/load-pods/events"])?;
        let singles =
            (0..SINGLE_STARTS).map(|number| start_pods(&namespace, kind, number..number + 1));
        let median = median(&singles.collect::<Result<Vec<f64>>>()?).unwrap_or(f64::NAN);
        let all = start_pods(&namespace, kind, SINGLE_STARTS..SINGLE_STARTS + count)?;
        let idle = (measure_cpu()? - baseline) / f64::from(SINGLE_STARTS + count);
        let events = cluster.items(&[
            "-n",
            &namespace.name,
            "events",
            "--field-selector=type=Warning",
        ])?;
        let reasons = BTreeSet::from_iter(events.iter().filter_map(|it| it["reason"].as_str()));
        writeln!(
            table,
            "{kind:8} {median:10.1} {all:13.1} {idle:19.2}   {} {}",
            events.len(),
            Vec::from_iter(reasons).join(" ")
        )?;
        namespace.kubectl(&["delete", "pods", "-l", "app", "--timeout=600s"])?;
    }
    Ok(table)
}

/// Creates pods, and returns the seconds until all of them are ready.
fn start_pods(namespace: &Namespace<'_>, kind: &str, numbers: Range<u32>) -> Result<f64> {
    let started = Instant::now();
    let names = BTreeSet::from_iter(numbers.map(|number| format!("{kind}-{number}")));
    for (name, node) in names.iter().zip(NODES.iter().cycle()) {
        let mut pod = member_pod(name, kind, node, &["sleep", "86400"], "");
        if kind == CONTROL {
            writeln!(
                pod,
                "  initContainers:
  - name: idle
    image: {TOOLS_IMAGE}
    command: [sleep, '86400']
    restartPolicy: Always
    startupProbe: {{ exec: {{ command: [sleep, '0'] }}, periodSeconds: 1, timeoutSeconds: 70 }}"
            )?;
        }
        namespace.apply(&pod)?;
    }
    for name in &names {
        namespace.wait_for_pod_ready(name, TIMEOUT)?;
    }
    Ok(started.elapsed().as_secs_f64())
}

/// Returns the CPU usage of the whole machine in milliseconds per second.
fn measure_cpu() -> Result<f64> {
    let busy_milliseconds = || -> Result<f64> {
        let text = std::fs::read_to_string("/proc/stat")?;
        let ticks = text
            .split_whitespace()
            .skip(1)
            .take(7)
            .map(str::parse::<f64>);
        let ticks = ticks.collect::<Result<Vec<_>, _>>()?;
        // Subtract the columns `idle` and `iowait`. A tick is 10 ms.
        Ok((ticks.iter().sum::<f64>() - ticks[3] - ticks[4]) * 10.0)
    };
    std::thread::sleep(SETTLE_TIME);
    let before = busy_milliseconds()?;
    std::thread::sleep(IDLE_TIME);
    Ok((busy_milliseconds()? - before) / IDLE_TIME.as_secs_f64())
}
