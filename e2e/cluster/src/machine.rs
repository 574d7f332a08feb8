//! A simulated cluster host, made of its own mount, PID, network and UTS namespaces.
//!
//! When a machine's init process exits, the kernel kills its other processes and removes its
//! mounts, interfaces and firewall rules.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::sched::{CloneFlags, setns};

use crate::files;
use crate::paths::ClusterPaths;
use crate::record::{INIT_NAME, Process, ProcessTable};
use processes::{ProcessRecord, run, tail_file};

/// Shell script that sets up a machine inside the new namespaces.
const SETUP_SCRIPT: &str = include_str!("../machine.sh");
/// Timeout for setting up a machine's namespaces and mounts.
const START_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Clone)]
pub struct Machine {
    /// Machine name, such as `control` or `node-1`.
    pub name: String,
    pub init: Process,
}

impl Machine {
    /// Returns the machine called `name` if it is running.
    pub fn find(records: &ProcessTable, name: &str) -> Result<Self> {
        let init = records.find(INIT_NAME, Some(name)).filter(|it| it.is_alive());
        let init = init.with_context(|| format!("machine `{name}` is not running"))?;
        Ok(Self { name: name.to_owned(), init: init.clone() })
    }

    /// Starts a machine with `init` as PID 1. The host directories in `visible` stay accessible at
    /// the same paths.
    pub(crate) fn start(
        paths: &ClusterPaths,
        records: &mut ProcessTable,
        name: &str,
        init: &Path,
        visible: &[&Path],
    ) -> Result<Self> {
        let machine_dir = paths.machine_dir(name);
        files::create_dir_all(&machine_dir)?;
        let log = paths.log_file(&format!("{name}-init"));
        let mut command = Command::new("setsid");
        command
            .args(["unshare", "--net", "--mount", "--pid", "--uts", "--ipc"])
            .args(["--propagation", "slave"])
            .args(["--fork", "--kill-child", "--mount-proc"])
            .args(["sh", "-c", SETUP_SCRIPT, "machine"])
            .arg(init)
            .arg(&machine_dir)
            .args(visible);
        let parent_pid = spawn(&mut command, &log)?;
        let program = fs::canonicalize(init)?;
        // The setup script execs the init binary once everything is mounted.
        let is_init =
            |pid| fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|exe| exe == program);
        let Some(pid) = wait_for_child(parent_pid, is_init) else {
            bail!("machine {name} failed to start: {}", tail_file(&log, 10));
        };
        let machine =
            Self { name: name.to_owned(), init: Process::from_pid(INIT_NAME, Some(name), pid)? };
        records.insert(machine.init.clone())?;
        run(machine.enter().args(["hostname", name]))?;
        Ok(machine)
    }

    /// Returns an `nsenter` command for the machine's namespaces. The caller adds the program and
    /// its arguments.
    pub fn enter(&self) -> Command {
        let mut command = Command::new("nsenter");
        command
            .args(["--target", &self.init.pid.to_string()])
            .args(["--mount", "--net", "--pid", "--uts", "--ipc", "--"]);
        command
    }

    /// Starts `program` inside the machine in a new session, with stdout and stderr redirected to
    /// `log`.
    pub(crate) fn spawn(
        &self,
        records: &mut ProcessTable,
        log: &Path,
        name: &str,
        program: &Path,
        arguments: &[String],
    ) -> Result<()> {
        let mut command = Command::new("setsid");
        let enter = self.enter();
        command
            .arg(enter.get_program())
            .args(enter.get_args())
            .arg(program)
            .args(arguments)
            // Make Go binaries collect garbage less often, trading memory for CPU time.
            .env("GOGC", "300");
        let parent_pid = spawn(&mut command, log)?;
        // Entering a PID namespace affects only child processes, so the program runs as a child of
        // `nsenter`.
        let Some(pid) = wait_for_child(parent_pid, |_| true) else {
            bail!("{name} failed to start: {}", tail_file(log, 10));
        };
        let process = Process::from_pid(name, Some(&self.name), pid)
            .with_context(|| format!("{name}: {}", tail_file(log, 10)))?;
        records.insert(process)
    }

    /// Runs `action` on a thread in the machine's network namespace. Sockets opened by `action`
    /// stay in that namespace.
    pub fn run_in_netns<T: Send>(&self, action: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let namespace = self.network_namespace();
        let name = &self.name;
        std::thread::scope(|scope| {
            let thread = scope.spawn(move || {
                let file = fs::File::open(&namespace)
                    .with_context(|| format!("cannot open {}", namespace.display()))?;
                setns(file, CloneFlags::CLONE_NEWNET)
                    .with_context(|| format!("cannot enter the network namespace of {name}"))?;
                action()
            });
            match thread.join() {
                Ok(outcome) => outcome,
                Err(panic) => std::panic::resume_unwind(panic),
            }
        })
    }

    pub fn network_namespace(&self) -> std::path::PathBuf {
        format!("/proc/{}/ns/net", self.init.pid).into()
    }
}

/// Starts `command` in the background with stdout and stderr redirected to `log`. Returns its PID.
pub(crate) fn spawn(command: &mut Command, log: &Path) -> Result<i32> {
    let child = processes::spawn(command.current_dir("/"), log)?;
    Ok(child.id().cast_signed())
}

/// Waits until the child of `parent_pid` satisfies `is_ready` and returns its PID. Returns `None`
/// on timeout or if the parent exits first.
fn wait_for_child(parent_pid: i32, is_ready: impl Fn(i32) -> bool) -> Option<i32> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        if let Some(pid) = first_child(parent_pid).filter(|pid| is_ready(*pid)) {
            return Some(pid);
        }
        if !ProcessRecord::from_pid(parent_pid)?.is_alive() || Instant::now() > deadline {
            return None;
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Returns the PID of the first child of `pid`, if any.
fn first_child(pid: i32) -> Option<i32> {
    fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"))
        .ok()?
        .split_whitespace()
        .next()?
        .parse()
        .ok()
}
