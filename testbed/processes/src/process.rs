//! Programs that run in the background.
//!
//! A process id alone may have been given to another process meanwhile; id and start time together name one process, so
//! nothing is ever signalled that was not started here.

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
use crate::command::{shown, tail_of};
use crate::stat::Stat;

/// How often the end of a process is looked for.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a [`Daemon`] may take to end when it is asked to.
const GOODBYE: Duration = Duration::from_secs(4);
/// Lines of a daemon's log that [`Daemon::said`] answers.
const LINES: usize = 20;

/// Starts a program in the background, with both outputs added to a file.
pub fn spawn(command: &mut Command, log: &Path) -> Result<Child, Error> {
    let unusable = |source| Error::Log {
        path: log.to_owned(),
        source,
    };
    let mut options = OpenOptions::new();
    options.create(true).append(true).mode(0o600);
    let output = options.open(log).map_err(unusable)?;
    let errors = output.try_clone().map_err(unusable)?;
    command
        .stdin(Stdio::null())
        .stdout(output)
        .stderr(errors)
        .spawn()
        .map_err(|source| Error::Start {
            command: shown(command),
            source,
        })
}

/// One process, told apart from a later one with the same id by its start time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessRecord {
    pub pid: i32,
    /// Start time in clock ticks since the machine started (field 22 of `/proc/PID/stat`).
    pub start_time: u64,
}

impl ProcessRecord {
    /// Starts a program in the background, in a session of its own, so that it outlives this one.
    pub fn start(command: &Command, log: &Path) -> Result<Self, Error> {
        // `setsid` replaces itself, so the id stays the same.
        let mut detached = Command::new("setsid");
        detached
            .arg(command.get_program())
            .args(command.get_args())
            .current_dir("/");
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => detached.env(name, value),
                None => detached.env_remove(name),
            };
        }
        let pid = i32::try_from(spawn(&mut detached, log)?.id()).unwrap_or(i32::MAX);
        Ok(Self::of(pid).unwrap_or(Self { pid, start_time: 0 }))
    }

    /// The process that has this id now.
    pub fn of(pid: i32) -> Option<Self> {
        let start_time = Stat::read(pid.cast_unsigned())?.start_time;
        Some(Self { pid, start_time })
    }

    /// Whether the process runs (a zombie does not).
    pub fn is_alive(&self) -> bool {
        let _ = waitpid(Pid::from_raw(self.pid), Some(WaitPidFlag::WNOHANG));
        Stat::read(self.pid.cast_unsigned())
            .is_some_and(|stat| stat.start_time == self.start_time && !stat.is_dead())
    }

    /// Sends a signal, if it is still this process.
    pub fn signal(&self, signal: Signal) -> Result<(), Error> {
        if !self.is_alive() {
            return Ok(());
        }
        match kill(Pid::from_raw(self.pid), signal) {
            Ok(()) | Err(Errno::ESRCH) => Ok(()),
            Err(source) => Err(Error::Signal {
                signal: signal.as_str(),
                pid: self.pid,
                source,
            }),
        }
    }

    /// Waits until the process is gone.
    pub fn wait_gone(&self, limit: Duration) -> Result<(), Error> {
        let start = Instant::now();
        while self.is_alive() {
            if start.elapsed() > limit {
                return Err(Error::Remains {
                    pid: self.pid,
                    after: limit,
                });
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}

/// Kills all of these processes and waits until none is left.
pub fn kill_all(pids: &[i32], limit: Duration) -> Result<(), Error> {
    let records: Vec<ProcessRecord> = pids
        .iter()
        .filter_map(|pid| ProcessRecord::of(*pid))
        .collect();
    for record in &records {
        record.signal(Signal::SIGKILL)?;
    }
    records
        .iter()
        .try_for_each(|record| record.wait_gone(limit))
}

/// A program that runs until this is dropped. It has a process group of its own: Ctrl-C on the terminal reaches only its owner,
/// which ends what it started in the right order.
#[derive(Debug)]
pub struct Daemon {
    child: Child,
    log: PathBuf,
}

impl Daemon {
    /// Starts it; what it says goes to the file `log`.
    pub fn start(command: &mut Command, log: &Path) -> Result<Self, Error> {
        Ok(Self {
            child: spawn(command.process_group(0), log)?,
            log: log.to_owned(),
        })
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// The end of what it said.
    pub fn said(&self) -> String {
        tail_of(&self.log, LINES)
    }

    /// Whether it has ended by itself.
    pub fn has_ended(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if self.has_ended() {
            return;
        }
        let _ = kill(
            Pid::from_raw(self.child.id().cast_signed()),
            Signal::SIGTERM,
        );
        let deadline = Instant::now() + GOODBYE;
        while !self.has_ended() && Instant::now() < deadline {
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
    fn a_process_id_that_now_belongs_to_another_process_is_not_signalled() {
        let mut child = Command::new("sleep").arg("60").spawn().expect("sleep");
        let right = ProcessRecord::of(child.id().cast_signed()).expect("it runs");
        let wrong = ProcessRecord {
            start_time: right.start_time + 1,
            ..right
        };
        assert!(!wrong.is_alive());
        wrong.signal(Signal::SIGKILL).expect("nothing to do");
        assert!(right.is_alive());
        right.signal(Signal::SIGKILL).expect("killed");
        let limit = Duration::from_secs(60);
        right.wait_gone(limit).expect("it ends");
        let _ = child.wait();
    }
}
