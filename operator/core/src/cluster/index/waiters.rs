//! Finds the decisions that a change of the index concerns, without looking at the others.

use std::collections::{BTreeMap, BTreeSet};

use super::{Index, Reads};

/// The parts of the index that have changed.
#[derive(Debug)]
pub struct Changes(Vec<u32>);

/// Values that wait for a change. The operator has one for the configuration of each member.
#[derive(Debug)]
pub struct Waiters<T> {
    by_id: BTreeMap<u64, (Box<[u32]>, T)>,
    /// Each slot that is waited for, with the ID of a waiter.
    by_slot: BTreeSet<(u32, u64)>,
    last_id: u64,
}

impl Index {
    /// Calls `change`, and returns what it has changed.
    pub fn track_changes(&mut self, change: impl FnOnce(&mut Self)) -> Changes {
        self.counters.changed = Some(Vec::new());
        change(self);
        Changes(self.counters.changed.take().unwrap_or_default())
    }
}

impl<T> Default for Waiters<T> {
    fn default() -> Self {
        Self { by_id: BTreeMap::new(), by_slot: BTreeSet::new(), last_id: 0 }
    }
}

impl<T> Waiters<T> {
    /// Keeps `value` until anything in `reads` changes, and returns its ID. Returns `None` if that
    /// has already happened.
    pub fn insert(&mut self, index: &Index, reads: &Reads, value: T) -> Option<u64> {
        if index.has_changed(reads) {
            return None;
        }
        self.last_id += 1;
        let id = self.last_id;
        self.by_slot.extend(reads.slots().map(|slot| (slot, id)));
        self.by_id.insert(id, (reads.slots().collect(), value));
        Some(id)
    }

    pub fn remove(&mut self, id: u64) -> Option<T> {
        let (slots, value) = self.by_id.remove(&id)?;
        for slot in slots {
            self.by_slot.remove(&(slot, id));
        }
        Some(value)
    }

    /// Removes and returns the values that have waited for one of the `changes`.
    pub fn take_changed(&mut self, changes: &Changes) -> Vec<T> {
        let mut values = Vec::new();
        for &slot in &changes.0 {
            let waiting = self.by_slot.range((slot, 0)..=(slot, u64::MAX));
            let ids: Vec<u64> = waiting.map(|(_, id)| *id).collect();
            values.extend(ids.into_iter().filter_map(|id| self.remove(id)));
        }
        values
    }
}
