//! The openraft state machine, which passes committed commands to the application in log order.
//!
//! The event loop owns the application state (`keyserver-core`). This module only tracks the last
//! applied log ID and membership, and stores snapshots.

use std::future::Future;
use std::io;

use futures::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};

use crate::raft_types::{
    CommandBytes, LogId, OutcomeBytes, Snapshot, SnapshotBytes, SnapshotMeta, StoredMembership,
    Types,
};
use crate::storage::Store;

/// The openraft node of a key server.
pub type Raft<A> = openraft::Raft<Types, StateMachine<A>>;

/// An error applying a committed entry or a snapshot. The error stops the Raft node.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StateMachineError {
    /// The task that owns the application state has exited.
    #[error("Raft cannot continue, because the state machine task has exited")]
    Stopped,
    /// A committed command could not be decoded. Skipping it would make this node's state diverge
    /// from its peers.
    #[error(
        "cannot decode the command at Raft log index {index}: {cause}; run the key server version that wrote this data directory"
    )]
    Command { index: u64, cause: String },
    /// The application cannot read a snapshot.
    #[error("the Raft snapshot cannot be restored: {0}")]
    Snapshot(String),
}

/// The replicated state machine. Applying a command must produce the same outcome on every key
/// server.
pub trait Application: Clone + Send + Sync + 'static {
    /// Applies the command committed at `index`.
    fn apply(
        &mut self,
        index: u64,
        command: &CommandBytes,
    ) -> impl Future<Output = Result<OutcomeBytes, StateMachineError>> + Send;

    /// Returns whether this node has synchronised with a working Raft leader since startup. Until
    /// then, its state may be outdated.
    fn is_witness(&self) -> bool;

    /// Returns whether this key server is the Raft leader in `term` and accepts commands from
    /// followers.
    fn accepts_commands(&self, term: u64) -> bool;

    /// Serializes the replicated state as of the last applied command.
    fn snapshot(&mut self)
    -> impl Future<Output = Result<SnapshotBytes, StateMachineError>> + Send;

    /// Replaces the replicated state with a snapshot taken at log index `index`.
    fn restore(
        &mut self,
        index: u64,
        snapshot: SnapshotBytes,
    ) -> impl Future<Output = Result<(), StateMachineError>> + Send;
}

/// Adapter that implements openraft's state machine trait for an [`Application`].
pub struct StateMachine<A> {
    application: A,
    store: Store,
    applied: Option<LogId>,
    membership: StoredMembership,
}

impl<A: Application> StateMachine<A> {
    /// Creates a state machine with no entries applied. openraft then restores the latest snapshot.
    pub fn new(application: A, store: Store) -> Self {
        Self { application, store, applied: None, membership: StoredMembership::default() }
    }
}

impl<A: Application> RaftStateMachine<Types> for StateMachine<A> {
    type SnapshotData = SnapshotBytes;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let outcome = match &entry.payload {
                EntryPayload::Normal(command) => self
                    .application
                    .apply(entry.log_id.index(), command)
                    .await
                    .map_err(io::Error::other)?,
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                    OutcomeBytes::new(Vec::new())
                }
                EntryPayload::Blank => OutcomeBytes::new(Vec::new()),
            };
            self.applied = Some(entry.log_id);
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            meta: SnapshotMeta {
                last_log_id: self.applied,
                last_membership: self.membership.clone(),
            },
            contents: self.application.snapshot().await,
            store: self.store.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotBytes,
    ) -> Result<(), io::Error> {
        let index = meta.last_log_id.map_or(0, |id| id.index());
        let restored = self.application.restore(index, snapshot.clone()).await;
        restored.map_err(io::Error::other)?;
        self.store.save_snapshot(meta, snapshot).await?;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.store.read_snapshot()?.map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

/// The state captured at one log index, ready to be stored as a snapshot.
pub struct SnapshotBuilder {
    meta: SnapshotMeta,
    contents: Result<SnapshotBytes, StateMachineError>,
    store: Store,
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = SnapshotBytes;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let snapshot = self.contents.clone().map_err(io::Error::other)?;
        self.store.save_snapshot(&self.meta, snapshot.clone()).await?;
        Ok(Snapshot { meta: self.meta.clone(), snapshot })
    }
}
