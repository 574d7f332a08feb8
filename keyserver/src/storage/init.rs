//! Creates and opens the store's database file and validates its header.

use std::io;
use std::path::Path;

use redb::{Database, ReadableDatabase, StorageBackend, TableError};

use super::db_error::{
    DbError, build_corruption_error, build_disk_error, build_file_setup_error,
    build_unrecognized_file_error, run_db_operation,
};
use super::error::StorageError;
use super::format::{
    self, FORMAT_VERSION, HEADER_TABLE, Header, HeaderError, LOG_TABLE, NodeIdentity,
    PLAIN_HEADER_RECORD, SEALED_HEADER_RECORD, SNAPSHOT_TABLE, STATE_TABLE,
};
use super::sealing::SealingKey;

const DATABASE_CACHE_BYTES: usize = 16 << 20;

/// Creates a store under a temporary name and renames it, so that a crash never leaves a partially
/// initialized store file.
pub(super) fn create_store_file(
    directory: &Path,
    path: &Path,
    sealing_key: &SealingKey,
) -> Result<(), StorageError> {
    let temporary = path.with_extension("redb.new");
    if let Err(error) = std::fs::remove_file(&temporary)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(build_file_setup_error(&temporary, "remove an unfinished store", &error));
    }
    let identity = NodeIdentity {
        node_id: u64::from_be_bytes(runtime::entropy::bytes()).max(1),
        incarnation: None,
    };
    run_db_operation(&temporary, "creating the store", || {
        let database = create_redb_builder().create(&temporary)?;
        let mut transaction = database.begin_write()?;
        transaction.set_quick_repair(true);
        write_header(&mut transaction.open_table(HEADER_TABLE)?, &identity, sealing_key)?;
        transaction.open_table(LOG_TABLE)?;
        transaction.open_table(STATE_TABLE)?;
        transaction.open_table(SNAPSHOT_TABLE)?;
        transaction.commit()?;
        database.close()?;
        Ok(())
    })?;
    std::fs::rename(&temporary, path).map_err(|error| {
        build_file_setup_error(&temporary, "move the new store into place", &error)
    })?;
    std::fs::File::open(directory)
        .and_then(|directory| directory.sync_all())
        .map_err(|error| build_disk_error(directory, "syncing the data directory", &error))
}

/// Returns the redb builder with the settings used for every store.
pub(super) fn create_redb_builder() -> redb::Builder {
    let mut builder = redb::Builder::new();
    builder.set_cache_size(DATABASE_CACHE_BYTES).set_check_integrity_on_open(true);
    builder
}

/// Opens an in-memory copy of the database file. Opening the file directly could modify it, because
/// redb writes to the database when recovering from a crash.
pub(super) fn open_in_memory_copy(path: &Path) -> Result<Database, redb::DatabaseError> {
    let bytes = std::fs::read(path)?;
    let copy = redb::backends::InMemoryBackend::new();
    copy.set_len(bytes.len() as u64)?;
    copy.write(0, &bytes)?;
    create_redb_builder().create_with_backend(copy)
}

/// Opens an existing database file with the `open` callback. Converts any failure to a
/// [`StorageError`].
pub(super) fn open_database(
    path: &Path,
    open: impl FnOnce(&Path) -> Result<Database, redb::DatabaseError>,
) -> Result<Database, StorageError> {
    if std::fs::metadata(path).is_ok_and(|data| data.len() == 0) {
        return Err(build_unrecognized_file_error(path, "the file is empty"));
    }
    run_db_operation(path, "opening the store", || {
        open(path).map_err(|error| match error {
            redb::DatabaseError::Storage(redb::StorageError::Io(error))
                if error.kind() == io::ErrorKind::InvalidData =>
            {
                build_unrecognized_file_error(path, &error.to_string()).into()
            }
            redb::DatabaseError::DatabaseAlreadyOpen => DbError::Storage(StorageError::Locked {
                path: path.to_owned(),
                holder: "(unknown)".to_owned(),
            }),
            other => other.into(),
        })
    })
}

pub(super) fn read_header(
    database: &Database,
    path: &Path,
    sealing_key: &SealingKey,
) -> Result<Header, StorageError> {
    run_db_operation(path, "reading the header", || {
        let missing_header =
            || build_unrecognized_file_error(path, "a redb file without a key server's header");
        let transaction = database.begin_read()?;
        let table = match transaction.open_table(HEADER_TABLE) {
            Err(TableError::TableDoesNotExist(_) | TableError::TableTypeMismatch { .. }) => {
                return Err(missing_header().into());
            }
            other => other?,
        };
        let plain = table.get(PLAIN_HEADER_RECORD)?.ok_or_else(missing_header)?;
        let header = Header::parse(plain.value()).map_err(|error| match error {
            HeaderError::BadMagic => {
                build_unrecognized_file_error(path, "the header has the wrong magic number")
            }
            HeaderError::Newer(found) => {
                StorageError::NewerFormat { path: path.to_owned(), found, known: FORMAT_VERSION }
            }
            HeaderError::Older(found) => build_unrecognized_file_error(
                path,
                &format!("a store in format {found}, which only an unreleased version wrote"),
            ),
            HeaderError::Damaged => build_corruption_error(path, "the header fails its checksum"),
        })?;
        if header.sealing_key != sealing_key.id() {
            return Err(DbError::Storage(StorageError::WrongSealingKey {
                path: path.to_owned(),
                sealed_under: hex::encode(header.sealing_key),
                given: hex::encode(sealing_key.id()),
            }));
        }
        let sealed = table
            .get(SEALED_HEADER_RECORD)?
            .ok_or_else(|| build_corruption_error(path, "the sealed header is missing"))?;
        let context = format::build_associated_data(
            header.identity.node_id,
            "header",
            SEALED_HEADER_RECORD.as_bytes(),
        );
        match sealing_key.open(&context, sealed.value()) {
            Ok(copy) if copy.as_slice() == plain.value() => Ok(header),
            _ => {
                Err(build_corruption_error(path, "the header differs from its sealed copy").into())
            }
        }
    })
}

pub(super) fn write_header(
    table: &mut redb::Table<'_, &str, &[u8]>,
    identity: &NodeIdentity,
    sealing_key: &SealingKey,
) -> Result<(), redb::StorageError> {
    let plain = Header { identity: *identity, sealing_key: sealing_key.id() }.encode();
    let context =
        format::build_associated_data(identity.node_id, "header", SEALED_HEADER_RECORD.as_bytes());
    table.insert(PLAIN_HEADER_RECORD, plain.as_slice())?;
    table.insert(SEALED_HEADER_RECORD, sealing_key.seal(&context, &plain).as_slice())?;
    Ok(())
}
