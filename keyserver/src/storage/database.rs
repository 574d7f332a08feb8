//! The store's redb file: verification on open, and atomic, durable writes.

use std::path::{Path, PathBuf};

use keyserver_core::server::Eviction;
use redb::{Database, Durability, ReadableDatabase, ReadableTable};
use zeroize::Zeroizing;

use super::db_error::{
    DbError, build_corruption_error, build_disk_error, build_file_setup_error, run_db_operation,
};
use super::error::StorageError;
use super::format::{
    self, HEADER_TABLE, LOG_TABLE, NodeIdentity, SNAPSHOT_DATA_RECORD, SNAPSHOT_META_RECORD,
    SNAPSHOT_TABLE, STATE_TABLE,
};
use super::init::{
    create_redb_builder, create_store_file, open_database, open_in_memory_copy, read_header,
    write_header,
};
use super::lock::DirectoryLock;
use super::sealing::SealingKey;
use crate::raft_layout;
use crate::raft_types::{Entry, LogId, SnapshotBytes, SnapshotMeta, Vote};

const STORE_FILE_NAME: &str = "keyserver.redb";

/// A single modification of the store.
pub(super) enum StoreChange {
    /// Adds or replaces the entry at `index`.
    Entry {
        index: u64,
        record: Zeroizing<Vec<u8>>,
    },
    /// Writes one record to the state table, such as the Raft vote or the committed log ID.
    State {
        name: &'static str,
        record: Zeroizing<Vec<u8>>,
    },
    /// Removes the log entries at and after `index`.
    TruncateFrom {
        index: u64,
    },
    /// Removes the log entries up to and including `index`.
    PurgeThrough {
        index: u64,
    },
    Snapshot {
        meta: Zeroizing<Vec<u8>>,
        data: SnapshotBytes,
    },
    Identity(NodeIdentity),
    /// Removes all log entries, the snapshot, and the committed and purged log IDs.
    DiscardLog,
}

/// The state read from the store when it was opened.
#[derive(Debug, Default)]
pub(super) struct RecoveredState {
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    pub(super) purged: Option<LogId>,
    pub(super) last: Option<LogId>,
    pub(super) evictions: Vec<Eviction>,
}

/// An open, verified store file.
pub(super) struct StoreFile {
    database: Database,
    sealing_key: SealingKey,
    path: PathBuf,
    identity: NodeIdentity,
    _lock: Option<DirectoryLock>,
}

/// Verifies every record of the store in `directory` without modifying it. Returns the ID of the
/// last log entry, or `None` if the store is empty or does not exist.
pub fn verify_store(
    directory: &Path,
    sealing_key: SealingKey,
) -> Result<Option<LogId>, StorageError> {
    let path = directory.join(STORE_FILE_NAME);
    if !path
        .try_exists()
        .map_err(|error| build_file_setup_error(&path, "look for the store", &error))?
    {
        return Ok(None);
    }
    let lock = DirectoryLock::try_acquire_read_only(directory)?;
    let database = open_database(&path, open_in_memory_copy)?;
    let (_, recovered) = StoreFile::from_database(database, path, sealing_key, lock)?;
    Ok(recovered.last)
}

impl StoreFile {
    /// Opens the store in `directory`, or creates it with a new node ID if it does not exist.
    pub(super) fn open(
        directory: &Path,
        sealing_key: SealingKey,
    ) -> Result<(Self, RecoveredState), StorageError> {
        std::fs::create_dir_all(directory).map_err(|error| {
            build_file_setup_error(directory, "create the data directory", &error)
        })?;
        let lock = DirectoryLock::try_acquire(directory)?;
        let path = directory.join(STORE_FILE_NAME);
        let exists = path.try_exists();
        if !exists.map_err(|error| build_disk_error(&path, "looking for the store", &error))? {
            create_store_file(directory, &path, &sealing_key)?;
        }
        let database = open_database(&path, |path| create_redb_builder().open(path))?;
        Self::from_database(database, path, sealing_key, Some(lock))
    }

    /// Verifies the header and all records of an open `database`, and returns the store with its
    /// recovered state.
    pub(super) fn from_database(
        database: Database,
        path: PathBuf,
        sealing_key: SealingKey,
        lock: Option<DirectoryLock>,
    ) -> Result<(Self, RecoveredState), StorageError> {
        let header = read_header(&database, &path, &sealing_key)?;
        let file = Self { database, sealing_key, path, identity: header.identity, _lock: lock };
        let recovered =
            run_db_operation(&file.path, "checking the store", || file.verify_records())?;
        Ok((file, recovered))
    }

    pub(super) fn identity(&self) -> NodeIdentity {
        self.identity
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Writes `changes` atomically and durably.
    pub(super) fn commit(&self, changes: &[StoreChange]) -> Result<(), StorageError> {
        run_db_operation(&self.path, "writing", || self.write(changes))
    }

    /// Reads the log entries with indexes in `first..=last`.
    pub(super) fn read_entries(&self, first: u64, last: u64) -> Result<Vec<Entry>, StorageError> {
        run_db_operation(&self.path, "reading the log", || {
            let transaction = self.database.begin_read()?;
            let table = transaction.open_table(LOG_TABLE)?;
            let mut entries = Vec::new();
            for row in table.range(first..=last)? {
                let (index, record) = row?;
                entries.push(self.decode_entry(index.value(), record.value())?);
            }
            Ok(entries)
        })
    }

    pub(super) fn read_snapshot(
        &self,
    ) -> Result<Option<(SnapshotMeta, SnapshotBytes)>, StorageError> {
        run_db_operation(&self.path, "reading the snapshot", || {
            let transaction = self.database.begin_read()?;
            let table = transaction.open_table(SNAPSHOT_TABLE)?;
            let Some(meta) = table.get(SNAPSHOT_META_RECORD)? else {
                return Ok(None);
            };
            let data = table
                .get(SNAPSHOT_DATA_RECORD)?
                .ok_or_else(|| self.build_corruption_error("the snapshot has no contents"))?;
            let meta =
                self.decrypt_record("snapshot", SNAPSHOT_META_RECORD.as_bytes(), meta.value())?;
            let meta =
                raft_layout::decode(&meta).map_err(|error| self.build_corruption_error(error))?;
            let mut data =
                self.decrypt_record("snapshot", SNAPSHOT_DATA_RECORD.as_bytes(), data.value())?;
            let data = SnapshotBytes::new(std::mem::take(&mut *data));
            Ok(Some((meta, data)))
        })
    }

    fn write(&self, changes: &[StoreChange]) -> Result<(), DbError> {
        let mut transaction = self.database.begin_write()?;
        transaction.set_durability(Durability::Immediate)?;
        // By default, redb treats a checksum error as an interrupted commit and silently rolls
        // back. Quick repair enables two-phase commit, which makes redb report the error as
        // corruption.
        transaction.set_quick_repair(true);
        {
            let mut log = transaction.open_table(LOG_TABLE)?;
            let mut state = transaction.open_table(STATE_TABLE)?;
            for change in changes {
                match change {
                    StoreChange::Entry { index, record } => {
                        let sealed = self.encrypt_record("log", &index.to_be_bytes(), record);
                        log.insert(index, sealed.as_slice())?;
                    }
                    StoreChange::State { name, record } => {
                        let sealed = self.encrypt_record("state", name.as_bytes(), record);
                        state.insert(name, sealed.as_slice())?;
                    }
                    StoreChange::TruncateFrom { index } => log.retain_in(*index.., |_, _| false)?,
                    StoreChange::PurgeThrough { index } => {
                        log.retain_in(..=*index, |_, _| false)?
                    }
                    StoreChange::Snapshot { meta, data } => {
                        let mut snapshot = transaction.open_table(SNAPSHOT_TABLE)?;
                        let sealed =
                            self.encrypt_record("snapshot", SNAPSHOT_META_RECORD.as_bytes(), meta);
                        snapshot.insert(SNAPSHOT_META_RECORD, sealed.as_slice())?;
                        let sealed = self.encrypt_record(
                            "snapshot",
                            SNAPSHOT_DATA_RECORD.as_bytes(),
                            data.as_slice(),
                        );
                        snapshot.insert(SNAPSHOT_DATA_RECORD, sealed.as_slice())?;
                    }
                    StoreChange::DiscardLog => {
                        log.retain(|_, _| false)?;
                        state.remove(format::COMMITTED_LOG_ID_RECORD)?;
                        state.remove(format::PURGED_LOG_ID_RECORD)?;
                        transaction.open_table(SNAPSHOT_TABLE)?.retain(|_, _| false)?;
                    }
                    StoreChange::Identity(identity) => {
                        let mut header = transaction.open_table(HEADER_TABLE)?;
                        write_header(&mut header, identity, &self.sealing_key)?;
                    }
                }
            }
        }
        transaction.commit()?;
        Ok(())
    }

    /// Decrypts and authenticates every record, and checks that the log has no gaps.
    fn verify_records(&self) -> Result<RecoveredState, DbError> {
        let transaction = self.database.begin_read()?;
        let state = transaction.open_table(STATE_TABLE)?;
        let record = |name: &'static str| -> Result<_, DbError> {
            let Some(sealed) = state.get(name)? else {
                return Ok(None);
            };
            Ok(Some(self.decrypt_record("state", name.as_bytes(), sealed.value())?))
        };
        let position = |name| -> Result<_, DbError> {
            let position = record(name)?.map(|encoded| raft_layout::decode(&encoded));
            Ok(position.transpose().map_err(|error| self.build_corruption_error(error))?)
        };
        let vote = record(format::VOTE_RECORD)?.map(|encoded| raft_layout::decode(&encoded));
        let evictions = record(format::EVICTIONS_RECORD)?.map(|bytes| postcard::from_bytes(&bytes));
        let evictions =
            evictions.transpose().map_err(|error| self.build_corruption_error(error))?;
        let mut recovered = RecoveredState {
            evictions: evictions.unwrap_or_default(),
            vote: vote.transpose().map_err(|error| self.build_corruption_error(error))?,
            committed: position(format::COMMITTED_LOG_ID_RECORD)?,
            purged: position(format::PURGED_LOG_ID_RECORD)?,
            last: None,
        };
        recovered.last = recovered.purged;
        let log = transaction.open_table(LOG_TABLE)?;
        for row in log.iter()? {
            let (index, sealed) = row?;
            let index = index.value();
            let entry = self.decode_entry(index, sealed.value())?;
            let expected = recovered.last.map_or(index, |last| last.index().saturating_add(1));
            if index != expected {
                let message = format!("log entry {expected} is missing before entry {index}");
                return Err(self.build_corruption_error(message).into());
            }
            recovered.last = Some(entry.log_id);
        }
        drop((log, state, transaction));
        self.read_snapshot()?;
        Ok(recovered)
    }

    fn decode_entry(&self, index: u64, sealed: &[u8]) -> Result<Entry, StorageError> {
        let record = self.decrypt_record("log", &index.to_be_bytes(), sealed)?;
        let entry: Entry =
            raft_layout::decode(&record).map_err(|error| self.build_corruption_error(error))?;
        if entry.log_id.index() == index {
            Ok(entry)
        } else {
            Err(self
                .build_corruption_error(format!("log entry {index} contains a different index")))
        }
    }

    fn encrypt_record(&self, table: &str, key: &[u8], plaintext: &[u8]) -> Vec<u8> {
        self.sealing_key
            .seal(&format::build_associated_data(self.identity.node_id, table, key), plaintext)
    }

    fn decrypt_record(
        &self,
        table: &str,
        key: &[u8],
        sealed: &[u8],
    ) -> Result<Zeroizing<Vec<u8>>, StorageError> {
        self.sealing_key
            .open(&format::build_associated_data(self.identity.node_id, table, key), sealed)
            .map_err(|_| {
                let key = std::str::from_utf8(key).map_or_else(|_| hex::encode(key), str::to_owned);
                self.build_corruption_error(format!(
                    "record {key} of table {table} failed authentication"
                ))
            })
    }

    fn build_corruption_error(&self, message: impl ToString) -> StorageError {
        build_corruption_error(&self.path, &message.to_string())
    }
}
