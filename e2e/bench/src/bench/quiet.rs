//! Monitors CPU usage by unrelated processes, to wait for an idle machine and to detect noisy
//! samples.

use std::time::{Duration, Instant};

use anyhow::Result;
use processes::{ProcStat, collect_process_tree};
use runtime::shutdown::Shutdown;

use super::child::check_interrupted;

/// The fraction of total CPU capacity that unrelated processes may use before a sample counts as
/// noisy.
pub(super) const MAX_BACKGROUND_CPU: f64 = 0.10;
/// The time over which background CPU usage is measured to decide whether the machine is idle.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The PID of `kthreadd`, the parent of all kernel threads. Their CPU time counts as part of the
/// benchmark.
const KTHREADD_PID: u32 = 2;

/// A monitor for the CPU usage of processes unrelated to the benchmark.
pub(super) struct BackgroundLoad {
    own_pids: Vec<u32>,
    cpu_count: f64,
}

/// The cumulative background CPU time at the start of a sample.
pub(super) struct CpuSnapshot {
    seconds: f64,
    at: Instant,
}

impl BackgroundLoad {
    /// Creates a monitor that ignores this process, `own_pids`, their descendants and kernel
    /// threads.
    pub(super) fn excluding(own_pids: &[u32]) -> Self {
        let cpu_count = std::thread::available_parallelism().map_or(1, usize::from);
        let mut own_pids = own_pids.to_vec();
        own_pids.push(std::process::id());
        Self { own_pids, cpu_count: cpu_count as f64 }
    }

    /// Waits up to `timeout` for background CPU usage to become low. Returns immediately if
    /// `timeout` is zero.
    pub(super) fn wait_until_idle(&self, timeout: Duration, shutdown: &Shutdown) -> Result<()> {
        let start = Instant::now();
        while start.elapsed() < timeout {
            let snapshot = self.snapshot();
            std::thread::sleep(IDLE_CHECK_INTERVAL);
            check_interrupted(shutdown)?;
            if self.cpu_share_since(&snapshot) < MAX_BACKGROUND_CPU {
                break;
            }
        }
        Ok(())
    }

    pub(super) fn snapshot(&self) -> CpuSnapshot {
        CpuSnapshot { seconds: self.cpu_seconds(), at: Instant::now() }
    }

    /// Returns the fraction of total CPU capacity, from 0 to 1, that unrelated processes have used
    /// since `snapshot`.
    pub(super) fn cpu_share_since(&self, snapshot: &CpuSnapshot) -> f64 {
        let capacity = snapshot.at.elapsed().as_secs_f64() * self.cpu_count;
        ((self.cpu_seconds() - snapshot.seconds) / capacity).max(0.0)
    }

    /// Returns the total CPU seconds of all running unrelated processes and their exited children.
    fn cpu_seconds(&self) -> f64 {
        // The CPU time of a process that exits between two snapshots is still counted, as part of
        // its parent's.
        let processes = ProcStat::read_all();
        let times = unrelated_processes(&processes, &self.own_pids).map(|it| it.cpu_time);
        times.sum::<Duration>().as_secs_f64()
    }
}

/// Returns all processes except `own_pids`, their descendants and kernel threads.
fn unrelated_processes<'a>(
    processes: &'a [ProcStat],
    own_pids: &[u32],
) -> impl Iterator<Item = &'a ProcStat> {
    let own_pids = collect_process_tree(own_pids, processes);
    processes.iter().filter(move |it| {
        it.id != KTHREADD_PID && it.parent != KTHREADD_PID && !own_pids.contains(&it.id)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_includes_exited_children() {
        let stat = "17 (a) b (c) S 4 17 17 0 -1 4194560 9 0 0 0 150 25 7 3 20 0 1 0 5 0 0";
        let process = ProcStat::parse(stat).expect("stat line is complete");
        assert_eq!((process.parent, process.cpu_time.as_millis()), (4, 1850));
        assert!(ProcStat::parse("17 (a) S 1").is_none());
    }

    #[test]
    fn excludes_own_processes_descendants_and_kernel_threads() {
        let process = |id, parent| ProcStat { id, parent, ..ProcStat::default() };
        let all = [
            process(1, 0),
            process(2, 0),
            process(3, 2),
            process(10, 1),
            process(11, 10),
            process(12, 11),
            process(20, 1),
        ];
        let ids: Vec<_> = unrelated_processes(&all, &[10]).map(|it| it.id).collect();
        assert_eq!(ids, [1, 20]);
    }

    #[test]
    fn excludes_current_process() {
        let own = std::process::id();
        let background = BackgroundLoad::excluding(&[]);
        let processes = ProcStat::read_all();
        assert!(processes.iter().any(|it| it.id == own));
        assert!(unrelated_processes(&processes, &background.own_pids).all(|it| it.id != own));
    }
}
