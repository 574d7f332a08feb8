//! Reads the CPU and memory usage of processes from `/proc`.

use std::time::Duration;

use anyhow::{Context, Result};
use processes::Stat;

/// The CPU and memory usage of one or more processes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// User and system CPU time, including that of exited child processes.
    pub processor: Duration,
    /// The resident set size in bytes.
    pub resident: u64,
}

impl Usage {
    /// Returns the combined usage of the processes in `pids`.
    pub fn of(ids: &[u32]) -> Result<Self> {
        let mut usage = Self::default();
        for id in ids {
            let read = |name: &str| {
                std::fs::read_to_string(format!("/proc/{id}/{name}"))
                    .with_context(|| format!("process {id} is not running"))
            };
            usage.processor += Stat::parse(&read("stat")?)
                .with_context(|| format!("failed to parse /proc/{id}/stat"))?
                .processor;
            usage.resident += resident(&read("status")?)
                .with_context(|| format!("failed to parse /proc/{id}/status"))?;
        }
        Ok(usage)
    }
}

/// Parses the `VmRSS` field and converts it from KiB to bytes.
fn resident(status: &str) -> Option<u64> {
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kibibytes: u64 = line.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kibibytes * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_program_does_not_hide_its_time() {
        let stat = "17 (a) b (c) S 1 17 17 0 -1 4194560 9 0 0 0 150 25 10 5 20 0 1 0 5 0 0";
        let processor = |text| Stat::parse(text).map(|it| it.processor);
        assert_eq!(processor(stat), Some(Duration::from_millis(1900)));
        assert_eq!(processor("17 (a) S 1"), None);
    }

    #[test]
    fn resident_memory_is_read_in_octets() {
        let status = "Name:\tkeyserver\nVmHWM:\t   30 kB\nVmRSS:\t   20 kB\n";
        assert_eq!(resident(status), Some(20_480));
        assert_eq!(resident("Name:\tkeyserver\n"), None);
    }

    #[test]
    fn this_process_uses_memory() {
        let usage = Usage::of(&[std::process::id()]).expect("this process is running");
        assert!(usage.resident > 0);
    }
}
