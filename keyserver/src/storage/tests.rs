//! Crash consistency test that simulates a power loss after every disk operation.
//!
//! Synced writes always survive. Unsynced writes are either all lost, all kept, or partly kept with
//! the last write torn in half.

use std::collections::HashSet;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use openraft::EntryPayload;
use openraft::storage::RaftLogStorageExt;
use redb::StorageBackend;

use super::database::StoreFile;
use super::db_error::run_db_operation;
use super::error::StorageError;
use super::format::NodeIdentity;
use super::init::create_redb_builder;
use super::lock::DirectoryLock;
use super::sealing::{SealingKey, compute_header_checksum};
use super::store::Store;
use crate::raft_types::{
    CommandBytes, CommittedLeaderId, Entry, LogId, RaftClusterId, SnapshotBytes, SnapshotMeta, Vote,
};

/// An operation that redb performs on its storage backend.
#[derive(Clone, Debug)]
enum DiskOperation {
    Write { offset: usize, bytes: Vec<u8> },
    SetLength(usize),
    Sync,
}

impl DiskOperation {
    /// Applies this operation to the disk `contents`.
    fn apply(&self, contents: &mut Vec<u8>) {
        match self {
            Self::Write { offset, bytes } => {
                let end = offset + bytes.len();
                if contents.len() < end {
                    contents.resize(end, 0);
                }
                contents[*offset..end].copy_from_slice(bytes);
            }
            Self::SetLength(length) => contents.resize(*length, 0),
            Self::Sync => {}
        }
    }

    /// Returns this operation with a write truncated to its first half.
    fn torn(&self) -> Self {
        match self {
            Self::Write { offset, bytes } => {
                Self::Write { offset: *offset, bytes: bytes[..bytes.len() / 2].to_vec() }
            }
            Self::SetLength(_) | Self::Sync => self.clone(),
        }
    }
}

/// An in-memory disk that records every operation. Clones share the disk.
#[derive(Clone, Debug)]
struct RecordingDisk(Arc<Mutex<Recording>>);

#[derive(Debug)]
struct Recording {
    contents: Vec<u8>,
    operations: Vec<DiskOperation>,
}

impl RecordingDisk {
    fn new(contents: Vec<u8>) -> Self {
        Self(Arc::new(Mutex::new(Recording { contents, operations: Vec::new() })))
    }

    fn recording(&self) -> MutexGuard<'_, Recording> {
        self.0.lock().expect("no call panics")
    }

    /// Returns the number of operations recorded so far.
    fn operation_count(&self) -> usize {
        self.recording().operations.len()
    }

    fn perform(&self, operation: DiskOperation) {
        let mut recording = self.recording();
        operation.apply(&mut recording.contents);
        recording.operations.push(operation);
    }
}

fn to_usize(offset: u64) -> usize {
    usize::try_from(offset).expect("the disk is small")
}

impl StorageBackend for RecordingDisk {
    fn len(&self) -> io::Result<u64> {
        Ok(self.recording().contents.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let start = to_usize(offset);
        let recording = self.recording();
        let bytes = recording.contents.get(start..start + out.len());
        out.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.perform(DiskOperation::SetLength(to_usize(len)));
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.perform(DiskOperation::Sync);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.perform(DiskOperation::Write { offset: to_usize(offset), bytes: data.to_vec() });
        Ok(())
    }
}

fn sealing_key() -> SealingKey {
    SealingKey::new([42; 32])
}

/// Opens a store on `disk` in the same way that [`Store::open`] opens a file. The lock file is
/// created in `directory`.
fn open(disk: &RecordingDisk, directory: &Path) -> Result<Store, StorageError> {
    let lock = DirectoryLock::try_acquire(directory)?;
    let path = directory.join("memory");
    let database = run_db_operation(&path, "opening the store", || {
        create_redb_builder().create_with_backend(disk.clone()).map_err(Into::into)
    })?;
    let (file, recovered) = StoreFile::from_database(database, path, sealing_key(), Some(lock))?;
    Store::from_file(file, recovered)
}

/// The complete contents of a store, for comparison.
#[derive(Debug, PartialEq)]
struct Contents {
    identity: NodeIdentity,
    vote: Option<Vote>,
    committed: Option<LogId>,
    bounds: (Option<LogId>, Option<LogId>),
    entries: Vec<Entry>,
    snapshot: Option<(SnapshotMeta, SnapshotBytes)>,
}

impl Contents {
    fn from_store(store: &Store) -> Self {
        Self {
            identity: store.identity(),
            vote: store.vote(),
            committed: store.committed_log_id(),
            bounds: store.purged_and_last_log_ids(),
            entries: store.read_entries(0, u64::MAX).expect("readable entries"),
            snapshot: store.read_snapshot().expect("a readable snapshot"),
        }
    }
}

fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderId { term, node_id: 1 }, index)
}

fn entry(term: u64, index: u64, length: usize) -> Entry {
    Entry {
        log_id: log_id(term, index),
        payload: EntryPayload::Normal(CommandBytes::new(vec![7; length])),
    }
}

/// Returns three sets of unsynced operations that could survive a power loss: none, all, and a
/// subset selected by `round`.
fn surviving_operations(unsynced: &[DiskOperation], round: usize) -> [Vec<DiskOperation>; 3] {
    let some = match unsynced.split_last() {
        Some((last, others)) => {
            let kept = others.iter().skip(round % 2).step_by(2).cloned();
            kept.chain([last.torn()]).collect()
        }
        None => Vec::new(),
    };
    [Vec::new(), unsynced.to_vec(), some]
}

#[tokio::test]
async fn store_is_durable_and_atomic_after_power_loss_at_any_point() {
    let home = tempfile::tempdir().expect("temporary directory");
    let directory = home.path();
    drop(Store::open(directory, sealing_key()).expect("a fresh store opens"));
    let fresh = std::fs::read(directory.join("keyserver.redb")).expect("readable");

    let disk = RecordingDisk::new(fresh.clone());
    let mut store = open(&disk, directory).expect("it opens");
    // Record each acknowledged state with the number of disk operations so far. The repair that
    // runs on open does not change the contents.
    let mut acknowledged = vec![(0, Contents::from_store(&store))];
    let mut checkpoint =
        |store: &Store| acknowledged.push((disk.operation_count(), Contents::from_store(store)));
    let vote = store.save_vote(&Vote::new_committed(3, 1)).await;
    vote.expect("a vote");
    checkpoint(&store);
    let entries = (0..12).map(|index| entry(3, index, 40));
    store.blocking_append(entries).await.expect("entries");
    checkpoint(&store);
    let adopted = store.set_cluster_id(RaftClusterId([5; 16])).await;
    adopted.expect("an incarnation");
    checkpoint(&store);
    // The committed log ID is persisted with the next write.
    store.save_committed_log_id(Some(log_id(3, 9)));
    let meta = SnapshotMeta { last_log_id: Some(log_id(3, 9)), ..SnapshotMeta::default() };
    let snapshot = SnapshotBytes::new(vec![8; 10_000]);
    let saved = store.save_snapshot(&meta, snapshot).await;
    saved.expect("a snapshot");
    checkpoint(&store);
    store.purge_log_through(log_id(3, 4)).await.expect("purged");
    checkpoint(&store);
    store.truncate_from(10).await.expect("truncated");
    checkpoint(&store);
    let large = store.blocking_append([entry(4, 10, 10_000)]).await;
    large.expect("a large entry");
    checkpoint(&store);
    drop(store);

    let operations = std::mem::take(&mut disk.recording().operations);
    let mut synced = fresh;
    let mut unsynced = Vec::<DiskOperation>::new();
    let mut tried = HashSet::new();
    for (round, operation) in operations.into_iter().enumerate() {
        if matches!(operation, DiskOperation::Sync) {
            for operation in unsynced.drain(..) {
                operation.apply(&mut synced);
            }
        } else {
            unsynced.push(operation);
        }
        let done = round + 1;
        let known = acknowledged.partition_point(|(after, _)| *after <= done);
        // The transaction in progress may already be durable, so also accept the next state.
        let expected = &acknowledged[known - 1..acknowledged.len().min(known + 1)];
        for surviving in surviving_operations(&unsynced, round) {
            let mut contents = synced.clone();
            for operation in &surviving {
                operation.apply(&mut contents);
            }
            if !tried.insert((known, compute_header_checksum(&contents))) {
                continue;
            }
            let scenario = format!(
                "power cut after call {done}, with {} of {} calls that were not synced",
                surviving.len(),
                unsynced.len()
            );
            let store = open(&RecordingDisk::new(contents), directory)
                .unwrap_or_else(|error| panic!("{scenario}: {error}"));
            let found = Contents::from_store(&store);
            assert!(
                expected.iter().any(|(_, state)| *state == found),
                "{scenario}: {found:?} instead of {expected:?}"
            );
        }
    }
    println!("{} disks after power cuts", tried.len());
    assert!(tried.len() > 50, "the disk was written to");
}
