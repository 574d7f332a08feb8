//! Counts the configurations, faults and rare events that runs exercise.

use std::collections::BTreeMap;

/// Event counts by name. A name that is missing after many runs reveals a coverage gap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage(pub BTreeMap<&'static str, u64>);

impl Coverage {
    pub fn get(&self, event: &str) -> u64 {
        self.0.get(event).copied().unwrap_or(0)
    }

    pub(crate) fn add(&mut self, event: &'static str, count: impl Into<u64>) {
        *self.0.entry(event).or_default() += count.into();
    }

    pub(crate) fn record(&mut self, event: &'static str) {
        self.add(event, 1_u64);
    }
}
