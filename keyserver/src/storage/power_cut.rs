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
use super::db_error::guarded;
use super::error::StorageError;
use super::format::Identity;
use super::lock::DirectoryLock;
use super::opening::builder;
use super::sealing::{SealingKey, checksum};
use super::store::Store;
use crate::raft_types::{
    CommandOctets, CommittedLeaderId, Entry, Incarnation, LogId, SnapshotMeta, SnapshotOctets, Vote,
};

/// An operation that redb performs on its storage backend.
#[derive(Clone, Debug)]
enum Call {
    Write { at: usize, octets: Vec<u8> },
    SetLength(usize),
    Sync,
}

impl Call {
    /// Applies this operation to the disk `contents`.
    fn apply(&self, contents: &mut Vec<u8>) {
        match self {
            Self::Write { at, octets } => {
                let end = at + octets.len();
                if contents.len() < end {
                    contents.resize(end, 0);
                }
                contents[*at..end].copy_from_slice(octets);
            }
            Self::SetLength(length) => contents.resize(*length, 0),
            Self::Sync => {}
        }
    }

    /// Returns this operation with a write truncated to its first half.
    fn torn(&self) -> Self {
        match self {
            Self::Write { at, octets } => Self::Write {
                at: *at,
                octets: octets[..octets.len() / 2].to_vec(),
            },
            Self::SetLength(_) | Self::Sync => self.clone(),
        }
    }
}

/// An in-memory disk that records every operation. Clones share the disk.
#[derive(Clone, Debug)]
struct Disk(Arc<Mutex<Recording>>);

#[derive(Debug)]
struct Recording {
    contents: Vec<u8>,
    calls: Vec<Call>,
}

impl Disk {
    fn holding(contents: Vec<u8>) -> Self {
        Self(Arc::new(Mutex::new(Recording {
            contents,
            calls: Vec::new(),
        })))
    }

    fn recording(&self) -> MutexGuard<'_, Recording> {
        self.0.lock().expect("no call panics")
    }

    /// Returns the number of operations recorded so far.
    fn count(&self) -> usize {
        self.recording().calls.len()
    }

    fn take(&self, call: Call) {
        let mut recording = self.recording();
        call.apply(&mut recording.contents);
        recording.calls.push(call);
    }
}

fn position(offset: u64) -> usize {
    usize::try_from(offset).expect("the disk is small")
}

impl StorageBackend for Disk {
    fn len(&self) -> io::Result<u64> {
        Ok(self.recording().contents.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let start = position(offset);
        let recording = self.recording();
        let octets = recording.contents.get(start..start + out.len());
        out.copy_from_slice(octets.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.take(Call::SetLength(position(len)));
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.take(Call::Sync);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.take(Call::Write {
            at: position(offset),
            octets: data.to_vec(),
        });
        Ok(())
    }
}

fn sealing_key() -> SealingKey {
    SealingKey::new([42; 32])
}

/// Opens a store on `disk` in the same way that [`Store::open`] opens a file. The lock file is
/// created in `directory`.
fn open(disk: &Disk, directory: &Path) -> Result<Store, StorageError> {
    let lock = DirectoryLock::take(directory)?;
    let path = directory.join("memory");
    let database = guarded(&path, "opening the store", || {
        builder()
            .create_with_backend(disk.clone())
            .map_err(Into::into)
    })?;
    let (file, recovered) = StoreFile::take_over(database, path, sealing_key(), lock)?;
    Store::serve(file, recovered)
}

/// The complete contents of a store, for comparison.
#[derive(Debug, PartialEq)]
struct Contents {
    identity: Identity,
    vote: Option<Vote>,
    committed: Option<LogId>,
    bounds: (Option<LogId>, Option<LogId>),
    entries: Vec<Entry>,
    snapshot: Option<(SnapshotMeta, SnapshotOctets)>,
}

impl Contents {
    fn of(store: &Store) -> Self {
        Self {
            identity: store.identity(),
            vote: store.vote(),
            committed: store.committed(),
            bounds: store.bounds(),
            entries: store.entries(0, u64::MAX).expect("readable entries"),
            snapshot: store.snapshot().expect("a readable snapshot"),
        }
    }
}

fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderId { term, node_id: 1 }, index)
}

fn entry(term: u64, index: u64, length: usize) -> Entry {
    Entry {
        log_id: log_id(term, index),
        payload: EntryPayload::Normal(CommandOctets::new(vec![7; length])),
    }
}

/// Returns three sets of unsynced operations that could survive a power loss: none, all, and a
/// subset selected by `round`.
fn remains(unsynced: &[Call], turn: usize) -> [Vec<Call>; 3] {
    let some = match unsynced.split_last() {
        Some((last, others)) => {
            let kept = others.iter().skip(turn % 2).step_by(2).cloned();
            kept.chain([last.torn()]).collect()
        }
        None => Vec::new(),
    };
    [Vec::new(), unsynced.to_vec(), some]
}

#[tokio::test]
async fn a_power_cut_after_any_call_loses_nothing_acknowledged_and_leaves_nothing_half_done() {
    let home = tempfile::tempdir().expect("temporary directory");
    let directory = home.path();
    drop(Store::open(directory, sealing_key()).expect("a fresh store opens"));
    let fresh = std::fs::read(directory.join("keyserver.redb")).expect("readable");

    let disk = Disk::holding(fresh.clone());
    let mut store = open(&disk, directory).expect("it opens");
    // Record each acknowledged state with the number of disk operations so far. The repair that
    // runs on open does not change the contents.
    let mut acknowledged = vec![(0, Contents::of(&store))];
    let mut note = |store: &Store| acknowledged.push((disk.count(), Contents::of(store)));
    let vote = store.save_vote(&Vote::new_committed(3, 1)).await;
    vote.expect("a vote");
    note(&store);
    let entries = (0..12).map(|index| entry(3, index, 40));
    store.blocking_append(entries).await.expect("entries");
    note(&store);
    let adopted = store.adopt(Incarnation([5; 16])).await;
    adopted.expect("an incarnation");
    note(&store);
    // The committed log ID is persisted with the next write.
    store.save_committed(Some(log_id(3, 9)));
    let meta = SnapshotMeta {
        last_log_id: Some(log_id(3, 9)),
        ..SnapshotMeta::default()
    };
    let snapshot = SnapshotOctets::new(vec![8; 10_000]);
    let saved = store.save_snapshot(&meta, snapshot).await;
    saved.expect("a snapshot");
    note(&store);
    store.purge(log_id(3, 4)).await.expect("purged");
    note(&store);
    store.truncate_from(10).await.expect("truncated");
    note(&store);
    let large = store.blocking_append([entry(4, 10, 10_000)]).await;
    large.expect("a large entry");
    note(&store);
    drop(store);

    let calls = std::mem::take(&mut disk.recording().calls);
    let (mut synced, mut unsynced) = (fresh, Vec::<Call>::new());
    let mut tried = HashSet::new();
    for (turn, call) in calls.into_iter().enumerate() {
        if matches!(call, Call::Sync) {
            for call in unsynced.drain(..) {
                call.apply(&mut synced);
            }
        } else {
            unsynced.push(call);
        }
        let done = turn + 1;
        let known = acknowledged.partition_point(|(after, _)| *after <= done);
        // The transaction in progress may already be durable, so also accept the next state.
        let expected = &acknowledged[known - 1..acknowledged.len().min(known + 1)];
        for left in remains(&unsynced, turn) {
            let mut contents = synced.clone();
            for call in &left {
                call.apply(&mut contents);
            }
            if !tried.insert((known, checksum(&contents))) {
                continue;
            }
            let cut = format!(
                "power cut after call {done}, with {} of {} calls that were not synced",
                left.len(),
                unsynced.len()
            );
            let store = open(&Disk::holding(contents), directory)
                .unwrap_or_else(|error| panic!("{cut}: {error}"));
            let found = Contents::of(&store);
            assert!(
                expected.iter().any(|(_, held)| *held == found),
                "{cut}: {found:?} instead of {expected:?}"
            );
        }
    }
    println!("{} disks after power cuts", tried.len());
    assert!(tried.len() > 50, "the disk was written to");
}
