//! Runs child processes to completion with a timeout.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use processes::run_while;
use runtime::shutdown::Shutdown;

/// Returns an error if the user has interrupted the benchmark.
pub(super) fn go_on(shutdown: &Shutdown) -> Result<()> {
    if shutdown.requested() {
        bail!("interrupted");
    }
    Ok(())
}

/// Runs `command` to completion and returns its stdout.
pub(super) fn run(command: &mut Command, limit: Duration, shutdown: &Shutdown) -> Result<String> {
    let deadline = Instant::now() + limit;
    Ok(run_while(command, || {
        if shutdown.requested() {
            return Some("interrupted".to_owned());
        }
        let late = Instant::now() > deadline;
        late.then(|| format!("timed out after {} s", limit.as_secs()))
    })?)
}
