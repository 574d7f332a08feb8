//! A key server's clocks. Secondaries take the cluster-wide time from the primary's commands.

use std::time::{Duration, Instant};

use super::Role;
use crate::log_time::{LogClock, LogTime, TICK_COMMAND_INTERVAL};
use crate::state::State;
use crate::state::command::Command;

pub(super) struct ServerClock {
    log: LogClock,
    /// The last reading of the wall clock, in Unix milliseconds.
    wall: (Instant, u64),
    applied_at: Instant,
    /// The proposer of the last applied command, unless that was replayed at startup.
    last_proposer: Option<String>,
    tick_due: Instant,
}

impl ServerClock {
    pub(super) fn new(now: Instant, unix_ms: u64, state: &State) -> Self {
        Self {
            log: LogClock::new(now, unix_ms, state.time(), state.last_command_unix_ms()),
            wall: (now, unix_ms),
            applied_at: now,
            last_proposer: None,
            tick_due: now + TICK_COMMAND_INTERVAL,
        }
    }

    pub(super) fn log(&self) -> &LogClock {
        &self.log
    }

    pub(super) fn set_wall_clock(&mut self, now: Instant, unix_ms: u64) {
        self.wall = (now, unix_ms);
    }

    pub(super) fn unix_ms_at(&self, now: Instant) -> u64 {
        let (read_at, unix_ms) = self.wall;
        let elapsed = now.saturating_duration_since(read_at).as_millis();
        unix_ms.saturating_add(u64::try_from(elapsed).unwrap_or(u64::MAX))
    }

    /// Returns the cluster-wide time to use in Raft commands and in messages to members.
    pub(super) fn timestamp(&self, now: Instant, role: &Role) -> LogTime {
        match role {
            Role::Primary => self.log.time_at(now),
            Role::Secondary { .. } | Role::NoQuorum => self.log.follower_time_at(now),
        }
    }

    pub(super) fn time_of_last_command(&self) -> LogTime {
        self.log.follower_time_at(self.applied_at)
    }

    /// Returns when an idle primary must propose a `Tick`, to publish its time.
    pub(super) fn tick_due(&self) -> Instant {
        self.tick_due
    }

    pub(super) fn is_synced(&self, role: &Role) -> bool {
        match role {
            Role::Primary => true,
            Role::Secondary { .. } => self.log.is_synced_to_primary(),
            Role::NoQuorum => false,
        }
    }

    pub(super) fn handle_role_change(&mut self, now: Instant, role: &Role) {
        self.log.handle_primary_change();
        // The new primary's first command can arrive before the role update.
        if self.last_proposer.as_ref().is_some_and(|it| follows(role, it))
            && now < self.applied_at + TICK_COMMAND_INTERVAL
        {
            self.log.sync_to_primary(now);
        }
    }

    pub(super) fn handle_snapshot(&mut self, now: Instant, role: &Role, state: &State) {
        self.log = Self::new(now, self.unix_ms_at(now), state).log;
        if *role != Role::NoQuorum {
            // A new clock expects the replay at startup, which is over.
            self.log.handle_primary_change();
        }
    }

    /// `time` is the time of the replicated state after the command.
    pub(super) fn handle_command(
        &mut self,
        now: Instant,
        role: &Role,
        own_name: &str,
        command: &Command,
        time: LogTime,
    ) {
        let is_own = command.proposer == own_name;
        if !command.has_timestamp() {
            // It comes from a secondary that has just started, whose clock may be seconds behind.
            if *role == Role::Primary && !is_own {
                self.tick_due = now;
            }
            return;
        }
        self.applied_at = now;
        let age = Duration::from_millis(self.log.time_at(now).millis_since(command.time));
        if let Some(created_at) = now.checked_sub(age).filter(|_| is_own) {
            self.tick_due = self.tick_due.max(created_at + TICK_COMMAND_INTERVAL);
        }
        // Commands of other secondaries may have old timestamps.
        let from_primary = follows(role, &command.proposer);
        let age_ms = self.unix_ms_at(now).checked_sub(command.unix_ms);
        self.log.update_from_command(now, time, from_primary, age_ms);
        self.last_proposer = (!self.log.is_starting()).then(|| command.proposer.clone());
    }
}

fn follows(role: &Role, name: &str) -> bool {
    matches!(role, Role::Secondary { primary: Some(primary) } if primary == name)
}
