//! Supervises one member process in its pod's network namespace, as directed by a
//! [`ProcessLifecycle`].

use std::io::{self, BufRead, BufReader, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crds::enrolment::NodeLimitation;
use crds::node_member::StartFailure;
use crds::pod;
use gm_feed::node::{NewMember, ProcessLifecycle, StartAction, StopAction};
use gm_sidecar_member::agent_api::Sandbox;
use gm_sidecar_member::control::client;
use gm_sidecar_member::pod::log_file::LogWriter;
use gm_sidecar_member::pod::probe::{self, Probe};
use gm_sidecar_member::pod::{
    NODE_HAS_REDIRECT_ENV_VAR, NODE_LIMITATIONS_ENV_VAR, POD_JOINS_INBOUND_ONLY_ENV_VAR,
    POD_WAS_RUNNING_ENV_VAR, heartbeat,
};
use gm_sidecar_member::requirements::has_redirect_features;
use gm_sidecar_member::{datapath, messages};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::unistd::Pid;
use runtime::{lock, log_event};
use serde::Deserialize;

use crate::cpu_weight::{CpuShare, ok_or_warn};
use crate::error::NodeError;
use crate::state::{SandboxRecord, control_socket, member_directory, transfer_member_directory};
use crate::watchdog::Watchdog;
use crate::{confinement, member_calls, netns};

/// Interval for polling whether a member has keys or has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Time for which a member must fail to start before the agent reports it.
const MIN_START_FAILURE_DURATION: Duration = Duration::from_secs(3);
/// Length at which a line of a member's log is split.
const MAX_LOG_LINE_BYTES: u64 = 64 << 10;
/// Prefix of the line with which a member exits.
const EXIT_MESSAGE_PREFIX: &str = "gm-sidecar: ";

/// The thread that keeps a member running.
pub(crate) struct Supervisor {
    pub(crate) member: Arc<Member>,
    pub(crate) cpu_share: CpuShare,
    thread: JoinHandle<()>,
}

/// Handle to a member process. Shared by the supervisor thread and any threads that wait for the
/// member to get keys.
pub(crate) struct Member {
    sandbox: Sandbox,
    pub(crate) record: Arc<SandboxRecord>,
    log: Mutex<LogWriter>,
    state: Mutex<MemberProcessState>,
    /// Condition variable that is signalled when restarts are disabled. It interrupts the
    /// supervisor's sleep between restarts.
    restarts_disabled: Condvar,
}

#[derive(Default)]
struct MemberProcessState {
    lifecycle: ProcessLifecycle,
    /// The error from entering the pod's network namespace. If set, no member process is spawned.
    setup_error: Option<Arc<NodeError>>,
    /// The most recent problem that the member logged ([`LogLine::problem`]).
    last_problem: Option<String>,
    /// Time of the first problem since the member last had a control socket.
    failing_since: Option<Instant>,
    /// Whether a process has exited with an error or by a signal.
    has_crashed: bool,
}

impl MemberProcessState {
    fn record_problem(&mut self, problem: String) {
        self.last_problem = Some(problem);
        self.failing_since.get_or_insert_with(Instant::now);
    }
}

/// A log line in which a member reports why it cannot work.
#[derive(Deserialize)]
struct LogLine {
    problem: String,
}

impl Supervisor {
    /// Saves the pod sandbox's details to disk and starts a member process for the pod.
    pub(crate) fn start(
        sandbox: Sandbox,
        cpu_share: CpuShare,
        limitations: Vec<NodeLimitation>,
    ) -> Result<Self, NodeError> {
        let member = Arc::new(Member::new(sandbox));
        member.record.save()?;
        let shared = Arc::clone(&member);
        let thread = thread::Builder::new()
            .spawn(move || {
                if cpu_share.nice != 0 {
                    let result = datapath::set_nice(cpu_share.nice);
                    ok_or_warn(result.map_err(NodeError::with_operation("set a nice value")));
                }
                if shared.enter_sandbox() {
                    let command = || shared.prepare_process(&limitations);
                    shared.supervise(command, heartbeat::INTERVAL);
                }
            })
            .map_err(NodeError::with_operation("spawn a thread"))?;
        Ok(Self { member, cpu_share, thread })
    }

    /// Stops the member process. The firewall rules stay until the pod's network namespace is
    /// deleted.
    pub(crate) fn stop(self) {
        let pod = &self.member.sandbox.pod;
        self.member.disable_restarts();
        loop {
            // Hold the lock while sending the signal. Otherwise, the process could be reaped and
            // its PID reused.
            let mut state = lock(&self.member.state);
            let (pid, signal) = match state.lifecycle.poll_stop(Instant::now()) {
                StopAction::Terminate(pid) => (pid, Signal::SIGTERM),
                StopAction::Kill(pid) => (pid, Signal::SIGKILL),
                StopAction::Wait => {
                    drop(state);
                    thread::sleep(POLL_INTERVAL);
                    continue;
                }
                StopAction::Done => break,
            };
            if let Err(error) = kill(Pid::from_raw(pid), signal) {
                log_event!(&messages::NODE_MEMBER_STOP_FAILED, %pod, %signal, %error);
            }
        }
        if self.thread.join().is_err() {
            let error = NodeError::Panicked("supervisor");
            log_event!(&messages::NODE_MEMBER_STOP_FAILED, %pod, %error);
        }
    }
}

impl Member {
    fn new(sandbox: Sandbox) -> Self {
        Self {
            record: Arc::new(SandboxRecord::new(sandbox.clone())),
            log: Mutex::new(LogWriter::new(member_directory(&sandbox.id))),
            sandbox,
            state: Mutex::default(),
            restarts_disabled: Condvar::new(),
        }
    }

    /// Disables restarts and leaves the current process running.
    pub(crate) fn disable_restarts(&self) {
        lock(&self.state).lifecycle.disable_restarts();
        self.restarts_disabled.notify_all();
    }

    pub(crate) fn is_running(&self) -> bool {
        lock(&self.state).lifecycle.is_running()
    }

    /// Returns why the member does not start. Such a member cannot tell the operator itself.
    pub(crate) fn find_start_failure(&self) -> Option<StartFailure> {
        let mut state = lock(&self.state);
        let message = match &state.setup_error {
            Some(error) => error.to_string(),
            None if state.failing_since?.elapsed() < MIN_START_FAILURE_DURATION => return None,
            None if client::listener_pid(&control_socket(&self.sandbox.id)).is_some() => {
                state.failing_since = None;
                return None;
            }
            None => state.last_problem.clone()?,
        };
        Some(StartFailure {
            pod: self.sandbox.pod.clone(),
            message: message.chars().take(StartFailure::MAX_CHARS).collect(),
        })
    }

    /// Blocks until the member has keys. If `deadline` passes first, returns an error that explains
    /// why the keys are missing.
    pub(crate) fn wait_for_keys(&self, deadline: Instant) -> Result<(), NodeError> {
        loop {
            let member = self.observe();
            if member.has_keys {
                return Ok(());
            }
            let state = lock(&self.state);
            if let Some(error) = &state.setup_error {
                return Err(Arc::clone(error).into());
            }
            if state.lifecycle.is_restart_disabled() || Instant::now() > deadline {
                return Err(NodeError::NoKeys { reason: member.problem });
            }
            drop(state);
            thread::sleep(POLL_INTERVAL);
        }
    }

    pub(crate) fn observe(&self) -> NewMember {
        let socket = control_socket(&self.sandbox.id);
        // A member started by the previous agent may still be listening.
        let is_ours = client::listener_pid(&socket)
            .is_some_and(|pid| lock(&self.state).lifecycle.has_pid(pid));
        let mut member = NewMember::default();
        let reason = match is_ours.then(|| client::fetch_status(&socket)) {
            Some(Ok(report)) => {
                member.is_registered = report.groups.iter().all(|group| group.registered);
                // A pod's own routes or firewall would cut off any other member too.
                member.has_keys =
                    report.ready || (report.cut_off.is_some() && member.is_registered);
                report.not_ready.unwrap_or_default()
            }
            Some(Err(error)) => error.to_string(),
            None => "it is not enrolled".to_owned(),
        };
        let state = lock(&self.state);
        let setup_error = state.setup_error.as_ref().map(ToString::to_string);
        member.has_crashed = state.has_crashed || setup_error.is_some();
        member.problem = setup_error.or_else(|| state.last_problem.clone()).unwrap_or(reason);
        member
    }

    /// Moves this thread into the pod's network namespace, which its threads and child processes
    /// inherit. Returns `false` if that fails.
    fn enter_sandbox(&self) -> bool {
        let Err(error) = netns::enter(&self.sandbox.netns) else {
            return true;
        };
        log_event!(&messages::NODE_SANDBOX_FAILED, pod = %self.sandbox.pod, fault = %error);
        lock(&self.state).setup_error = Some(Arc::new(error));
        false
    }

    /// Gives the state directory to the member's user, and starts to serve its calls.
    fn prepare_process(&self, limitations: &[NodeLimitation]) -> io::Result<Command> {
        transfer_member_directory(&self.sandbox.id, confinement::user_id()?)
            .map_err(io::Error::other)?;
        let (ours, theirs) = UnixStream::pair()?;
        let record = Arc::clone(&self.record);
        thread::Builder::new().spawn(move || member_calls::serve(ours, &record))?;
        let mut command = build_member_command(&self.sandbox, limitations);
        command.stdin(OwnedFd::from(theirs));
        Ok(command)
    }

    /// Runs the member process and restarts it whenever it exits. Returns once restarts are
    /// disabled and the process has exited.
    fn supervise(&self, command: impl Fn() -> io::Result<Command>, heartbeat_interval: Duration) {
        let mut watchdog = Watchdog::new();
        loop {
            // Hold the lock while spawning, so that `Supervisor::stop` always sees the new process.
            let mut state = lock(&self.state);
            match state.lifecycle.poll_start(Instant::now()) {
                StartAction::Done => return,
                StartAction::Backoff(delay) => {
                    drop(self.restarts_disabled.wait_timeout(state, delay))
                }
                StartAction::Spawn => {
                    match command().and_then(|command| spawn_with_log(command, heartbeat_interval))
                    {
                        Ok((mut child, log)) => {
                            state.lifecycle.handle_spawn(child.id().cast_signed());
                            drop(state);
                            self.forward_log(log, &mut child, &mut watchdog);
                            self.reap(child);
                        }
                        Err(error) => {
                            state.lifecycle.handle_exit(Instant::now());
                            state.has_crashed = true;
                            state.record_problem(error.to_string());
                            log_event!(&messages::NODE_MEMBER_START_FAILED, pod = %self.sandbox.pod, fault = %error);
                        }
                    }
                }
            }
        }
    }

    /// Reaps the exited member process, which frees its PID for reuse.
    fn reap(&self, mut child: Child) {
        let mut state = lock(&self.state);
        let status = child.wait();
        state.has_crashed |= !status.as_ref().is_ok_and(|it| it.success());
        state.lifecycle.handle_exit(Instant::now());
        if !state.lifecycle.is_restart_disabled() {
            let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
            log_event!(&messages::NODE_MEMBER_EXITED, pod = %self.sandbox.pod, ended = status);
        }
    }

    /// Copies the member's log until the process exits. Kills the process if it sends nothing, not
    /// even heartbeats.
    fn forward_log(&self, log: UnixStream, child: &mut Child, watchdog: &mut Watchdog) {
        let pod = &self.sandbox.pod;
        let mut log = BufReader::new(log);
        let mut line = Vec::new();
        watchdog.handle_start();
        loop {
            match (&mut log).take(MAX_LOG_LINE_BYTES).read_until(b'\n', &mut line) {
                Ok(0) => return,
                Ok(_) => {
                    // A member whose event loop hangs may still log from other tasks.
                    if line == b"\n" {
                        watchdog.handle_heartbeat();
                    } else {
                        self.record_log_line(String::from_utf8_lossy(&line).trim_end());
                    }
                    line.clear();
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    resume_if_stopped(child, pod);
                    if watchdog.handle_missed_heartbeat() {
                        log_event!(&messages::NODE_MEMBER_HUNG, %pod);
                        return drop(child.kill());
                    }
                }
                Err(error) => return tracing::debug!(%pod, %error, "cannot read a member's log"),
            }
        }
    }

    fn record_log_line(&self, line: &str) {
        let pod = &self.sandbox.pod;
        let logged = serde_json::from_str(line).map(|LogLine { problem }| problem);
        let exit_message = || line.strip_prefix(EXIT_MESSAGE_PREFIX).map(str::to_owned);
        if let Some(problem) = logged.ok().or_else(exit_message) {
            lock(&self.state).record_problem(problem);
        }
        if let Err(error) = lock(&self.log).append(line) {
            tracing::debug!(%pod, %error, "cannot save a member's log");
        }
        let line = match line.strip_prefix('{') {
            Some(rest) => format!("{{\"member\":\"{pod}\",{rest}"),
            None => format!("{pod}: {line}"),
        };
        runtime::print_error!("{line}");
    }
}

/// Continues a member that a signal has stopped. Unlike a restart, that needs no key server.
fn resume_if_stopped(child: &Child, pod: &impl std::fmt::Display) {
    let pid = Pid::from_raw(child.id().cast_signed());
    let status = waitid(Id::Pid(pid), WaitPidFlag::WSTOPPED | WaitPidFlag::WNOHANG);
    if let Ok(WaitStatus::Stopped(_, signal)) = status {
        tracing::warn!(%pod, %signal, "a signal has stopped a pod's member; continuing it");
        let _ = kill(pid, Signal::SIGCONT);
    }
}

/// Checks that the member of sandbox `id` has keys.
pub(crate) fn check_has_keys(id: &str) -> Result<(), NodeError> {
    probe::run(Probe::Ready, &control_socket(id)).map_err(|reason| NodeError::NoKeys { reason })
}

fn build_member_command(sandbox: &Sandbox, limitations: &[NodeLimitation]) -> Command {
    let addresses: Vec<_> = sandbox.addresses.iter().map(ToString::to_string).collect();
    let mut command = Command::new("/proc/self/exe");
    command
        .args(pod::ARGUMENTS)
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap_or_default())
        .env(pod::POD_NAME, &sandbox.pod.name)
        .env(pod::POD_NAMESPACE, &sandbox.pod.namespace)
        .env(pod::POD_UID, &sandbox.pod.uid)
        .env(pod::POD_ADDRESSES, addresses.join(","))
        .env(pod::STATE, member_directory(&sandbox.id))
        .env(pod::INTERFACES, sandbox.member.interfaces.join(","))
        .env(pod::FAILURE_MODE, sandbox.member.failure_mode.as_str())
        .envs(sandbox.was_running.then_some((POD_WAS_RUNNING_ENV_VAR, "true")))
        .envs(sandbox.joins_inbound_only.then_some((POD_JOINS_INBOUND_ONLY_ENV_VAR, "true")))
        .env(NODE_LIMITATIONS_ENV_VAR, serde_json::json!(limitations).to_string())
        .envs(has_redirect_features().then_some((NODE_HAS_REDIRECT_ENV_VAR, "true")))
        .env("GETVPN_LOG", &sandbox.member.log)
        .env("GETVPN_LOG_FORMAT", "json");
    command
}

/// Spawns a process with stdout and stderr on one socket. Consumes `command`, which would otherwise
/// keep the socket open after the process exits.
fn spawn_with_log(mut command: Command, read_timeout: Duration) -> io::Result<(Child, UnixStream)> {
    let (reader, writer) = UnixStream::pair()?;
    reader.set_read_timeout(Some(read_timeout))?;
    let writer = OwnedFd::from(writer);
    command.stdout(writer.try_clone()?).stderr(writer);
    Ok((command.spawn()?, reader))
}

#[cfg(test)]
mod tests {
    use super::*;
    use test_support::sandboxes::RELEASED_SANDBOX;

    #[test]
    fn a_process_is_restarted_after_it_exits_or_hangs_and_reaped_when_stopped() {
        // Exits on its first run, and hangs on its second. Its third is stopped, and then logs
        // invalid UTF-8 and a problem.
        const SCRIPT: &str = r#"test -e ran || exec touch ran; test -e hung || { touch hung; exec sleep 600; }; kill -STOP $$; printf '\377\n{"problem":"restarted"}\n'; exec sleep 600"#;
        let directory = tempfile::tempdir().expect("a directory");
        let sandbox = serde_json::from_str(RELEASED_SANDBOX).expect("a sandbox");
        let member = Arc::new(Member::new(sandbox));
        let shared = Arc::clone(&member);
        let thread = thread::spawn(move || {
            shared.supervise(
                || {
                    let mut command = Command::new("sh");
                    command.args(["-c", SCRIPT]).current_dir(&directory);
                    Ok(command)
                },
                Duration::from_millis(100),
            );
        });
        let deadline = Instant::now() + Duration::from_secs(30);
        while lock(&member.state).last_problem.is_none() && Instant::now() < deadline {
            thread::sleep(POLL_INTERVAL);
        }
        let problem = lock(&member.state).last_problem.clone();
        Supervisor { member, cpu_share: CpuShare::default(), thread }.stop();
        assert_eq!(problem.as_deref(), Some("restarted"));
    }
}
