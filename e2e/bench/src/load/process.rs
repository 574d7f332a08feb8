//! Reads the CPU and memory usage of processes from `/proc`.

use std::time::Duration;

use anyhow::{Context, Result};
use processes::ProcStat;

/// The CPU and memory usage of one or more processes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ResourceUsage {
    /// User and system CPU time, including that of exited child processes.
    pub cpu_time: Duration,
    /// The resident set size in bytes.
    pub rss_bytes: u64,
    /// The part of `rss_bytes` that is not backed by a file, which the kernel cannot reclaim.
    pub anonymous_bytes: u64,
    /// The largest `rss_bytes` since the process started.
    pub peak_rss_bytes: u64,
}

impl ResourceUsage {
    /// Returns the combined usage of the processes in `pids`.
    pub fn from_pids(pids: &[u32]) -> Result<Self> {
        let mut usage = Self::default();
        for pid in pids {
            let read = |name: &str| {
                std::fs::read_to_string(format!("/proc/{pid}/{name}"))
                    .with_context(|| format!("process {pid} is not running"))
            };
            usage.cpu_time += ProcStat::parse(&read("stat")?)
                .with_context(|| format!("failed to parse /proc/{pid}/stat"))?
                .cpu_time;
            let status = read("status")?;
            let bytes = |field| {
                parse_bytes(&status, field)
                    .with_context(|| format!("failed to parse {field} in /proc/{pid}/status"))
            };
            usage.rss_bytes += bytes("VmRSS")?;
            usage.anonymous_bytes += bytes("RssAnon")?;
            usage.peak_rss_bytes += bytes("VmHWM")?;
        }
        Ok(usage)
    }
}

pub(super) fn read_parent(pid: u32) -> Result<u32> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"));
    Ok(parent.context("no PPid")?.trim().parse()?)
}

/// Returns the kernel memory that is charged to the cgroup of a process.
pub(super) fn read_kernel_bytes(pid: u32) -> Result<u64> {
    let cgroups = std::fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
    let find = |controller| cgroups.lines().find_map(|line| Some(line.split_once(controller)?.1));
    if let Some(path) = find(":memory:") {
        let file = format!("/sys/fs/cgroup/memory{path}/memory.kmem.usage_in_bytes");
        return Ok(std::fs::read_to_string(file)?.trim().parse()?);
    }
    let path = find("0::").context("no cgroup")?;
    let statistics = std::fs::read_to_string(format!("/sys/fs/cgroup{path}/memory.stat"))?;
    let kernel = statistics.lines().find_map(|line| line.strip_prefix("kernel "));
    Ok(kernel.context("memory.stat has no line `kernel`")?.parse()?)
}

/// Parses a field of `/proc/PID/status` and converts it from KiB to bytes.
fn parse_bytes(status: &str, field: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))?;
    let kibibytes: u64 = line.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kibibytes * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_cpu_time_when_process_name_has_parentheses() {
        let stat = "17 (a) b (c) S 1 17 17 0 -1 4194560 9 0 0 0 150 25 10 5 20 0 1 0 5 0 0";
        let cpu_time = |text| ProcStat::parse(text).map(|it| it.cpu_time);
        assert_eq!(cpu_time(stat), Some(Duration::from_millis(1900)));
        assert_eq!(cpu_time("17 (a) S 1"), None);
    }

    #[test]
    fn resident_memory_is_read_in_bytes() {
        let status = "Name:\tkeyserver\nVmHWM:\t   30 kB\nVmRSS:\t   20 kB\n";
        assert_eq!(parse_bytes(status, "VmRSS"), Some(20_480));
        assert_eq!(parse_bytes(status, "RssAnon"), None);
    }

    #[test]
    fn this_process_uses_memory() {
        let usage =
            ResourceUsage::from_pids(&[std::process::id()]).expect("this process is running");
        assert!(usage.rss_bytes > 0);
    }
}
