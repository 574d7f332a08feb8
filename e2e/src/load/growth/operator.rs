//! Measures how operator resource usage and pod creation latency scale with GroupMembers and pods
//! on the running cluster. The test pods are never scheduled.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::cluster::{Cluster, Namespace, group, member_pod, pod_process};
use crate::load::process::Usage;

/// The numbers of GroupMembers per namespace to measure.
const MEMBERS: [usize; 4] = [1, 10, 100, 1_000];
/// The number of pods in the namespace during the idle measurement.
const PODS: usize = 339;
/// The batch size and number of batches used to measure pod creation latency.
const MADE: usize = 10;
const SERIES: usize = 7;
/// The number of back-to-back updates to one object.
const BURST: usize = 100;
/// The duration over which the idle operator's CPU usage is measured.
const IDLE: Duration = Duration::from_secs(20);
const LIMIT: Duration = Duration::from_secs(300);

/// Measures a namespace of each size, passing each table row to `print_row` as soon as it is ready.
pub fn run(mut show: impl FnMut(&str)) -> Result<()> {
    let cluster = Cluster::running()?;
    show(
        "\n| GroupMembers in a namespace | all Ready, s | operators for each, ms | ten pods, s | idle with 339 pods, ms a second | memory, MB | status written after 100 changes |\n|---|---|---|---|---|---|---|",
    );
    for count in MEMBERS {
        show(&namespace(&cluster, count)?);
    }
    Ok(())
}

fn namespace(cluster: &Cluster, count: usize) -> Result<String> {
    let space = Namespace::new(cluster, &format!("growth-{count}"))?;
    space.apply(&group("wan", 1))?;
    space.group_ready("wan", LIMIT)?;
    let operators = operators(cluster)?;
    let usage = || Usage::of(&operators);

    let before = usage()?;
    space.apply(&super::members("wan", count))?;
    let begun = Instant::now();
    Cluster::wait_for("every GroupMember to be Ready", LIMIT, || {
        let ready = space.kubectl(&[
            "get",
            "groupmembers",
            "-o",
            r#"jsonpath={range .items[*]}{.status.conditions[?(@.type=="Ready")].status}{"\n"}{end}"#,
        ])?;
        let ready = ready.lines().filter(|status| *status == "True").count();
        Ok((ready > count).then_some(()))
    })?;
    let all_ready = begun.elapsed();
    let for_each = (usage()?.processor - before.processor) / u32::try_from(count)?;

    let mut times = Vec::new();
    for _ in 0..SERIES {
        let begun = Instant::now();
        space.apply(&pods(MADE, "made"))?;
        times.push(begun.elapsed());
        let delete = ["delete", "pods", "--selector=getvpn-growth=made", "--wait"];
        space.kubectl(&delete)?;
    }
    times.sort_unstable();
    let ten_pods = times.get(SERIES / 2).copied().unwrap_or_default();

    space.apply(&pods(PODS, "there"))?;
    settled(&usage)?;
    let before = usage()?;
    std::thread::sleep(IDLE);
    let idle = usage()?;
    let used = idle.processor.saturating_sub(before.processor);

    let written = || cluster.of_operators("getvpn_operator_status_writes_total");
    let before = written()?;
    let changes: String = (0..BURST).map(changed).collect();
    space.apply(&changes)?;
    settled(&usage)?;
    Ok(format!(
        "| {count} | {:.1} | {:.1} | {:.2} | {:.1} | {} | {} |",
        all_ready.as_secs_f64(),
        for_each.as_secs_f64() * 1e3,
        ten_pods.as_secs_f64(),
        used.as_secs_f64() * 1e3 / IDLE.as_secs_f64(),
        idle.resident / 1_000_000,
        written()? - before,
    ))
}

/// Returns the PIDs of all operator replicas.
fn operators(cluster: &Cluster) -> Result<Vec<u32>> {
    let pods = cluster.operators()?;
    let ids = pods.iter().map(|pod| {
        let id = pod_process(pod, Some("operator"))?;
        u32::try_from(id).context("PID is negative")
    });
    ids.collect()
}

/// Waits until the operators use less than 5 % of a CPU.
fn settled(usage: &impl Fn() -> Result<Usage>) -> Result<()> {
    let step = Duration::from_secs(3);
    let mut before = usage()?.processor;
    Cluster::wait_for("the operators to become idle", LIMIT, || {
        std::thread::sleep(step);
        let now = usage()?.processor;
        let used = now - std::mem::replace(&mut before, now);
        Ok((used < step / 20).then_some(()))
    })
}

/// Returns the YAML for `count` member pods that cannot be scheduled on any node.
fn pods(count: usize, mark: &str) -> String {
    let mut text = String::new();
    for number in 0..count {
        let name = format!("{mark}-{number}");
        let pod = member_pod(&name, "wan", "", &["sleep", "1"], "")
            .replace("  nodeName: \n", "  nodeSelector: { growth: none }\n")
            .replace("labels: {", &format!("labels: {{ getvpn-growth: {mark},"));
        let _ = writeln!(text, "{pod}---");
    }
    text
}

/// Returns the group's YAML with a description that includes `number`.
fn changed(number: usize) -> String {
    let all = group("wan", 1);
    let (group, _) = all.split_once("---\n").unwrap_or_default();
    group.replace(
        "spec:\n",
        &format!("spec:\n  description: change {number}\n"),
    ) + "---\n"
}
