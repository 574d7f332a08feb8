//! Readiness and liveness tracking. Any component can block readiness. A failed readiness probe
//! lists the blocking components.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::watch;

/// Shared readiness and liveness of one process.
#[derive(Clone, Debug, Default)]
pub struct Health {
    inner: Arc<watch::Sender<HealthState>>,
}

/// The health of a process: its reasons for not being ready, and any fatal error.
#[derive(Debug, Default)]
pub(crate) struct HealthState {
    blockers: BTreeMap<&'static str, String>,
    fatal_error: Option<String>,
}

impl Health {
    /// Creates a health state that is ready and live.
    pub fn new() -> Self {
        Self::default()
    }

    /// Marks a component as not ready. The readiness response shows its `name` and the latest
    /// `reason`.
    pub fn block_readiness(&self, name: &'static str, reason: impl Into<String>) {
        let reason = reason.into();
        self.inner.send_if_modified(|state| {
            let previous = state.blockers.insert(name, reason.clone());
            previous.as_ref() != Some(&reason)
        });
    }

    /// Marks a component as ready, so that it no longer fails the readiness check.
    pub fn unblock_readiness(&self, name: &'static str) {
        self.inner.send_if_modified(|state| state.blockers.remove(name).is_some());
    }

    /// Marks the process as permanently failed, so that liveness checks fail from now on.
    pub fn mark_failed(&self, reason: impl Into<String>) {
        self.inner.send_modify(|state| state.fatal_error = Some(reason.into()));
    }

    /// Returns `Ok` if the process is ready. Otherwise the error has a `name: reason` line for each
    /// component that is not ready.
    pub fn check_readiness(&self) -> Result<(), String> {
        let state = self.inner.borrow();
        if state.blockers.is_empty() && state.fatal_error.is_none() {
            return Ok(());
        }
        let mut lines: Vec<String> =
            state.blockers.iter().map(|(name, reason)| format!("{name}: {reason}")).collect();
        lines.extend(state.fatal_error.as_ref().map(|reason| format!("failed: {reason}")));
        Err(lines.join("\n"))
    }

    /// Returns `Ok` unless the process was marked as failed.
    pub fn check_liveness(&self) -> Result<(), String> {
        self.inner.borrow().fatal_error.clone().map_or(Ok(()), Err)
    }

    /// Returns a receiver that is notified when readiness or liveness changes.
    pub(crate) fn subscribe(&self) -> watch::Receiver<HealthState> {
        self.inner.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readiness_lists_all_blockers_until_removed() {
        let health = Health::new();
        health.block_readiness("keys", "not registered");
        health.block_readiness("guard", "firewall rules missing");
        assert_eq!(
            health.check_readiness(),
            Err("guard: firewall rules missing\nkeys: not registered".to_owned())
        );
        health.unblock_readiness("keys");
        health.unblock_readiness("guard");
        assert_eq!(health.check_readiness(), Ok(()));
    }

    #[test]
    fn a_failed_process_is_neither_live_nor_ready() {
        let health = Health::new();
        health.mark_failed("disk full");
        assert_eq!(health.check_liveness(), Err("disk full".to_owned()));
        assert_eq!(health.check_readiness(), Err("failed: disk full".to_owned()));
    }
}
