//! Helpers shared by the tests.

pub(crate) mod cluster;
pub(crate) mod commands;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use keyserver::raft::state_machine::{Application, StateMachineError};
use keyserver::raft_types::{
    CommandBytes, CommittedLeaderId, Entry, LogId, OutcomeBytes, SnapshotBytes, SnapshotMeta, Vote,
};
use keyserver::storage::{SealingKey, StorageError, Store};
use openraft::EntryPayload;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};

/// Returns the sealing key used by all test stores.
pub(crate) fn sealing_key() -> SealingKey {
    SealingKey::new([42; 32])
}

/// Opens the store of `directory` under the test sealing key.
pub(crate) fn open(directory: &Path) -> Result<Store, StorageError> {
    Store::open(directory, sealing_key())
}

/// A test state machine that records every applied command.
#[derive(Clone, Default)]
pub(crate) struct Journal {
    /// The applied commands, oldest first.
    pub(crate) commands: Arc<Mutex<Vec<Vec<u8>>>>,
    /// Delays the response to the next vote request.
    pub(crate) vote_delay: Arc<Mutex<Option<Duration>>>,
    pub(crate) is_unconfirmed: Arc<AtomicBool>,
}

impl Journal {
    /// Returns the applied commands, oldest first.
    pub(crate) fn commands(&self) -> Vec<Vec<u8>> {
        self.commands.lock().expect("no test panics here").clone()
    }
}

impl Application for Journal {
    fn is_witness(&self) -> bool {
        let delay = self.vote_delay.lock().expect("no test panics here").take();
        if let Some(delay) = delay {
            #[expect(clippy::disallowed_methods, reason = "the delay is the fault")]
            tokio::task::block_in_place(|| std::thread::sleep(delay));
        }
        !self.is_unconfirmed.load(Ordering::Relaxed)
    }

    fn accepts_commands(&self, _term: u64) -> bool {
        !self.is_unconfirmed.load(Ordering::Relaxed)
    }

    async fn apply(
        &mut self,
        _index: u64,
        command: &CommandBytes,
    ) -> Result<OutcomeBytes, StateMachineError> {
        let mut commands = self.commands.lock().expect("no test panics here");
        commands.push(command.as_slice().to_vec());
        let mut outcome = b"applied ".to_vec();
        outcome.extend_from_slice(command.as_slice());
        Ok(OutcomeBytes::new(outcome))
    }

    async fn snapshot(&mut self) -> Result<SnapshotBytes, StateMachineError> {
        let commands = self.commands();
        Ok(SnapshotBytes::new(postcard::to_stdvec(&commands).expect("serialises")))
    }

    async fn restore(
        &mut self,
        _index: u64,
        snapshot: SnapshotBytes,
    ) -> Result<(), StateMachineError> {
        let commands = postcard::from_bytes(snapshot.as_slice())
            .map_err(|error| StateMachineError::Snapshot(error.to_string()))?;
        *self.commands.lock().expect("no test panics here") = commands;
        Ok(())
    }
}

/// Returns a log ID with node 1 as the leader.
pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderId { term, node_id: 1 }, index)
}

/// Returns a log entry with node 1 as the leader.
pub(crate) fn entry(term: u64, index: u64, command: &str) -> Entry {
    Entry {
        log_id: log_id(term, index),
        payload: EntryPayload::Normal(CommandBytes::new(command.into())),
    }
}

/// Creates a store with a vote, log entries 3 to 19 and a snapshot.
pub(crate) async fn populated_store(directory: &Path) -> Store {
    let mut store = open(directory).expect("a fresh store opens");
    RaftLogStorage::save_vote(&mut store, &Vote::new_committed(3, 1)).await.expect("vote");
    let entries: Vec<_> =
        (0..20).map(|index| entry(3, index, &format!("command {index}"))).collect();
    store.blocking_append(entries).await.expect("append");
    RaftLogStorage::save_committed(&mut store, Some(log_id(3, 17))).await.expect("committed");
    let meta = SnapshotMeta { last_log_id: Some(log_id(3, 5)), ..SnapshotMeta::default() };
    store.save_snapshot(&meta, SnapshotBytes::new(b"the state".to_vec())).await.expect("snapshot");
    RaftLogStorage::purge(&mut store, log_id(3, 2)).await.expect("purge");
    store
}
