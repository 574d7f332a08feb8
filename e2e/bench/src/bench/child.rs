//! Runs child processes to completion with a timeout.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use processes::run_cancellable;
use runtime::shutdown::Shutdown;

/// Returns an error if the user has interrupted the benchmark.
pub(super) fn check_interrupted(shutdown: &Shutdown) -> Result<()> {
    if shutdown.is_requested() {
        bail!("interrupted");
    }
    Ok(())
}

/// Runs `command` to completion and returns its stdout.
pub(super) fn run(command: &mut Command, timeout: Duration, shutdown: &Shutdown) -> Result<String> {
    let deadline = Instant::now() + timeout;
    Ok(run_cancellable(command, || {
        if shutdown.is_requested() {
            return Some("interrupted".to_owned());
        }
        let timed_out = Instant::now() > deadline;
        timed_out.then(|| format!("timed out after {} s", timeout.as_secs()))
    })?)
}
