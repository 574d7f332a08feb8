//! Start, restart and termination of one member process.

use std::time::{Duration, Instant};

/// Fixed delay before a member process is restarted. There is no exponential backoff, because the
/// pod's protected traffic is dropped until the restart.
const RESTART_BACKOFF: Duration = Duration::from_secs(1);
/// Time between SIGTERM and SIGKILL.
const TERMINATION_GRACE_PERIOD: Duration = Duration::from_secs(3);

/// The state of one supervised member.
#[derive(Debug, Default)]
pub struct ProcessLifecycle {
    process: ProcessState,
    mode: SupervisionState,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ProcessState {
    #[default]
    NotStarted,
    Running {
        pid: i32,
    },
    Exited {
        restart_at: Instant,
    },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SupervisionState {
    /// The process is restarted whenever it exits.
    #[default]
    Supervised,
    /// The process keeps running but is not restarted.
    Retired,
    /// The process was sent SIGTERM.
    Terminating { kill_at: Instant },
    /// The process was sent SIGKILL.
    Killed,
}

/// The next step in keeping a member running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartAction {
    /// Spawn a process, then call [`ProcessLifecycle::handle_spawn`] or
    /// [`ProcessLifecycle::handle_exit`].
    Spawn,
    /// Poll again after this delay, or as soon as restarts are disabled.
    Backoff(Duration),
    /// No action is needed, because the process is running or restarts are disabled.
    Done,
}

/// The next step in stopping a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopAction {
    /// Send SIGTERM to this PID.
    Terminate(i32),
    /// Poll again shortly.
    Wait,
    /// Send SIGKILL to this PID.
    Kill(i32),
    /// The process has exited or was killed.
    Done,
}

impl ProcessLifecycle {
    /// Returns the next step in keeping the member running.
    pub fn poll_start(&self, now: Instant) -> StartAction {
        match self.process {
            _ if self.is_restart_disabled() => StartAction::Done,
            ProcessState::Running { .. } => StartAction::Done,
            ProcessState::Exited { restart_at } if now < restart_at => {
                StartAction::Backoff(restart_at.duration_since(now))
            }
            ProcessState::NotStarted | ProcessState::Exited { .. } => StartAction::Spawn,
        }
    }

    /// Disables restarts and returns the next action for stopping the process.
    pub fn poll_stop(&mut self, now: Instant) -> StopAction {
        self.disable_restarts();
        let ProcessState::Running { pid } = self.process else {
            return StopAction::Done;
        };
        match self.mode {
            SupervisionState::Supervised | SupervisionState::Retired => {
                self.mode =
                    SupervisionState::Terminating { kill_at: now + TERMINATION_GRACE_PERIOD };
                StopAction::Terminate(pid)
            }
            SupervisionState::Terminating { kill_at } if now < kill_at => StopAction::Wait,
            SupervisionState::Terminating { .. } => {
                self.mode = SupervisionState::Killed;
                StopAction::Kill(pid)
            }
            SupervisionState::Killed => StopAction::Done,
        }
    }

    /// Records that a process was spawned.
    pub fn handle_spawn(&mut self, pid: i32) {
        self.process = ProcessState::Running { pid };
    }

    /// Records that the process was reaped or could not be spawned.
    pub fn handle_exit(&mut self, now: Instant) {
        self.process = ProcessState::Exited { restart_at: now + RESTART_BACKOFF };
    }

    /// Disables restarts. A running process keeps handling traffic until a new node agent replaces
    /// it.
    pub fn disable_restarts(&mut self) {
        if self.mode == SupervisionState::Supervised {
            self.mode = SupervisionState::Retired;
        }
    }

    /// Returns whether restarts are disabled.
    pub fn is_restart_disabled(&self) -> bool {
        self.mode != SupervisionState::Supervised
    }

    pub fn is_running(&self) -> bool {
        matches!(self.process, ProcessState::Running { .. })
    }

    /// Returns whether `pid` is the running process of this member.
    pub fn has_pid(&self, pid: i32) -> bool {
        self.process == ProcessState::Running { pid }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn running() -> (ProcessLifecycle, Instant) {
        let mut member = ProcessLifecycle::default();
        let now = Instant::now();
        assert_eq!(member.poll_start(now), StartAction::Spawn);
        member.handle_spawn(7);
        (member, now)
    }

    #[test]
    fn every_exit_is_followed_by_a_backoff_and_one_restart() {
        let (mut member, mut now) = running();
        for pid in 8..11 {
            assert_eq!(member.poll_start(now), StartAction::Done);
            member.handle_exit(now);
            assert_eq!(member.poll_start(now), StartAction::Backoff(RESTART_BACKOFF));
            now += RESTART_BACKOFF;
            assert_eq!(member.poll_start(now), StartAction::Spawn);
            member.handle_spawn(pid);
            assert!(member.has_pid(pid) && !member.has_pid(pid - 1));
        }
    }

    #[test]
    fn a_retired_member_keeps_running_but_is_not_restarted() {
        let (mut member, now) = running();
        member.disable_restarts();
        assert!(member.has_pid(7));
        member.handle_exit(now);
        assert_eq!(member.poll_start(now + RESTART_BACKOFF), StartAction::Done);
    }

    #[test]
    fn a_process_that_ignores_sigterm_is_killed_after_the_grace_period() {
        let (mut member, now) = running();
        assert_eq!(member.poll_stop(now), StopAction::Terminate(7));
        assert_eq!(member.poll_stop(now + TERMINATION_GRACE_PERIOD / 2), StopAction::Wait);
        assert_eq!(member.poll_stop(now + TERMINATION_GRACE_PERIOD), StopAction::Kill(7));
        assert_eq!(member.poll_stop(now + TERMINATION_GRACE_PERIOD), StopAction::Done);
    }

    #[test]
    fn a_reaped_process_is_never_signalled() {
        let (mut member, now) = running();
        assert_eq!(member.poll_stop(now), StopAction::Terminate(7));
        member.handle_exit(now);
        assert_eq!(member.poll_stop(now + TERMINATION_GRACE_PERIOD), StopAction::Done);
    }

    #[test]
    fn removal_cancels_a_pending_start_or_restart() {
        let (mut exited, now) = running();
        exited.handle_exit(now);
        for mut member in [ProcessLifecycle::default(), exited] {
            assert_eq!(member.poll_stop(now), StopAction::Done);
            assert_eq!(member.poll_start(now + RESTART_BACKOFF), StartAction::Done);
        }
    }
}
