//! Per-group timers. They avoid scanning all groups after every Raft command or datagram.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use crate::log_time::TICK_COMMAND_INTERVAL;
use crate::state::State;

/// The time at which each group is next checked for pending work. Not replicated.
#[derive(Debug, Default)]
pub(super) struct GroupTimers {
    due: BTreeMap<u32, Instant>,
    by_deadline: BTreeSet<(Instant, u32)>,
    /// Time of the next check of all groups, or `None` to check immediately. The periodic check
    /// picks up work for which no timer was set.
    next_full_scan: Option<Instant>,
}

impl GroupTimers {
    /// Schedules an immediate check of all groups, because their timers may be stale.
    pub(super) fn request_full_scan(&mut self) {
        self.next_full_scan = None;
    }

    /// Sets a group's timer to `due`, replacing any previous value. `None` cancels the timer.
    pub(super) fn set_deadline(&mut self, group_id: u32, due: Option<Instant>) {
        let previous = match due {
            Some(due) => self.due.insert(group_id, due),
            None => self.due.remove(&group_id),
        };
        if let Some(previous) = previous {
            self.by_deadline.remove(&(previous, group_id));
        }
        self.by_deadline.extend(due.map(|due| (due, group_id)));
    }

    /// Returns the groups that are due and clears their timers. The caller must set the timers
    /// again.
    pub(super) fn take_due_groups(&mut self, now: Instant, state: &State) -> Vec<u32> {
        if self.next_full_scan.is_none_or(|scan_at| scan_at <= now) {
            *self = Self { next_full_scan: Some(now + TICK_COMMAND_INTERVAL), ..Self::default() };
            return state.groups().keys().copied().collect();
        }
        let mut groups = Vec::new();
        while let Some((due, group_id)) = self.by_deadline.first().copied()
            && due <= now
        {
            self.set_deadline(group_id, None);
            groups.push(group_id);
        }
        groups
    }

    /// Returns the time at which the next group timer expires.
    pub(super) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        match self.next_full_scan {
            Some(_) => self.by_deadline.first().map(|(due, _)| *due),
            None => Some(now),
        }
    }
}
