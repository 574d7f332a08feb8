//! Processes that the cluster started: recorded with their start time, and ended by it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use processes::ProcessRecord;
use serde::{Deserialize, Serialize};

use crate::files;

/// How long a killed process may take to be gone.
const END: Duration = Duration::from_secs(120);

/// Name of a machine's first process.
pub(crate) const FIRST: &str = "init";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Process {
    /// What it is: `kubelet`, or `init` for the first process of a machine.
    pub name: String,
    /// The machine it runs in; none for one that runs outside.
    pub machine: Option<String>,
    /// Process id, as seen outside of the machines.
    pub pid: i32,
    /// Start time in clock ticks since the system started (field 22 of `/proc/PID/stat`).
    pub start_time: u64,
}

impl Process {
    /// Records a process that runs now.
    pub fn of(name: &str, machine: Option<&str>, pid: i32) -> Result<Self> {
        let record = ProcessRecord::of(pid);
        let record = record.with_context(|| format!("{name} (process {pid}) ended at once"))?;
        Ok(Self {
            name: name.to_owned(),
            machine: machine.map(str::to_owned),
            pid,
            start_time: record.start_time,
        })
    }

    fn record(&self) -> ProcessRecord {
        ProcessRecord {
            pid: self.pid,
            start_time: self.start_time,
        }
    }

    /// Whether it is the first process of a machine.
    pub fn is_first(&self) -> bool {
        self.name == FIRST
    }

    /// Whether it runs (a zombie does not).
    pub fn is_alive(&self) -> bool {
        self.record().is_alive()
    }

    /// Sends a signal if it is still this process.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let sent = self.record().signal(signal);
        sent.with_context(|| self.name.clone())
    }

    /// Ends it with SIGKILL and waits until it is gone.
    pub fn kill(&self) -> Result<()> {
        self.signal(Signal::SIGKILL)?;
        let gone = self.record().wait_gone(END);
        gone.with_context(|| self.name.clone())
    }
}

/// All processes of the cluster, kept in a file of its state directory.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Records {
    #[serde(skip)]
    file: PathBuf,
    processes: Vec<Process>,
}

impl Records {
    /// Reads the records of the cluster in `state`; empty when there is none.
    pub fn read(state: &Path) -> Result<Self> {
        let file = state.join("processes.json");
        let records = files::read_json(&file)?.unwrap_or_default();
        Ok(Self { file, ..records })
    }

    /// The last recorded process of that name in that machine.
    pub fn find(&self, name: &str, machine: Option<&str>) -> Option<&Process> {
        self.processes
            .iter()
            .rev()
            .find(|process| process.name == name && process.machine.as_deref() == machine)
    }

    pub fn all(&self) -> &[Process] {
        &self.processes
    }

    /// Adds a process in place of an earlier one of the same name, and writes the file.
    pub fn put(&mut self, process: Process) -> Result<()> {
        self.processes
            .retain(|old| old.name != process.name || old.machine != process.machine);
        self.processes.push(process);
        files::replace(&self.file, &serde_json::to_vec_pretty(self)?)
    }
}

#[cfg(test)]
mod self_tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_restarted_program_replaces_its_record_in_the_same_machine_only() {
        let directory = std::env::temp_dir().join(format!("getvpn-records-{}", std::process::id()));
        fs::create_dir_all(&directory).expect("directory");
        let mut records = Records::read(&directory).expect("empty");
        let process = |machine: &str, pid| Process {
            name: "kubelet".to_owned(),
            machine: Some(machine.to_owned()),
            pid,
            start_time: 1,
        };
        for (machine, pid) in [("node-1", 1), ("node-2", 2), ("node-1", 3)] {
            records.put(process(machine, pid)).expect("written");
        }
        let again = Records::read(&directory).expect("written");
        let pids: Vec<i32> = again.all().iter().map(|process| process.pid).collect();
        assert_eq!(pids, [2, 3]);
        assert_eq!(
            again.find("kubelet", Some("node-1")).map(|p| p.pid),
            Some(3)
        );
        fs::remove_dir_all(directory).expect("removed");
    }
}
