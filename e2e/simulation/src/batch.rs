//! Runs many seeds on all CPUs.

use std::fmt;
use std::sync::Mutex;
use std::time::Duration;

use runtime::lock;

use crate::{Coverage, InjectedBug, run};

/// The combined result of several runs. It does not depend on thread scheduling.
#[derive(Debug, Default)]
pub struct Summary {
    pub passed: u64,
    /// The seed and description of each violation or panic.
    pub failures: Vec<(u64, String)>,
    pub coverage: Coverage,
    simulated: Duration,
    /// The recovery time and seed of each run that passed, in ascending order.
    recoveries: Vec<(Duration, u64)>,
}

pub fn run_seeds(seeds: impl Iterator<Item = u64> + Send, bug: Option<InjectedBug>) -> Summary {
    let seeds = Mutex::new(seeds);
    let summary = Mutex::new(Summary::default());
    let next_seed = || lock(&seeds).next();
    let work = || {
        while let Some(seed) = next_seed() {
            let result = std::panic::catch_unwind(|| run(seed, bug));
            let mut summary = lock(&summary);
            match result {
                Ok(Ok(report)) => {
                    summary.passed += 1;
                    summary.simulated += report.simulated;
                    summary.recoveries.push((report.recovery_time, seed));
                    for (event, count) in report.coverage.0 {
                        summary.coverage.add(event, count);
                    }
                }
                Ok(Err(violation)) => {
                    eprintln!("seed {seed} failed");
                    summary.failures.push((seed, violation.to_string()));
                }
                Err(_) => summary.failures.push((seed, format!("seed {seed} panicked"))),
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work);
        }
    });
    let mut summary = std::mem::take(&mut *lock(&summary));
    summary.failures.sort();
    summary.recoveries.sort();
    summary
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (event, count) in &self.coverage.0 {
            writeln!(f, "{count:>10}  {event}")?;
        }
        for (seed, failure) in &self.failures {
            writeln!(f, "{failure}\n  repeat: cargo run --bin getvpn-sim -- {seed} --trace")?;
        }
        if let Some((longest, seed)) = self.recoveries.last() {
            let [median, p99] =
                [50, 99].map(|percent| self.recoveries[self.recoveries.len() * percent / 100].0);
            writeln!(
                f,
                "recovery: median {median:.0?}, 99th percentile {p99:.0?}, longest {longest:.0?} (seed {seed})"
            )?;
        }
        let hours = self.simulated.as_secs_f64() / 3600.0;
        write!(
            f,
            "{} seeds passed, {} failed; {hours:.1} hours simulated",
            self.passed,
            self.failures.len()
        )
    }
}
