//! Measures what getvpn uses, to compare it before and after the events.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context, Result, ensure};
use processes::ProcessRecord;
use serde_json::Value;

use crate::application::{Twin, Workload};
use crate::world::{World, command_line, in_network_of, label, processes_of};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Resource {
    Processes,
    MemoryKib,
    Descriptors,
    SetElements,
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
            Self::Processes => before,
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
        for pod in pods
            .iter()
            .filter(|pod| !label(pod, "getvpn.dev/role").is_empty() || label(pod, "app").is_empty())
        {
            for program in ["operator", "keyserver", "gm-sidecar"] {
                for process in processes_of(pod, program) {
                    let arguments = command_line(process);
                    match program {
                        "gm-sidecar" if arguments.ends_with(" pod ") => {
                            usage.add("member", process)?
                        }
                        "gm-sidecar" if arguments.contains("--check") => {}
                        "gm-sidecar" => usage.add("agent", process)?,
                        _ => usage.add(program, process)?,
                    }
                }
            }
        }
        for pod in Workload::lasting().flat_map(|it| world.pods_of(Twin::Protected, it)) {
            usage.add_network(
                processes_of(&pod, "pause")
                    .pop()
                    .context("a pod does not run")?,
            )?;
        }
        Ok(usage)
    }

    fn add(&mut self, program: &'static str, process: ProcessRecord) -> Result<()> {
        *self.0.entry((program, Resource::Processes)).or_default() += 1;
        let status = fs::read_to_string(format!("/proc/{}/status", process.pid))?;
        let memory = status
            .lines()
            .find_map(|line| line.strip_prefix("RssAnon:")?.trim().strip_suffix(" kB"));
        self.raise(
            program,
            Resource::MemoryKib,
            memory.context("no RssAnon")?.parse()?,
        );
        let descriptors = fs::read_dir(format!("/proc/{}/fd", process.pid))?.count();
        self.raise(program, Resource::Descriptors, descriptors);
        Ok(())
    }

    fn add_network(&mut self, pod: ProcessRecord) -> Result<()> {
        let ruleset =
            processes::run(in_network_of(pod, "nft").args(["--json", "list", "ruleset"]))?;
        let ruleset: Value = serde_json::from_str(&ruleset)?;
        let objects = ruleset["nftables"].as_array().context("no ruleset")?;
        let elements = objects
            .iter()
            .flat_map(|it| [&it["set"]["elem"], &it["map"]["elem"]]);
        // The kernel removes elements that expire.
        let elements = elements
            .filter_map(Value::as_array)
            .flatten()
            .filter(|it| it["elem"]["expires"].is_null());
        self.raise("pod", Resource::SetElements, elements.count());
        let rules = objects.iter().filter(|it| it.get("rule").is_some());
        self.raise("pod", Resource::FirewallRules, rules.count());
        let rules =
            processes::run(in_network_of(pod, "sh").args(["-ec", "ip -4 rule; ip -6 rule"]))?;
        self.raise("pod", Resource::RoutingRules, rules.lines().count());
        Ok(())
    }

    fn raise(&mut self, owner: &'static str, resource: Resource, amount: usize) {
        let max = self.0.entry((owner, resource)).or_default();
        *max = (*max).max(amount as u64);
    }

    /// Returns a table of both measurements, or fails with the rows that have grown.
    pub(crate) fn compare(&self, after: &Self) -> Result<String> {
        let (mut table, mut grown) = (Vec::new(), Vec::new());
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
