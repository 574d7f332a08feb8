//! Monitors CPU usage by unrelated processes, to wait for an idle machine and to detect noisy
//! samples.

use std::time::{Duration, Instant};

use anyhow::Result;
use processes::{Stat, with_descendants};
use runtime::shutdown::Shutdown;

use super::child::go_on;

/// The fraction of total CPU capacity that unrelated processes may use before a sample counts as
/// noisy.
pub(super) const DISTURBS: f64 = 0.10;
/// The time over which background CPU usage is measured to decide whether the machine is idle.
const LOOK: Duration = Duration::from_millis(500);
/// The PID of `kthreadd`, the parent of all kernel threads. Their CPU time counts as part of the
/// benchmark.
const KERNEL: u32 = 2;

/// A monitor for the CPU usage of processes unrelated to the benchmark.
pub(super) struct Others {
    ours: Vec<u32>,
    processors: f64,
}

/// The cumulative background CPU time at the start of a sample.
pub(super) struct Mark {
    seconds: f64,
    at: Instant,
}

impl Others {
    /// Creates a monitor that ignores this process, `own_pids`, their descendants and kernel
    /// threads.
    pub(super) fn than(ours: &[u32]) -> Self {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let mut ours = ours.to_vec();
        ours.push(std::process::id());
        Self {
            ours,
            processors: processors as f64,
        }
    }

    /// Waits up to `timeout` for background CPU usage to become low. Returns immediately if
    /// `timeout` is zero.
    pub(super) fn wait_for_quiet(&self, limit: Duration, shutdown: &Shutdown) -> Result<()> {
        let start = Instant::now();
        while start.elapsed() < limit {
            let mark = self.mark();
            std::thread::sleep(LOOK);
            go_on(shutdown)?;
            if self.share_since(&mark) < DISTURBS {
                break;
            }
        }
        Ok(())
    }

    pub(super) fn mark(&self) -> Mark {
        Mark {
            seconds: self.seconds(),
            at: Instant::now(),
        }
    }

    /// Returns the fraction of total CPU capacity, from 0 to 1, that unrelated processes have used
    /// since `snapshot`.
    pub(super) fn share_since(&self, mark: &Mark) -> f64 {
        let all = mark.at.elapsed().as_secs_f64() * self.processors;
        ((self.seconds() - mark.seconds) / all).max(0.0)
    }

    /// Returns the total CPU seconds of all running unrelated processes and their exited children.
    fn seconds(&self) -> f64 {
        // The CPU time of a process that exits between two snapshots is still counted, as part of
        // its parent's.
        let processes = Stat::all();
        let times = foreign(&processes, &self.ours).map(|it| it.processor);
        times.sum::<Duration>().as_secs_f64()
    }
}

/// Returns all processes except `own_pids`, their descendants and kernel threads.
fn foreign<'a>(processes: &'a [Stat], ours: &[u32]) -> impl Iterator<Item = &'a Stat> {
    let ours = with_descendants(ours, processes);
    processes
        .iter()
        .filter(move |it| it.id != KERNEL && it.parent != KERNEL && !ours.contains(&it.id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_counts_with_its_ended_children() {
        let stat = "17 (a) b (c) S 4 17 17 0 -1 4194560 9 0 0 0 150 25 7 3 20 0 1 0 5 0 0";
        let process = Stat::parse(stat).expect("stat line is complete");
        assert_eq!((process.parent, process.processor.as_millis()), (4, 1850));
        assert!(Stat::parse("17 (a) S 1").is_none());
    }

    #[test]
    fn neither_ours_nor_what_ours_started_nor_the_kernel_is_foreign() {
        let process = |id, parent| Stat {
            id,
            parent,
            ..Stat::default()
        };
        let all = [
            process(1, 0),
            process(2, 0),
            process(3, 2),
            process(10, 1),
            process(11, 10),
            process(12, 11),
            process(20, 1),
        ];
        let ids: Vec<_> = foreign(&all, &[10]).map(|it| it.id).collect();
        assert_eq!(ids, [1, 20]);
    }

    #[test]
    fn this_test_is_not_one_of_the_others() {
        let (own, others) = (std::process::id(), Others::than(&[]));
        let processes = Stat::all();
        assert!(processes.iter().any(|it| it.id == own));
        assert!(foreign(&processes, &others.ours).all(|it| it.id != own));
    }
}
