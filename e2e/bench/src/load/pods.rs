//! Measures what a member adds to a pod's start time and idle CPU usage on the running cluster.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::ValueEnum;
use e2e::cluster::{Cluster, NODES, Namespace, TOOLS_IMAGE, group_manifest, member_pod};
use serde_json::{Value, json};

use crate::load::stats::median;

const TIMEOUT: Duration = Duration::from_secs(280);
const SINGLE_STARTS: u32 = 7;
/// Time for the kubelet to finish starting or deleting pods before CPU usage is measured.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// The longest probe period, so that each measurement includes every probe.
const IDLE_TIME: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum PodKind {
    /// No member
    Plain,
    /// An init container that does nothing, which shows Kubernetes' own share of `node`
    Init,
    /// A member that the node agent runs
    Node,
    /// A sidecar that does nothing, which shows Kubernetes' own share of `sidecar`
    Control,
    /// A member in a sidecar
    Sidecar,
}

impl PodKind {
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    pub(super) fn init_container(self) -> Option<Value> {
        match self {
            Self::Init => {
                Some(json!({ "name": "idle", "image": TOOLS_IMAGE, "command": ["true"] }))
            }
            Self::Control => Some(json!({
                "name": "idle",
                "image": TOOLS_IMAGE,
                "command": ["sleep", "86400"],
                "restartPolicy": "Always",
                "startupProbe": { "exec": { "command": ["true"] }, "periodSeconds": 1, "timeoutSeconds": 70 },
            })),
            Self::Plain | Self::Node | Self::Sidecar => None,
        }
    }
}

/// Starts `count` sleeping pods of each kind in turn, and returns a table. A kind that is repeated
/// repeats only that start.
pub fn run(kinds: &[PodKind], count: u32) -> Result<String> {
    let kinds = if kinds.is_empty() { PodKind::value_variants() } else { kinds };
    let cluster = Cluster::connect()?;
    let namespace = Namespace::new(&cluster, "load-pods")?;
    namespace.apply(&group_manifest("sidecar", 1))?;
    namespace.apply(
        "apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata: { name: node }
spec: { groupRef: { name: sidecar }, placement: Node, podSelector: { matchLabels: { app.kubernetes.io/part-of: node } } }",
    )?;
    let like_protect = json!({ "spec": {
        "rules": [{ "name": "pods", "action": "Permit", "between": "Members" }],
        "transform": { "keying": "Pairs" },
    }});
    namespace.kubectl(&[
        "patch",
        "securityassociation/pods",
        "--type=merge",
        "-p",
        &like_protect.to_string(),
    ])?;
    // The default CPU request would not let this many sidecars fit on small nodes.
    let requests = r#"{"spec":{"sidecar":{"resources":{"requests":{"cpu":"10m"}}}}}"#;
    namespace.kubectl(&["patch", "groupmember/sidecar", "--type=merge", "-p", requests])?;
    namespace.wait_for_group_ready("sidecar", TIMEOUT)?;
    let baseline = measure_cpu()?;
    let mut table =
        format!("member   one pod, s   {count:3} pods, s   idle ms/s per pod   warning Events\n");
    let mut seen = BTreeSet::new();
    for &kind in kinds {
        let name = kind.name();
        namespace.kubectl(&["delete", "--raw", "/api/v1/namespaces/load-pods/events"])?;
        let is_first = seen.insert(name.clone());
        let singles = (0..SINGLE_STARTS).filter(|_| is_first);
        let singles = singles.map(|number| start_pods(&namespace, kind, number..number + 1));
        let single = median(&singles.collect::<Result<Vec<f64>>>()?);
        let single = single.map_or_else(String::new, |seconds| format!("{seconds:.1}"));
        let all = start_pods(&namespace, kind, SINGLE_STARTS..SINGLE_STARTS + count)?;
        let idle = if is_first {
            format!("{:.2}", (measure_cpu()? - baseline) / f64::from(SINGLE_STARTS + count))
        } else {
            String::new()
        };
        let events =
            cluster.items(&["-n", &namespace.name, "events", "--field-selector=type=Warning"])?;
        let reasons: BTreeSet<_> = events.iter().filter_map(|it| it["reason"].as_str()).collect();
        writeln!(
            table,
            "{name:8} {single:>10} {all:13.1} {idle:>19}   {} {}",
            events.len(),
            Vec::from_iter(reasons).join(" ")
        )?;
        namespace.kubectl(&["delete", "pods", "-l", "app", "--timeout=600s"])?;
        std::thread::sleep(SETTLE_TIME);
    }
    Ok(table)
}

/// Creates pods, and returns the seconds until all of them are ready.
fn start_pods(namespace: &Namespace<'_>, kind: PodKind, numbers: Range<u32>) -> Result<f64> {
    let started = Instant::now();
    let names: BTreeSet<_> = numbers.map(|number| format!("{}-{number}", kind.name())).collect();
    for (name, node) in names.iter().zip(NODES.iter().cycle()) {
        let mut pod = member_pod(name, &kind.name(), node, &["sleep", "86400"], "");
        if let Some(container) = kind.init_container() {
            writeln!(pod, "  initContainers: [{container}]")?;
        }
        namespace.apply(&pod)?;
    }
    for name in &names {
        namespace.wait_for_pod_ready(name, TIMEOUT)?;
    }
    Ok(started.elapsed().as_secs_f64())
}

/// Returns the CPU time that the whole machine has used.
pub(super) fn read_busy_milliseconds() -> Result<f64> {
    let text = std::fs::read_to_string("/proc/stat")?;
    let ticks = text.split_whitespace().skip(1).take(7).map(str::parse::<f64>);
    let ticks = ticks.collect::<Result<Vec<_>, _>>()?;
    // Subtract the columns `idle` and `iowait`. A tick is 10 ms.
    Ok((ticks.iter().sum::<f64>() - ticks[3] - ticks[4]) * 10.0)
}

/// Returns the CPU usage of the whole machine in milliseconds per second.
fn measure_cpu() -> Result<f64> {
    std::thread::sleep(SETTLE_TIME);
    let before = read_busy_milliseconds()?;
    std::thread::sleep(IDLE_TIME);
    Ok((read_busy_milliseconds()? - before) / IDLE_TIME.as_secs_f64())
}
