//! Manages the daemon processes and temporary files of a third-party VPN.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use processes::{Daemon, build_netns_command};
use runtime::shutdown::Shutdown;
use tempfile::TempDir;

use super::Endpoint;
use super::child::check_interrupted;

/// The maximum time to wait for a daemon to reach an expected state.
const WAIT_TIMEOUT: Duration = Duration::from_secs(15);
/// The interval between attempts while waiting for a daemon.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A set of daemons that are stopped on drop.
pub(super) struct Daemons {
    // Fields drop in declaration order, so the processes stop before their files are removed.
    running: Vec<Daemon>,
    files_to_remove: Vec<PathBuf>,
    directory: TempDir,
}

impl Daemons {
    /// Creates an empty set with a temporary directory for the daemons' files.
    pub(super) fn new() -> Result<Self> {
        Ok(Self {
            running: Vec::new(),
            files_to_remove: Vec::new(),
            directory: tempfile::Builder::new().prefix("getvpn-bench-").tempdir()?,
        })
    }

    pub(super) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Writes a file to the temporary directory and returns its path.
    pub(super) fn write(&self, name: &str, content: &str) -> Result<PathBuf> {
        let path = self.directory.path().join(name);
        fs::write(&path, content).with_context(|| path.display().to_string())?;
        Ok(path)
    }

    /// Removes a daemon's file outside the temporary directory, both now (in case an earlier run
    /// left it) and on drop.
    pub(super) fn remove_now_and_on_drop(&mut self, file: PathBuf) {
        let _ = fs::remove_file(&file);
        self.files_to_remove.push(file);
    }

    /// Starts a daemon in the network namespace of `endpoint`.
    pub(super) fn start(
        &mut self,
        endpoint: &Endpoint,
        program: &Path,
        arguments: &[&str],
        environment: &[(&str, &str)],
    ) -> Result<()> {
        let log = self.directory().join(format!("{}.log", endpoint.letter));
        let mut command = build_netns_command(endpoint.namespace, program);
        command.args(arguments).envs(environment.iter().copied());
        self.running.push(Daemon::start(&mut command, &log)?);
        Ok(())
    }

    /// Retries `attempt` until it succeeds.
    ///
    /// # Errors
    ///
    /// Fails after 15 s or as soon as a daemon exits. The error includes the last failure and the
    /// tail of the daemons' logs.
    pub(super) fn wait_for(
        &mut self,
        description: &str,
        shutdown: &Shutdown,
        mut attempt: impl FnMut() -> Result<()>,
    ) -> Result<()> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let Err(error) = attempt() else {
                return Ok(());
            };
            check_interrupted(shutdown)?;
            let exited = self.running.iter_mut().any(Daemon::has_exited);
            if exited || Instant::now() > deadline {
                let reason = if exited { "a daemon exited" } else { "timed out" };
                bail!("{description}: {reason}: {error:#}\n{}", self.log_tails());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        self.running.iter().map(Daemon::id).collect()
    }

    fn log_tails(&self) -> String {
        self.running.iter().map(Daemon::log_tail).collect()
    }
}

impl Drop for Daemons {
    fn drop(&mut self) {
        self.running.clear();
        for file in &self.files_to_remove {
            let _ = fs::remove_file(file);
        }
    }
}
