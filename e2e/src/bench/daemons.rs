//! Manages the daemon processes and temporary files of a third-party VPN.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use processes::{Daemon, inside};
use runtime::shutdown::Shutdown;
use tempfile::TempDir;

use super::End;
use super::child::go_on;

/// The maximum time to wait for a daemon to reach an expected state.
const PATIENCE: Duration = Duration::from_secs(15);
/// The interval between attempts while waiting for a daemon.
const PAUSE: Duration = Duration::from_millis(50);

/// A set of daemons that are stopped on drop.
pub(super) struct Daemons {
    // Fields drop in declaration order, so the processes stop before their files are removed.
    running: Vec<Daemon>,
    litter: Vec<PathBuf>,
    directory: TempDir,
}

impl Daemons {
    /// Creates an empty set with a temporary directory for the daemons' files.
    pub(super) fn none() -> Result<Self> {
        Ok(Self {
            running: Vec::new(),
            litter: Vec::new(),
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
    pub(super) fn tidy(&mut self, file: PathBuf) {
        let _ = fs::remove_file(&file);
        self.litter.push(file);
    }

    /// Starts a daemon in the network namespace of `endpoint`.
    pub(super) fn start(
        &mut self,
        end: &End,
        program: &Path,
        arguments: &[&str],
        environment: &[(&str, &str)],
    ) -> Result<()> {
        let log = self.directory().join(format!("{}.log", end.letter));
        let mut command = inside(end.namespace, program);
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
        what: &str,
        shutdown: &Shutdown,
        mut attempt: impl FnMut() -> Result<()>,
    ) -> Result<()> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let Err(error) = attempt() else {
                return Ok(());
            };
            go_on(shutdown)?;
            let ended = self.running.iter_mut().any(Daemon::has_ended);
            if ended || Instant::now() > deadline {
                let why = if ended {
                    "a daemon exited"
                } else {
                    "timed out"
                };
                bail!("{what}: {why}: {error:#}\n{}", self.said());
            }
            std::thread::sleep(PAUSE);
        }
    }

    pub(super) fn ids(&self) -> Vec<u32> {
        self.running.iter().map(Daemon::id).collect()
    }

    fn said(&self) -> String {
        self.running.iter().map(Daemon::said).collect()
    }
}

impl Drop for Daemons {
    fn drop(&mut self) {
        self.running.clear();
        for file in &self.litter {
            let _ = fs::remove_file(file);
        }
    }
}
