//! One member of the node: a process in the network of its pod, started again when it ends.

use std::fs;
use std::io::{BufRead, BufReader, PipeReader, Write};
use std::path::Path;
use std::process::{Child, Command};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crds::pod as place;
use nix::sys::prctl;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use runtime::lock;
use serde_json::Value;

use super::netns::enter;
use super::{Answer, Sandbox, control_socket, member_directories};
use crate::control::client;
use crate::pod::WAS_RUNNING;
use crate::pod::probe::{Probe, ask};
use crate::privileges;

/// File with what the member is made of.
const RECORD: &str = "sandbox.json";
/// How long a pod may wait for keys before it is told why there are none.
pub(super) const KEYS: Duration = Duration::from_secs(60);
/// How often it is looked whether there are keys.
const LOOK: Duration = Duration::from_millis(20);
/// Pause before an ended member is started again.
const PAUSE: Duration = Duration::from_secs(1);
/// How long a member may take to say goodbye.
const GOODBYE: Duration = Duration::from_secs(3);

/// A member under way.
pub(super) struct Member {
    pub(super) progress: Progress,
    thread: JoinHandle<()>,
}

/// How far a member is.
#[derive(Clone)]
pub(super) struct Progress {
    id: String,
    state: Arc<(Mutex<State>, Condvar)>,
}

#[derive(Default)]
struct State {
    process: Option<i32>,
    ends: bool,
    /// Why it is not even started.
    fault: Option<String>,
    /// What it said last that keeps it from its work.
    problem: Option<String>,
}

/// What the directory of a member says.
pub(super) fn recorded(directory: &Path) -> Option<Sandbox> {
    let text = fs::read_to_string(directory.join(RECORD)).ok()?;
    serde_json::from_str(&text).ok()
}

impl Member {
    /// Starts the member of a pod, and remembers it.
    pub(super) fn start(sandbox: Sandbox) -> Result<Self, String> {
        let directory = member_directories().join(&sandbox.id);
        if recorded(&directory).as_ref() != Some(&sandbox) {
            let made = crate::private_directory(&directory);
            let record = serde_json::to_vec(&sandbox).map_err(|error| error.to_string())?;
            made.and_then(|()| fs::write(directory.join(RECORD), record))
                .map_err(|error| format!("{}: {error}", directory.display()))?;
        }
        let progress = Progress {
            id: sandbox.id.clone(),
            state: Arc::default(),
        };
        let state = Arc::clone(&progress.state);
        let thread = std::thread::spawn(move || watch_over(&sandbox, &directory, &state));
        Ok(Self { progress, thread })
    }

    /// Lets the process run, and starts no other.
    pub(super) fn retire(&self) {
        let (state, changed) = &*self.progress.state;
        lock(state).ends = true;
        changed.notify_all();
    }

    /// Ends the process. The firewall rules stay as long as the pod's network.
    pub(super) fn end(self) {
        self.retire();
        let signal = |signal| {
            if let Some(process) = lock(&self.progress.state.0).process {
                let _ = kill(Pid::from_raw(process), signal);
            }
        };
        signal(Signal::SIGTERM);
        let deadline = Instant::now() + GOODBYE;
        while !self.thread.is_finished() && Instant::now() < deadline {
            std::thread::sleep(LOOK);
        }
        signal(Signal::SIGKILL);
        let _ = self.thread.join();
    }
}

impl Progress {
    /// Waits until it holds keys.
    /// Errors: What it waits for, when that takes too long.
    pub(super) fn wait_for_keys(&self, deadline: Instant) -> Answer {
        loop {
            // That of the agent before may still answer.
            let answering = client::listening_process(&control_socket(&self.id));
            let is_ours = answering.is_some() && answering == lock(&self.state.0).process;
            let missing = match is_ours.then(|| check(&self.id)) {
                Some(Ok(())) => return Ok(()),
                Some(Err(missing)) => missing,
                None => "it is not enrolled".to_owned(),
            };
            let state = lock(&self.state.0);
            if let Some(fault) = &state.fault {
                return Err(fault.clone());
            }
            if state.ends || Instant::now() > deadline {
                let problem = state.problem.as_ref().unwrap_or(&missing);
                return Err(format!("the pod's member has no keys: {problem}"));
            }
            drop(state);
            std::thread::sleep(LOOK);
        }
    }
}

/// Whether a member holds keys.
pub(super) fn check(id: &str) -> Answer {
    ask(Probe::Ready, &control_socket(id))
}

/// Keeps the member running until it is to end. The thread, and what it starts, is in the pod's network and has no privilege that a
/// sidecar has not.
fn watch_over(sandbox: &Sandbox, directory: &Path, (state, changed): &(Mutex<State>, Condvar)) {
    if let Err(fault) = enter(&sandbox.network).and_then(|()| reduce_privileges()) {
        tracing::error!(pod = %sandbox.pod, fault, "cannot enter the network of a pod");
        lock(state).fault = Some(fault);
        return;
    }
    loop {
        let mut now = lock(state);
        if now.ends {
            return;
        }
        let started = start(sandbox, directory);
        now.process = started
            .as_ref()
            .ok()
            .map(|(child, _)| child.id().cast_signed());
        drop(now);
        match started {
            Ok((mut child, log)) => {
                hand_on(&sandbox.pod.to_string(), log, state);
                // It stays a zombie, and its number is no other process's, until here.
                let mut now = lock(state);
                let ended = child.wait();
                now.process = None;
                if !now.ends {
                    let ended = ended.map(|it| it.to_string()).unwrap_or_default();
                    tracing::warn!(pod = %sandbox.pod, ended, "a member ended; starting it again");
                }
            }
            Err(error) => tracing::error!(pod = %sandbox.pod, %error, "cannot start a member"),
        }
        let now = lock(state);
        if !now.ends {
            drop(changed.wait_timeout(now, PAUSE));
        }
    }
}

/// Gives up what a sidecar has not.
fn reduce_privileges() -> Result<(), String> {
    privileges::reduce().map_err(|error| error.to_string())?;
    // Else the next program would have again what was given up.
    prctl::set_no_new_privs().map_err(|error| error.to_string())
}

fn start(sandbox: &Sandbox, directory: &Path) -> std::io::Result<(Child, PipeReader)> {
    let (log, end) = std::io::pipe()?;
    let addresses = sandbox.addresses.iter().map(ToString::to_string);
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut command = Command::new("/proc/self/exe");
    command
        .args(place::ARGUMENTS)
        .env_clear()
        .env("PATH", path)
        .env(place::POD_NAME, &sandbox.pod.name)
        .env(place::POD_NAMESPACE, &sandbox.pod.namespace)
        .env(place::POD_UID, &sandbox.pod.uid)
        .env(
            place::POD_ADDRESSES,
            addresses.collect::<Vec<_>>().join(","),
        )
        .env(place::STATE, directory)
        .env(place::INTERFACES, sandbox.member.interfaces.join(","))
        .env(place::FAILURE_MODE, sandbox.member.failure_mode.word())
        .envs(sandbox.was_running.then_some((WAS_RUNNING, "true")))
        .env("GETVPN_LOG", &sandbox.member.log)
        .env("GETVPN_LOG_FORMAT", "json")
        .stdin(std::process::Stdio::null())
        .stdout(end.try_clone()?)
        .stderr(end);
    Ok((command.spawn()?, log))
}

/// Writes what a member logs among the agent's own lines, with its pod, until the member ends.
fn hand_on(pod: &str, log: PipeReader, state: &Mutex<State>) {
    for line in BufReader::new(log).lines().map_while(Result::ok) {
        let said: Value = serde_json::from_str(&line).unwrap_or_default();
        if let Some(problem) = said["problem"].as_str() {
            lock(state).problem = Some(problem.to_owned());
        }
        let line = match line.strip_prefix('{') {
            Some(rest) => format!("{{\"member\":\"{pod}\",{rest}"),
            None => format!("{pod}: {line}"),
        };
        let _ = writeln!(std::io::stderr(), "{line}");
    }
}
