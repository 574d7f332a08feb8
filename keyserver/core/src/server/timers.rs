//! Per-group timers, so that a command or datagram for one group does not cause all groups to be
//! checked.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use crate::log_time::TICK_INTERVAL;
use crate::state::State;

/// The time at which each group is next checked for pending work. Not replicated.
#[derive(Debug, Default)]
pub(super) struct Agenda {
    due: BTreeMap<u32, Instant>,
    in_order: BTreeSet<(Instant, u32)>,
    /// Time of the next check of all groups, or `None` to check immediately. The periodic check
    /// picks up work for which no timer was set.
    all: Option<Instant>,
}

impl Agenda {
    /// Schedules an immediate check of all groups, because their timers may be stale.
    pub(super) fn look_at_all(&mut self) {
        self.all = None;
    }

    /// Sets a group's timer to `due`, replacing any previous value. `None` cancels the timer.
    pub(super) fn set(&mut self, group_id: u32, due: Option<Instant>) {
        let before = match due {
            Some(due) => self.due.insert(group_id, due),
            None => self.due.remove(&group_id),
        };
        if let Some(before) = before {
            self.in_order.remove(&(before, group_id));
        }
        self.in_order.extend(due.map(|due| (due, group_id)));
    }

    /// Returns the groups that are due and clears their timers. The caller must set the timers
    /// again.
    pub(super) fn take(&mut self, now: Instant, state: &State) -> Vec<u32> {
        if self.all.is_none_or(|all| all <= now) {
            *self = Self {
                all: Some(now + TICK_INTERVAL),
                ..Self::default()
            };
            return state.groups().keys().copied().collect();
        }
        let mut groups = Vec::new();
        while let Some((due, group_id)) = self.in_order.first().copied()
            && due <= now
        {
            self.set(group_id, None);
            groups.push(group_id);
        }
        groups
    }

    /// Returns when the next group is due.
    pub(super) fn next(&self, now: Instant) -> Option<Instant> {
        match self.all {
            Some(_) => self.in_order.first().map(|(due, _)| *due),
            None => Some(now),
        }
    }
}
