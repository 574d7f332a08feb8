//! Tracks cluster processes by PID and start time, so that a reused PID is never signalled.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use processes::{ProcStat, ProcessRecord};
use serde::{Deserialize, Serialize};

use crate::files;

/// Timeout for a process to exit after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(120);

/// Name under which a machine's init process is recorded.
pub(crate) const INIT_NAME: &str = "init";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Process {
    /// Component name such as `kubelet`, or `init` for a machine's PID 1.
    pub name: String,
    /// Machine that the process runs in, or `None` if it runs on the host.
    pub machine: Option<String>,
    /// PID in the host's PID namespace.
    pub pid: i32,
    /// Start time in clock ticks since the system started (field 22 of `/proc/PID/stat`).
    pub start_time: u64,
}

impl Process {
    /// Creates a record for the running process `pid`.
    pub fn from_pid(name: &str, machine: Option<&str>, pid: i32) -> Result<Self> {
        let record = ProcessRecord::from_pid(pid);
        let record =
            record.with_context(|| format!("{name} (process {pid}) exited immediately"))?;
        Ok(Self {
            name: name.to_owned(),
            machine: machine.map(str::to_owned),
            pid,
            start_time: record.start_time,
        })
    }

    fn record(&self) -> ProcessRecord {
        ProcessRecord { pid: self.pid, start_time: self.start_time }
    }

    /// Returns whether this is a machine's init process.
    pub fn is_init(&self) -> bool {
        self.name == INIT_NAME
    }

    /// Returns whether the process is running and not a zombie.
    pub fn is_alive(&self) -> bool {
        self.record().is_alive()
    }

    /// Sends `signal` unless the process has exited or its PID was reused.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let sent = self.record().send_signal(signal);
        sent.with_context(|| self.name.clone())
    }

    /// Resumes a stopped component and its parent `nsenter`, which stops whenever its child does.
    pub fn resume(&self) -> Result<()> {
        let stat = ProcStat::read(self.pid.cast_unsigned());
        let parent = stat.and_then(|stat| ProcessRecord::from_pid(stat.parent.cast_signed()));
        parent.context("the process has exited")?.send_signal(Signal::SIGCONT)?;
        self.signal(Signal::SIGCONT)
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&self) -> Result<()> {
        self.signal(Signal::SIGKILL)?;
        let gone = self.record().wait_for_exit(KILL_TIMEOUT);
        gone.with_context(|| self.name.clone())
    }
}

/// List of the cluster's processes, persisted in the state directory.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ProcessTable {
    #[serde(skip)]
    file: PathBuf,
    processes: Vec<Process>,
}

impl ProcessTable {
    /// Reads the process table from the directory `state`. Returns an empty table if there is no
    /// cluster.
    pub fn read(state: &Path) -> Result<Self> {
        let file = state.join("processes.json");
        let records = files::read_json(&file)?.unwrap_or_default();
        Ok(Self { file, ..records })
    }

    /// Returns the most recently recorded process called `name` in `machine`.
    pub fn find(&self, name: &str, machine: Option<&str>) -> Option<&Process> {
        self.processes
            .iter()
            .rev()
            .find(|process| process.name == name && process.machine.as_deref() == machine)
    }

    pub fn all(&self) -> &[Process] {
        &self.processes
    }

    /// Adds `process`, replacing any record with the same name and machine, and saves the table.
    pub fn insert(&mut self, process: Process) -> Result<()> {
        self.processes.retain(|old| old.name != process.name || old.machine != process.machine);
        self.processes.push(process);
        files::write_atomic(&self.file, &serde_json::to_vec_pretty(self)?)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn insert_replaces_record_only_in_same_machine() {
        let directory = std::env::temp_dir().join(format!("getvpn-records-{}", std::process::id()));
        fs::create_dir_all(&directory).expect("directory");
        let mut records = ProcessTable::read(&directory).expect("empty");
        let process = |machine: &str, pid| Process {
            name: "kubelet".to_owned(),
            machine: Some(machine.to_owned()),
            pid,
            start_time: 1,
        };
        for (machine, pid) in [("node-1", 1), ("node-2", 2), ("node-1", 3)] {
            records.insert(process(machine, pid)).expect("written");
        }
        let reloaded = ProcessTable::read(&directory).expect("written");
        let pids: Vec<i32> = reloaded.all().iter().map(|process| process.pid).collect();
        assert_eq!(pids, [2, 3]);
        assert_eq!(reloaded.find("kubelet", Some("node-1")).map(|p| p.pid), Some(3));
        fs::remove_dir_all(directory).expect("removed");
    }
}
