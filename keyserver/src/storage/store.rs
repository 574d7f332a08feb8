//! The persistent store of a key server: its node identity, Raft log, vote and latest snapshot.
//!
//! The applied state is not persisted after each entry. It is rebuilt at startup from the latest
//! snapshot and the committed log entries that follow it.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;

use keyserver_core::server::Eviction;
use openraft::storage::IOFlushed;
use runtime::lock;
use tokio::sync::{oneshot, watch};
use zeroize::Zeroizing;

use super::database::{RecoveredState, StoreChange, StoreFile};
use super::db_error::{build_corruption_error, build_file_setup_error};
use super::error::StorageError;
use super::format::{EVICTIONS_RECORD, NodeIdentity, PURGED_LOG_ID_RECORD, VOTE_RECORD};
use super::sealing::SealingKey;
use super::writer::{self, WriteCompletion, WriterRequest};
use crate::raft_layout;
use crate::raft_types::{
    CommittedLeaderId, Entry, LogId, Membership, NodeId, RaftClusterId, SnapshotBytes,
    SnapshotMeta, Types, Vote,
};

/// A cloneable handle to the open store. The file is closed when the last clone is dropped.
#[derive(Clone)]
pub struct Store {
    shared: Arc<StoreInner>,
}

struct StoreInner {
    file: Arc<StoreFile>,
    cache: Arc<Mutex<CachedState>>,
    /// Queue of the writer thread. `None` only while the store is being dropped.
    queue: Option<Sender<WriterRequest>>,
    thread: Option<JoinHandle<()>>,
    failure: watch::Receiver<Option<StorageError>>,
    evictions: Vec<Eviction>,
}

/// In-memory copy of the store's metadata and unflushed log entries.
struct CachedState {
    identity: NodeIdentity,
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    last: Option<LogId>,
    /// Raft log entries that are not yet on disk, keyed by log index. Each value is `(ID of the
    /// append call, entry)`.
    pending: BTreeMap<u64, (u64, Entry)>,
    append_sequence: u64,
    /// The last log ID in the most recently saved snapshot, which may still be queued for writing.
    /// `None` until this process saves a snapshot.
    snapshot: Option<LogId>,
    /// Bytes of log entries appended since this process last stored a snapshot.
    bytes_since_snapshot: usize,
}

impl Store {
    /// Opens the store in `directory`, or creates it with a random node ID.
    ///
    /// Every record is verified. See [`StorageError`] for the possible failures.
    pub fn open(directory: &Path, sealing_key: SealingKey) -> Result<Self, StorageError> {
        let (file, recovered) = StoreFile::open(directory, sealing_key)?;
        Self::from_file(file, recovered)
    }

    /// Creates the store for an open file and starts its writer thread.
    pub(super) fn from_file(
        file: StoreFile,
        recovered: RecoveredState,
    ) -> Result<Self, StorageError> {
        let file = Arc::new(file);
        let cache = CachedState {
            identity: file.identity(),
            vote: recovered.vote,
            committed: recovered.committed,
            purged: recovered.purged,
            last: recovered.last,
            pending: BTreeMap::new(),
            append_sequence: 0,
            snapshot: None,
            bytes_since_snapshot: 0,
        };
        let writer_handle = writer::spawn(file.clone()).map_err(|error| {
            build_file_setup_error(file.path(), "start the writer thread", &error)
        })?;
        Ok(Self {
            shared: Arc::new(StoreInner {
                file,
                cache: Arc::new(Mutex::new(cache)),
                queue: Some(writer_handle.queue),
                thread: Some(writer_handle.thread),
                failure: writer_handle.failure,
                evictions: recovered.evictions,
            }),
        })
    }

    /// Returns the node ID and cluster ID of this store.
    pub fn identity(&self) -> NodeIdentity {
        self.lock_cache().identity
    }

    /// Returns the Raft node ID stored in this data directory.
    pub fn node_id(&self) -> NodeId {
        self.identity().node_id
    }

    /// Returns a watch channel that receives the first write error. The store stops writing after
    /// that error.
    pub fn watch_failure(&self) -> watch::Receiver<Option<StorageError>> {
        self.shared.failure.clone()
    }

    /// Persists the ID of the Raft cluster that this store belongs to. Does nothing if the same ID
    /// is already set. Fails with [`StorageError::ForeignIncarnation`] if a different ID is set, or
    /// with a write error.
    pub async fn set_cluster_id(&self, incarnation: RaftClusterId) -> Result<(), StorageError> {
        let identity = self.identity();
        match identity.incarnation {
            Some(stored) if stored == incarnation => return Ok(()),
            Some(stored) => {
                return Err(StorageError::ForeignIncarnation {
                    path: self.shared.file.path().to_owned(),
                    stored,
                    offered: incarnation,
                });
            }
            None => {}
        }
        let identity = NodeIdentity { incarnation: Some(incarnation), ..identity };
        self.write(vec![StoreChange::Identity(identity)]).await?;
        self.lock_cache().identity = identity;
        Ok(())
    }

    /// Reads the latest snapshot. Fails with [`StorageError`] if it cannot be read or fails
    /// authentication.
    pub fn read_snapshot(&self) -> Result<Option<(SnapshotMeta, SnapshotBytes)>, StorageError> {
        self.shared.file.read_snapshot()
    }

    /// Durably replaces the stored snapshot, unless the stored one is newer.
    ///
    /// The Raft leader can send a newer snapshot while this node is still building its own.
    /// Overwriting the newer snapshot would lose data, because the log entries that it covers are
    /// purged.
    pub async fn save_snapshot(
        &self,
        meta: &SnapshotMeta,
        data: SnapshotBytes,
    ) -> Result<(), StorageError> {
        let written = {
            let mut cache = self.lock_cache();
            if meta.last_log_id < cache.snapshot {
                return Ok(());
            }
            cache.snapshot = meta.last_log_id;
            let meta = raft_layout::encode(meta);
            // Enqueue while holding the lock so that the writer receives snapshots in order.
            self.enqueue_changes(vec![StoreChange::Snapshot { meta, data }])
        };
        self.wait_until_durable(written).await?;
        self.lock_cache().bytes_since_snapshot = 0;
        Ok(())
    }

    /// Returns the number of bytes appended to the log since this process last stored a snapshot.
    pub fn bytes_since_snapshot(&self) -> usize {
        self.lock_cache().bytes_since_snapshot
    }

    /// Returns the ID of the last entry of the log.
    pub(crate) fn last_log_id(&self) -> Option<LogId> {
        self.lock_cache().last
    }

    /// Discards the Raft log and the snapshot, but keeps the node identity and the vote. Saves
    /// `evictions` in the same transaction, so that banned members stay banned.
    ///
    /// Stop Raft before calling this, and reopen the store afterwards.
    pub(crate) async fn discard_log(&self, evictions: &[Eviction]) -> Result<(), StorageError> {
        // The writer thread buffers the ID of the last committed entry until the next write. Flush
        // that ID now with an empty write. Otherwise the transaction that discards the log would
        // also store the ID, which would refer to a discarded entry.
        self.write(Vec::new()).await?;
        let changes = vec![StoreChange::DiscardLog, self.encode_evictions_record(evictions)?];
        self.write(changes).await
    }

    /// Appends a membership entry directly to the local Raft log, bypassing consensus. The entry's
    /// term is at least `min_term`.
    ///
    /// Stop Raft before calling this, and reopen the store afterwards.
    pub(crate) async fn force_membership(
        &self,
        membership: Membership,
        min_term: u64,
    ) -> Result<(), StorageError> {
        let next_term = self.vote().map_or(0, |vote| vote.leader_id.term.saturating_add(1));
        let term = min_term.max(next_term);
        let node_id = self.node_id();
        let index = self.last_log_id().map_or(0, |last| last.index() + 1);
        let entry = Entry {
            log_id: LogId::new(CommittedLeaderId { term, node_id }, index),
            payload: openraft::EntryPayload::Membership(membership),
        };
        self.write(vec![
            StoreChange::State {
                name: VOTE_RECORD,
                record: raft_layout::encode(&Vote::new(term, node_id)),
            },
            StoreChange::Entry { index, record: raft_layout::encode(&entry) },
        ])
        .await
    }

    /// Returns the saved member bans. They are read once, when the store is opened.
    pub(crate) fn saved_evictions(&self) -> &[Eviction] {
        &self.shared.evictions
    }

    /// Replaces the member bans that the next process reapplies.
    pub(crate) async fn save_evictions(&self, evictions: &[Eviction]) -> Result<(), StorageError> {
        self.write(vec![self.encode_evictions_record(evictions)?]).await
    }

    fn encode_evictions_record(&self, evictions: &[Eviction]) -> Result<StoreChange, StorageError> {
        let record = postcard::to_stdvec(evictions);
        let record = record
            .map_err(|error| build_corruption_error(self.shared.file.path(), &error.to_string()))?;
        Ok(StoreChange::State { name: EVICTIONS_RECORD, record: Zeroizing::new(record) })
    }

    pub(super) fn vote(&self) -> Option<Vote> {
        self.lock_cache().vote
    }

    /// Returns the ID of the last entry that is known to be committed.
    pub(crate) fn committed_log_id(&self) -> Option<LogId> {
        self.lock_cache().committed
    }

    /// Returns the IDs of the last purged entry and the last log entry.
    pub(super) fn purged_and_last_log_ids(&self) -> (Option<LogId>, Option<LogId>) {
        let cache = self.lock_cache();
        (cache.purged, cache.last)
    }

    pub(super) async fn save_vote(&self, vote: &Vote) -> Result<(), StorageError> {
        let record = raft_layout::encode(vote);
        self.write(vec![StoreChange::State { name: VOTE_RECORD, record }]).await?;
        self.lock_cache().vote = Some(*vote);
        Ok(())
    }

    pub(super) fn save_committed_log_id(&self, committed: Option<LogId>) {
        self.lock_cache().committed = committed;
        if let Some(committed) = committed {
            self.send_to_writer(WriterRequest::Committed(raft_layout::encode(&committed)));
        }
    }

    /// Appends `entries`, which are readable immediately. `callback` is invoked once they are
    /// durable.
    pub(super) fn append(&self, entries: Vec<Entry>, callback: IOFlushed<Types>) {
        let mut changes = Vec::with_capacity(entries.len());
        let mut cache = self.lock_cache();
        cache.append_sequence += 1;
        let append = cache.append_sequence;
        let indexes: Vec<u64> = entries.iter().map(|entry| entry.log_id.index()).collect();
        for entry in entries {
            let index = entry.log_id.index();
            let record = raft_layout::encode(&entry);
            cache.bytes_since_snapshot = cache.bytes_since_snapshot.saturating_add(record.len());
            changes.push(StoreChange::Entry { index, record });
            cache.last = Some(entry.log_id);
            cache.pending.insert(index, (append, entry));
        }
        drop(cache);
        let shared = self.shared.cache.clone();
        let release = Box::new(move || {
            let mut cache = lock(&shared);
            for index in indexes {
                if cache.pending.get(&index).is_some_and(|(sequence, _)| *sequence == append) {
                    cache.pending.remove(&index);
                }
            }
        });
        self.send_to_writer(WriterRequest::Write {
            changes,
            done: WriteCompletion::Appended(callback, release),
        });
    }

    pub(super) async fn truncate_from(&self, index: u64) -> Result<(), StorageError> {
        if self.lock_cache().last.is_none_or(|last| last.index() < index) {
            return Ok(());
        }
        let previous = match index.checked_sub(1) {
            None => None,
            Some(previous) => match self.read_entries(previous, previous)?.pop() {
                Some(entry) => Some(entry.log_id),
                None => self.lock_cache().purged,
            },
        };
        {
            let mut cache = self.lock_cache();
            cache.pending.split_off(&index);
            cache.last = previous;
        }
        self.write(vec![StoreChange::TruncateFrom { index }]).await
    }

    pub(super) async fn purge_log_through(&self, through: LogId) -> Result<(), StorageError> {
        let record = raft_layout::encode(&through);
        let index = through.index();
        self.write(vec![
            StoreChange::State { name: PURGED_LOG_ID_RECORD, record },
            StoreChange::PurgeThrough { index },
        ])
        .await?;
        let mut cache = self.lock_cache();
        cache.purged = cache.purged.max(Some(through));
        cache.last = cache.last.max(Some(through));
        Ok(())
    }

    /// Reads the log entries with indexes `first..=last`. Indexes outside the log are skipped.
    pub(super) fn read_entries(&self, first: u64, last: u64) -> Result<Vec<Entry>, StorageError> {
        // A concurrent flush can move an entry from memory to the file. Read from memory first and
        // from the file second, so that one of the reads finds the entry.
        let (first, last, mut recent) = {
            let cache = self.lock_cache();
            let Some(newest) = cache.last.map(|id| id.index()) else {
                return Ok(Vec::new());
            };
            let oldest = cache.purged.map_or(0, |id| id.index().saturating_add(1));
            let first = first.max(oldest);
            let last = last.min(newest);
            if first > last {
                return Ok(Vec::new());
            }
            let recent: Vec<Entry> =
                cache.pending.range(first..=last).map(|(_, (_, entry))| entry.clone()).collect();
            (first, last, recent)
        };
        let entries = match recent.first().map(|entry| entry.log_id.index()) {
            Some(index) if index == first => recent,
            Some(index) => {
                let mut entries = self.shared.file.read_entries(first, index - 1)?;
                entries.append(&mut recent);
                entries
            }
            None => self.shared.file.read_entries(first, last)?,
        };
        let start = entries.first().map_or(first, |entry| entry.log_id.index());
        for (entry, expected) in entries.iter().zip(start..) {
            if entry.log_id.index() != expected {
                let message = format!("log entry {expected} is missing");
                return Err(build_corruption_error(self.shared.file.path(), &message));
            }
        }
        Ok(entries)
    }

    async fn write(&self, changes: Vec<StoreChange>) -> Result<(), StorageError> {
        self.wait_until_durable(self.enqueue_changes(changes)).await
    }

    /// Queues `changes` for the writer thread, which applies them in order.
    fn enqueue_changes(
        &self,
        changes: Vec<StoreChange>,
    ) -> oneshot::Receiver<Result<(), StorageError>> {
        let (sender, receiver) = oneshot::channel();
        self.send_to_writer(WriterRequest::Write { changes, done: WriteCompletion::Reply(sender) });
        receiver
    }

    /// Waits until the queued changes are durable.
    async fn wait_until_durable(
        &self,
        written: oneshot::Receiver<Result<(), StorageError>>,
    ) -> Result<(), StorageError> {
        match written.await {
            Ok(result) => result,
            Err(_) => Err(StorageError::Disk {
                path: self.shared.file.path().to_owned(),
                action: "writing",
                cause: "the writer thread has exited".to_owned(),
            }),
        }
    }

    fn send_to_writer(&self, operation: WriterRequest) {
        // Ignore a send error, which means that the writer thread has panicked. The caller notices
        // the failure when its response channel closes.
        if let Some(queue) = &self.shared.queue {
            let _ = queue.send(operation);
        }
    }

    fn lock_cache(&self) -> MutexGuard<'_, CachedState> {
        lock(&self.shared.cache)
    }
}

impl Drop for StoreInner {
    fn drop(&mut self) {
        drop(self.queue.take());
        if let Some(thread) = self.thread.take() {
            // Wait for the writer thread, and ignore the result. If the thread panicked, callers
            // have already seen their writes fail.
            let _ = thread.join();
        }
    }
}
