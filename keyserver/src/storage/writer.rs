//! The thread that performs all writes to the Raft store.
//!
//! Votes, log entries, truncations and snapshots share one queue, so they are written in order. The
//! thread batches queued operations into one durable transaction (group commit). It syncs once per
//! batch, then acknowledges the operations.
//!
//! A failed write leaves the database file in an unknown state. The thread then stops writing and
//! returns the same error for every later operation.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvError, Sender, TryRecvError};

use openraft::storage::IOFlushed;
use tokio::sync::{oneshot, watch};
use zeroize::Zeroizing;

use super::database::{StoreChange, StoreFile};
use super::error::StorageError;
use super::format::COMMITTED_LOG_ID_RECORD;
use crate::raft_types::Types;

const MAX_WRITES_PER_BATCH: usize = 64;

/// How to notify the caller when a write has been synced to disk.
pub(super) enum WriteCompletion {
    /// Callbacks to run after Raft log entries are flushed to disk. The first notifies openraft.
    /// The second removes the entries from the [store](super::store)'s cache.
    Appended(IOFlushed<Types>, Box<dyn FnOnce() + Send>),
    /// The response channel of a waiting caller.
    Reply(oneshot::Sender<Result<(), StorageError>>),
}

/// A request to the storage writer thread.
pub(super) enum WriterRequest {
    /// Writes `changes` durably, then signals `done`.
    Write { changes: Vec<StoreChange>, done: WriteCompletion },
    /// The ID of the last committed Raft log entry. It is buffered until the next write or until
    /// shutdown.
    Committed(Zeroizing<Vec<u8>>),
}

/// Handle to the writer thread, which exits when `queue` is dropped.
pub(super) struct WriterHandle {
    pub(super) queue: Sender<WriterRequest>,
    /// Receiver for the first write error.
    pub(super) failure: watch::Receiver<Option<StorageError>>,
    pub(super) thread: std::thread::JoinHandle<()>,
}

/// Spawns the writer thread for `file`.
pub(super) fn spawn(file: Arc<StoreFile>) -> std::io::Result<WriterHandle> {
    let (queue, receiver) = std::sync::mpsc::channel();
    let (failure_sender, failure) = watch::channel(None);
    let writer = Writer { file, committed: None, failure: failure_sender };
    let thread = std::thread::Builder::new()
        .name("store-writer".to_owned())
        .spawn(move || writer.run(&receiver))?;
    Ok(WriterHandle { queue, failure, thread })
}

struct Writer {
    file: Arc<StoreFile>,
    committed: Option<Zeroizing<Vec<u8>>>,
    failure: watch::Sender<Option<StorageError>>,
}

impl Writer {
    fn run(mut self, operations: &Receiver<WriterRequest>) {
        loop {
            let mut disconnected = false;
            let mut changes = Vec::new();
            let mut completions = Vec::new();
            match operations.recv() {
                Ok(operation) => self.add_to_batch(operation, &mut changes, &mut completions),
                Err(RecvError) => disconnected = true,
            }
            while !disconnected && completions.len() < MAX_WRITES_PER_BATCH {
                match operations.try_recv() {
                    Ok(operation) => self.add_to_batch(operation, &mut changes, &mut completions),
                    Err(TryRecvError::Empty | TryRecvError::Disconnected) => break,
                }
            }
            if !completions.is_empty() || disconnected {
                self.commit(changes, completions);
            }
            if disconnected {
                return;
            }
        }
    }

    fn add_to_batch(
        &mut self,
        operation: WriterRequest,
        changes: &mut Vec<StoreChange>,
        completions: &mut Vec<WriteCompletion>,
    ) {
        match operation {
            WriterRequest::Write { changes: more, done } => {
                changes.extend(more);
                completions.push(done);
            }
            WriterRequest::Committed(record) => self.committed = Some(record),
        }
    }

    fn commit(&mut self, mut changes: Vec<StoreChange>, completions: Vec<WriteCompletion>) {
        if let Some(record) = self.committed.take() {
            changes.push(StoreChange::State { name: COMMITTED_LOG_ID_RECORD, record });
        }
        let failed = self.failure.borrow().clone();
        let result = match failed {
            Some(error) => Err(error),
            None if changes.is_empty() => Ok(()),
            None => self.file.commit(&changes).inspect_err(|error| {
                runtime::log_event!(&crate::messages::STORE_FAILED, %error);
                self.failure.send_replace(Some(error.clone()));
            }),
        };
        for done in completions {
            match done {
                WriteCompletion::Appended(callback, release) => {
                    if result.is_ok() {
                        release();
                    }
                    callback.io_completed(result.clone().map_err(Into::into));
                }
                // Ignore a failed send, which means that the caller is no longer waiting.
                WriteCompletion::Reply(sender) => drop(sender.send(result.clone())),
            }
        }
    }
}
