//! Measures how operator resource usage and pod creation latency scale with GroupMembers and pods
//! on the running cluster. The test pods are never scheduled.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use e2e::cluster::{Cluster, Namespace, find_pod_pid, group_manifest, member_pod};

use crate::load::process::ResourceUsage;

/// The numbers of GroupMembers per namespace to measure.
const MEMBER_COUNTS: [usize; 4] = [1, 10, 100, 1_000];
/// The number of pods in the namespace during the idle measurement.
const IDLE_POD_COUNT: usize = 339;
/// The batch size and number of batches used to measure pod creation latency.
const PODS_PER_BATCH: usize = 10;
const BATCH_COUNT: usize = 7;
/// The number of back-to-back updates to one object.
const BURST_SIZE: usize = 100;
/// The duration over which the idle operator's CPU usage is measured.
const IDLE_DURATION: Duration = Duration::from_secs(20);
const RECONCILE_TIMEOUT: Duration = Duration::from_secs(300);

/// Measures a namespace of each size, passing each table row to `print_row` as soon as it is ready.
pub fn run(mut print_row: impl FnMut(&str)) -> Result<()> {
    let cluster = Cluster::connect()?;
    print_row(
        "\n| GroupMembers in a namespace | all Ready, s | operators for each, ms | ten pods, s | idle with 339 pods, ms a second | memory, MB | status written after 100 changes |\n|---|---|---|---|---|---|---|",
    );
    for count in MEMBER_COUNTS {
        print_row(&measure_namespace(&cluster, count)?);
    }
    Ok(())
}

fn measure_namespace(cluster: &Cluster, count: usize) -> Result<String> {
    let test_namespace = Namespace::new(cluster, &format!("growth-{count}"))?;
    test_namespace.apply(&group_manifest("wan", 1))?;
    test_namespace.wait_for_group_ready("wan", RECONCILE_TIMEOUT)?;
    let operators = operator_pids(cluster)?;
    let usage = || ResourceUsage::from_pids(&operators);

    let before = usage()?;
    test_namespace.apply(&super::members_manifest("wan", count))?;
    let started = Instant::now();
    Cluster::wait_for("every GroupMember to be Ready", RECONCILE_TIMEOUT, || {
        let ready = test_namespace.kubectl(&[
            "get",
            "groupmembers",
            "-o",
            r#"jsonpath={range .items[*]}{.status.conditions[?(@.type=="Ready")].status}{"\n"}{end}"#,
        ])?;
        let ready = ready.lines().filter(|status| *status == "True").count();
        Ok((ready > count).then_some(()))
    })?;
    let all_ready = started.elapsed();
    let cpu_per_member = (usage()?.cpu_time - before.cpu_time) / u32::try_from(count)?;

    let mut times = Vec::new();
    for _ in 0..BATCH_COUNT {
        let started = Instant::now();
        test_namespace.apply(&unschedulable_pods(PODS_PER_BATCH, "made"))?;
        times.push(started.elapsed());
        let delete = ["delete", "pods", "--selector=getvpn-growth=made", "--wait"];
        test_namespace.kubectl(&delete)?;
    }
    times.sort_unstable();
    let ten_pods = times.get(BATCH_COUNT / 2).copied().unwrap_or_default();

    test_namespace.apply(&unschedulable_pods(IDLE_POD_COUNT, "there"))?;
    wait_until_idle(&usage)?;
    let before = usage()?;
    std::thread::sleep(IDLE_DURATION);
    let idle = usage()?;
    let used = idle.cpu_time.saturating_sub(before.cpu_time);

    let status_writes = || cluster.sum_operator_metrics("getvpn_operator_status_writes_total");
    let before = status_writes()?;
    let changes: String = (0..BURST_SIZE).map(updated_group).collect();
    test_namespace.apply(&changes)?;
    wait_until_idle(&usage)?;
    Ok(format!(
        "| {count} | {:.1} | {:.1} | {:.2} | {:.1} | {} | {} |",
        all_ready.as_secs_f64(),
        cpu_per_member.as_secs_f64() * 1e3,
        ten_pods.as_secs_f64(),
        used.as_secs_f64() * 1e3 / IDLE_DURATION.as_secs_f64(),
        idle.rss_bytes / 1_000_000,
        status_writes()? - before,
    ))
}

/// Returns the PIDs of all operator replicas.
fn operator_pids(cluster: &Cluster) -> Result<Vec<u32>> {
    let pods = cluster.operator_pods()?;
    let ids = pods.iter().map(|pod| {
        let id = find_pod_pid(pod, Some("operator"))?;
        u32::try_from(id).context("PID is negative")
    });
    ids.collect()
}

/// Waits until the operators use less than 5 % of a CPU.
fn wait_until_idle(usage: &impl Fn() -> Result<ResourceUsage>) -> Result<()> {
    let step = Duration::from_secs(3);
    let mut before = usage()?.cpu_time;
    Cluster::wait_for("the operators to become idle", RECONCILE_TIMEOUT, || {
        std::thread::sleep(step);
        let now = usage()?.cpu_time;
        let used = now - std::mem::replace(&mut before, now);
        Ok((used < step / 20).then_some(()))
    })
}

/// Returns the YAML for `count` member pods that cannot be scheduled on any node.
fn unschedulable_pods(count: usize, label: &str) -> String {
    let mut text = String::new();
    for number in 0..count {
        let name = format!("{label}-{number}");
        let pod = member_pod(&name, "wan", "", &["sleep", "1"], "")
            .replace("  nodeName: \n", "  nodeSelector: { growth: none }\n")
            .replace("labels: {", &format!("labels: {{ getvpn-growth: {label},"));
        let _ = writeln!(text, "{pod}---");
    }
    text
}

/// Returns the group's YAML with a description that includes `number`.
fn updated_group(number: usize) -> String {
    let all = group_manifest("wan", 1);
    let (group, _) = all.split_once("---\n").unwrap_or_default();
    group.replace("spec:\n", &format!("spec:\n  description: change {number}\n")) + "---\n"
}
