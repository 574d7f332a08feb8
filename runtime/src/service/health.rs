//! Readiness tracking with named blockers. A process is ready when it has no blockers. Otherwise
//! the readiness response lists them.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::watch;

/// Shared readiness and liveness of one process.
#[derive(Clone, Debug, Default)]
pub struct Health {
    inner: Arc<watch::Sender<State>>,
}

/// The readiness blockers and the fatal error, if any, of a process.
#[derive(Debug, Default)]
pub(crate) struct State {
    blockers: BTreeMap<&'static str, String>,
    dead: Option<String>,
}

impl Health {
    /// Creates a health state with no blockers.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds or updates the readiness blocker `name`. `reason` appears in the readiness response.
    pub fn block(&self, name: &'static str, why: impl Into<String>) {
        let why = why.into();
        self.inner.send_if_modified(|state| {
            let before = state.blockers.insert(name, why.clone());
            before.as_ref() != Some(&why)
        });
    }

    /// Removes the readiness blocker `name`.
    pub fn unblock(&self, name: &'static str) {
        self.inner
            .send_if_modified(|state| state.blockers.remove(name).is_some());
    }

    /// Marks the process as permanently failed, so that liveness checks fail from now on.
    pub fn fail(&self, why: impl Into<String>) {
        self.inner
            .send_modify(|state| state.dead = Some(why.into()));
    }

    /// Returns `Ok` if the process is ready. Otherwise the error lists one `name: reason` line per
    /// blocker.
    pub fn ready(&self) -> Result<(), String> {
        let state = self.inner.borrow();
        if state.blockers.is_empty() && state.dead.is_none() {
            return Ok(());
        }
        let mut lines: Vec<String> = state
            .blockers
            .iter()
            .map(|(name, why)| format!("{name}: {why}"))
            .collect();
        lines.extend(state.dead.as_ref().map(|why| format!("failed: {why}")));
        Err(lines.join("\n"))
    }

    /// Returns `Ok` unless the process was marked as failed.
    pub fn live(&self) -> Result<(), String> {
        self.inner.borrow().dead.clone().map_or(Ok(()), Err)
    }

    /// Returns a receiver that is notified when readiness or liveness changes.
    pub(crate) fn changes(&self) -> watch::Receiver<State> {
        self.inner.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readiness_names_every_blocker_until_all_are_gone() {
        let health = Health::new();
        health.block("keys", "not registered");
        health.block("guard", "firewall rules missing");
        assert_eq!(
            health.ready(),
            Err("guard: firewall rules missing\nkeys: not registered".to_owned())
        );
        health.unblock("keys");
        health.unblock("guard");
        assert_eq!(health.ready(), Ok(()));
    }

    #[test]
    fn a_failed_process_is_neither_live_nor_ready() {
        let health = Health::new();
        health.fail("disk full");
        assert_eq!(health.live(), Err("disk full".to_owned()));
        assert_eq!(health.ready(), Err("failed: disk full".to_owned()));
    }
}
