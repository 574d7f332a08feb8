//! Management of background processes.
//!
//! PIDs can be reused, so a process is identified by its PID and start time. This prevents
//! signalling an unrelated process.

use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::command::{format_command, tail_file};
use crate::stat::ProcStat;

/// Interval for polling whether a process has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Grace period between SIGTERM and SIGKILL when a [`Daemon`] is stopped.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(4);
/// Number of log lines that [`Daemon::log_tail`] returns.
const LOG_TAIL_LINES: usize = 20;

/// Starts a command in the background and appends its stdout and stderr to `log`.
pub fn spawn(command: &mut Command, log: &Path) -> Result<Child, Error> {
    let log_error = |source| Error::Log { path: log.to_owned(), source };
    let mut options = OpenOptions::new();
    options.create(true).append(true).mode(0o600);
    let output = options.open(log).map_err(log_error)?;
    let errors = output.try_clone().map_err(log_error)?;
    command
        .stdin(Stdio::null())
        .stdout(output)
        .stderr(errors)
        .spawn()
        .map_err(|source| Error::Start { command: format_command(command), source })
}

/// A process, identified by PID and start time to guard against PID reuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessRecord {
    pub pid: i32,
    /// Start time in clock ticks since boot (field 22 of `/proc/PID/stat`).
    pub start_time: u64,
}

impl ProcessRecord {
    /// Starts a command in a new session, so that it outlives the calling process.
    pub fn start(command: &Command, log: &Path) -> Result<Self, Error> {
        // Detach the command with `setsid`. `setsid` execs without forking, so the command keeps
        // the spawned PID.
        let mut detached = Command::new("setsid");
        detached.arg(command.get_program()).args(command.get_args()).current_dir("/");
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => detached.env(name, value),
                None => detached.env_remove(name),
            };
        }
        let pid = i32::try_from(spawn(&mut detached, log)?.id()).unwrap_or(i32::MAX);
        Ok(Self::from_pid(pid).unwrap_or(Self { pid, start_time: 0 }))
    }

    /// Returns the record of the process that currently has this PID.
    pub fn from_pid(pid: i32) -> Option<Self> {
        let start_time = ProcStat::read(pid.cast_unsigned())?.start_time;
        Some(Self { pid, start_time })
    }

    /// Returns whether the process is running. A zombie counts as dead.
    pub fn is_alive(&self) -> bool {
        let _ = waitpid(Pid::from_raw(self.pid), Some(WaitPidFlag::WNOHANG));
        ProcStat::read(self.pid.cast_unsigned())
            .is_some_and(|stat| stat.start_time == self.start_time && !stat.is_dead())
    }

    /// Sends a signal, unless the process has exited or its PID was reused.
    pub fn send_signal(&self, signal: Signal) -> Result<(), Error> {
        if !self.is_alive() {
            return Ok(());
        }
        match kill(Pid::from_raw(self.pid), signal) {
            Ok(()) | Err(Errno::ESRCH) => Ok(()),
            Err(source) => Err(Error::Signal { signal: signal.as_str(), pid: self.pid, source }),
        }
    }

    /// Waits up to `timeout` for the process to exit.
    pub fn wait_for_exit(&self, timeout: Duration) -> Result<(), Error> {
        let start = Instant::now();
        while self.is_alive() {
            if start.elapsed() > timeout {
                return Err(Error::StillRunning { pid: self.pid, after: timeout });
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}

/// Kills the given processes and waits for them to exit.
pub fn kill_all(pids: &[i32], timeout: Duration) -> Result<(), Error> {
    let records: Vec<ProcessRecord> =
        pids.iter().filter_map(|pid| ProcessRecord::from_pid(*pid)).collect();
    for record in &records {
        record.send_signal(Signal::SIGKILL)?;
    }
    records.iter().try_for_each(|record| record.wait_for_exit(timeout))
}

/// A background process that is terminated on drop.
///
/// The process gets its own process group, so Ctrl-C reaches only the parent. The parent can then
/// stop its children in the right order.
#[derive(Debug)]
pub struct Daemon {
    child: Child,
    log: PathBuf,
}

impl Daemon {
    /// Starts the process and appends its output to `log`.
    pub fn start(command: &mut Command, log: &Path) -> Result<Self, Error> {
        Ok(Self { child: spawn(command.process_group(0), log)?, log: log.to_owned() })
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the last lines of the process's log.
    pub fn log_tail(&self) -> String {
        tail_file(&self.log, LOG_TAIL_LINES)
    }

    /// Returns whether the process has exited.
    pub fn has_exited(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if self.has_exited() {
            return;
        }
        let _ = kill(Pid::from_raw(self.child.id().cast_signed()), Signal::SIGTERM);
        let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
        while !self.has_exited() && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn does_not_signal_reused_pid() {
        let mut child = Command::new("sleep").arg("60").spawn().expect("sleep");
        let current =
            ProcessRecord::from_pid(child.id().cast_signed()).expect("the child should be running");
        let stale = ProcessRecord { start_time: current.start_time + 1, ..current };
        assert!(!stale.is_alive());
        stale.send_signal(Signal::SIGKILL).expect("nothing to do");
        assert!(current.is_alive());
        current.send_signal(Signal::SIGKILL).expect("killed");
        let timeout = Duration::from_secs(60);
        current.wait_for_exit(timeout).expect("the child should exit");
        let _ = child.wait();
    }
}
