//! Keeps a [`crate::worker`] running, and carries out its calls.

use std::io::{self, BufRead, BufReader};
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::{Child, Command};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use gm_sidecar_member::{agent_api, messages};
use runtime::{lock, log_event};
use serde_json::{Value, json};

use crate::members::Members;
use crate::watchdog::{self, Watchdog};
use crate::worker_api::{Call, HEARTBEAT_INTERVAL};
use crate::{released_namespaces, running_pods};

const RESTART_BACKOFF: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct WorkerSupervisor {
    process: Mutex<Process>,
    is_responding: AtomicBool,
    /// Pods join and leave only after the takeover.
    pub(crate) has_all_members: AtomicBool,
}

#[derive(Default)]
struct Process {
    child: Option<Child>,
    is_stopped: bool,
}

impl WorkerSupervisor {
    /// Returns after [`Self::stop`]. Members that connect to `listener` between two workers wait
    /// for the next.
    pub(crate) fn run(&self, listener: &UnixListener, members: &Members) {
        let mut watchdog = Watchdog::new();
        while let Some(calls) = self.spawn(listener).transpose() {
            let Err(error) = calls.and_then(|calls| self.serve(&calls, members, &mut watchdog));
            self.is_responding.store(false, Ordering::Relaxed);
            let mut process = lock(&self.process);
            let ended = process.child.take().and_then(kill).unwrap_or_default();
            if !process.is_stopped {
                log_event!(&messages::NODE_WORKER_FAILED, %error, ended);
            }
            drop(process);
            std::thread::sleep(RESTART_BACKOFF);
        }
    }

    pub(crate) fn stop(&self) {
        let mut process = lock(&self.process);
        process.is_stopped = true;
        process.child.take().and_then(kill);
    }

    pub(crate) fn is_responding(&self) -> bool {
        self.is_responding.load(Ordering::Relaxed)
    }

    fn spawn(&self, listener: &UnixListener) -> io::Result<Option<UnixStream>> {
        let mut process = lock(&self.process);
        if process.is_stopped {
            return Ok(None);
        }
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_read_timeout(Some(HEARTBEAT_INTERVAL))?;
        ours.set_write_timeout(Some(HEARTBEAT_INTERVAL * watchdog::MIN_LIMIT))?;
        let mut command = Command::new("/proc/self/exe");
        command
            .args(std::env::args_os().skip(1))
            .arg("--worker")
            .stdin(OwnedFd::from(listener.try_clone()?))
            .stdout(OwnedFd::from(theirs));
        process.child = Some(command.spawn()?);
        Ok(Some(ours))
    }

    /// Returns why the worker is of no more use.
    fn serve(
        &self,
        stream: &UnixStream,
        members: &Members,
        watchdog: &mut Watchdog,
    ) -> io::Result<std::convert::Infallible> {
        let mut calls = BufReader::new(stream);
        let mut line = Vec::new();
        watchdog.handle_start();
        loop {
            match calls.read_until(b'\n', &mut line) {
                Ok(0) => return Err(io::Error::other("it has exited")),
                Ok(_) => {
                    watchdog.handle_heartbeat();
                    self.is_responding.store(true, Ordering::Relaxed);
                    let call = serde_json::from_slice(&std::mem::take(&mut line))?;
                    agent_api::write_message(stream, &self.handle_call(call, members))?;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    if watchdog.handle_missed_heartbeat() {
                        return Err(io::Error::other("it sends no heartbeats"));
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn handle_call(&self, call: Call, members: &Members) -> Value {
        let is_replaced = members.is_spawning_disabled();
        match call {
            Call::Heartbeat => Value::Null,
            Call::ListPods if is_replaced || !self.has_all_members.load(Ordering::Relaxed) => {
                Value::Null
            }
            Call::ListPods => json!(running_pods::list(members)),
            Call::ListStartFailures => json!(members.list_start_failures()),
            Call::Apply(_) | Call::Release(_) if is_replaced => json!([]),
            Call::Apply(changes) => json!(running_pods::apply_membership_changes(members, changes)),
            Call::Release(namespaces) => {
                json!(released_namespaces::release_pods(members, &namespaces))
            }
        }
    }
}

/// Returns the exit status.
fn kill(mut child: Child) -> Option<String> {
    let status = child.kill().and_then(|()| child.wait());
    status.ok().map(|status| status.to_string())
}
