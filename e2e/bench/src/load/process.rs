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
