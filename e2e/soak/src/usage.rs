//! Measures what getvpn uses, to compare it before and after the events.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use e2e::cluster::{OPERATOR_NAMESPACE, pod_processes};
use kube::ResourceExt as _;
use processes::ProcessRecord;
use serde_json::Value;

use crate::application::{Twin, Workload};
use crate::world::{World, command_line, in_network_of, is_member, label, processes_of};

/// A member blocks a former member's address for ten minutes, and again after it restarts. The
/// rest allows for a stale feed.
const FORMER_MEMBER_SECONDS: f64 = 13.0 * 60.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Resource {
    Processes,
    MemoryKib,
    Descriptors,
    SetElements,
    OverdueFormerMembers,
    FirewallRules,
    RoutingRules,
}

impl Resource {
    /// Returns the most that does not count as growth.
    fn limit(self, before: u64) -> u64 {
        match self {
            // Allocators keep freed memory, and caches and logs fill up.
            Self::MemoryKib => before + before / 2 + 8192,
            // Requests are in progress.
            Self::Descriptors => before + 8,
            // A pod of the CronJob may exist, and one event leaves an exception for Prometheus.
            Self::SetElements | Self::FirewallRules | Self::RoutingRules => before + 12,
            Self::Processes | Self::OverdueFormerMembers => before,
        }
    }
}

/// The number of processes of each program, and the most that one of them or one pod uses.
#[derive(Debug, Default)]
pub(crate) struct Usage(BTreeMap<(&'static str, Resource), u64>);

impl Usage {
    pub(crate) fn measure(world: &World) -> Result<Self> {
        let mut usage = Self::default();
        let pods = world.find_pods(|_| true);
        ensure!(
            !pods
                .iter()
                .any(|pod| label(pod, "app") == "job" && !processes_of(pod, "pause").is_empty()),
            "a pod of the CronJob runs"
        );
        for pod in
            pods.iter().filter(|pod| pod.metadata.namespace.as_deref() == Some(OPERATOR_NAMESPACE))
        {
            for process in pod_processes(&pod.uid().unwrap_or_default(), None) {
                let arguments = command_line(process);
                let program = ["operator", "keyserver", "gm-sidecar"]
                    .into_iter()
                    .find(|it| arguments.contains(it));
                if is_member(process) {
                    usage.count("member of an agent");
                } else if let Some(program) = program.filter(|_| !arguments.contains("--check")) {
                    usage.add_process(program, process)?;
                }
            }
        }
        for pod in Workload::lasting().flat_map(|it| world.pods_of(Twin::Protected, it)) {
            let member = world.member_of(&pod).context("a pod has no member")?;
            usage.add_process("member", member)?;
            usage.add_network(world, member)?;
        }
        Ok(usage)
    }

    fn count(&mut self, program: &'static str) {
        *self.0.entry((program, Resource::Processes)).or_default() += 1;
    }

    fn add_process(&mut self, program: &'static str, process: ProcessRecord) -> Result<()> {
        self.count(program);
        let status = fs::read_to_string(format!("/proc/{}/status", process.pid))?;
        let memory = status
            .lines()
            .find_map(|line| line.strip_prefix("RssAnon:")?.trim().strip_suffix(" kB"));
        self.raise(program, Resource::MemoryKib, memory.context("no RssAnon")?.parse()?);
        let descriptors = fs::read_dir(format!("/proc/{}/fd", process.pid))?.count();
        self.raise(program, Resource::Descriptors, descriptors);
        Ok(())
    }

    fn add_network(&mut self, world: &World, member: ProcessRecord) -> Result<()> {
        let ruleset =
            processes::run(in_network_of(member, "nft").args(["--json", "list", "ruleset"]))?;
        let ruleset: Value = serde_json::from_str(&ruleset)?;
        let objects = ruleset["nftables"].as_array().context("no ruleset")?;
        let mut current = 0;
        let mut overdue = 0;
        let is_old = age(member)? > FORMER_MEMBER_SECONDS;
        for set in objects.iter().filter_map(|it| it.get("set").or(it.get("map"))) {
            let elements = set["elem"].as_array().into_iter().flatten();
            if set["name"].as_str().is_some_and(|it| it.starts_with("former_")) {
                let now = world.now();
                let history = world.history();
                overdue +=
                    elements.filter(|it| is_old && is_overdue(it, &history.addresses, now)).count();
            } else {
                // The kernel removes elements that expire.
                current += elements.filter(|it| it["elem"]["expires"].is_null()).count();
            }
        }
        self.raise("pod", Resource::SetElements, current);
        self.raise("pod", Resource::OverdueFormerMembers, overdue);
        let rules = objects.iter().filter(|it| it.get("rule").is_some());
        self.raise("pod", Resource::FirewallRules, rules.count());
        let rules =
            processes::run(in_network_of(member, "sh").args(["-ec", "ip -4 rule; ip -6 rule"]))?;
        self.raise("pod", Resource::RoutingRules, rules.lines().count());
        Ok(())
    }

    fn raise(&mut self, owner: &'static str, resource: Resource, amount: usize) {
        let max = self.0.entry((owner, resource)).or_default();
        *max = (*max).max(amount as u64);
    }

    /// Returns a table of both measurements, or fails with the rows that have grown.
    pub(crate) fn compare(&self, after: &Self) -> Result<String> {
        let mut table = Vec::new();
        let mut grown = Vec::new();
        for (key @ (owner, resource), after) in &after.0 {
            let before = self.0.get(key).copied().unwrap_or_default();
            let row = format!("{owner} {resource:?}: {before} before, {after} after");
            if *after > resource.limit(before) {
                grown.push(row.clone());
            }
            table.push(row);
        }
        ensure!(grown.is_empty(), "{}", grown.join("; "));
        Ok(table.join("\n"))
    }
}

/// The address of a sandbox that failed to start is in no Pod's status, so its age is unknown.
fn is_overdue(element: &Value, last_seen: &BTreeMap<IpAddr, f64>, now: f64) -> bool {
    let address = element.as_str().and_then(|it| it.parse().ok());
    address
        .is_none_or(|it| last_seen.get(&it).is_some_and(|time| now - time >= FORMER_MEMBER_SECONDS))
}

/// Returns the seconds since a process started.
fn age(process: ProcessRecord) -> Result<f64> {
    let uptime = fs::read_to_string("/proc/uptime")?;
    let uptime: f64 = uptime.split(' ').next().unwrap_or_default().parse()?;
    Ok(uptime - process.start_time as f64 / 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_former_member_is_overdue_only_if_its_pod_left_long_ago() {
        let last_seen = [([10, 0, 0, 1].into(), 0.0), ([10, 0, 0, 2].into(), 600.0)].into();
        let elements = ["10.0.0.1", "10.0.0.2", "10.0.0.3", "no address"];
        assert_eq!(
            elements.map(|it| is_overdue(&it.into(), &last_seen, 900.0)),
            [true, false, false, true]
        );
    }

    #[test]
    fn growth_beyond_the_limit_fails() {
        let usage = |resource, amount| Usage([(("member", resource), amount)].into());
        for (resource, before, allowed) in [
            (Resource::Processes, 13, 13),
            (Resource::MemoryKib, 4096, 14_336),
            (Resource::Descriptors, 36, 44),
            (Resource::SetElements, 70, 82),
        ] {
            let compare = |after| usage(resource, before).compare(&usage(resource, after));
            compare(allowed).expect("no growth");
            compare(allowed + 1).expect_err("growth");
        }
    }
}
