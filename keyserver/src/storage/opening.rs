//! Creates and opens the store's database file and validates its header.

use std::io;
use std::path::Path;

use redb::{Database, ReadableDatabase, TableError};

use super::db_error::{Fault, corrupt, disk, environment, foreign, guarded};
use super::error::StorageError;
use super::format::{
    self, FORMAT, HEADER, Header, HeaderError, Identity, LOG, PLAIN, SEALED, SNAPSHOT, STATE,
};
use super::sealing::SealingKey;

const CACHE_OCTETS: usize = 16 << 20;

/// Creates a store under a temporary name and renames it, so that a crash never leaves a partially
/// initialized store file.
pub(super) fn create(
    directory: &Path,
    path: &Path,
    sealing: &SealingKey,
) -> Result<(), StorageError> {
    let temporary = path.with_extension("redb.new");
    if let Err(error) = std::fs::remove_file(&temporary)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(environment(
            &temporary,
            "remove an unfinished store",
            &error,
        ));
    }
    let identity = Identity {
        node_id: u64::from_be_bytes(runtime::entropy::bytes()).max(1),
        incarnation: None,
    };
    guarded(&temporary, "creating the store", || {
        let database = builder().create(&temporary)?;
        let mut transaction = database.begin_write()?;
        transaction.set_quick_repair(true);
        write_header(&mut transaction.open_table(HEADER)?, &identity, sealing)?;
        transaction.open_table(LOG)?;
        transaction.open_table(STATE)?;
        transaction.open_table(SNAPSHOT)?;
        transaction.commit()?;
        database.close()?;
        Ok(())
    })?;
    std::fs::rename(&temporary, path)
        .map_err(|error| environment(&temporary, "move the new store into place", &error))?;
    std::fs::File::open(directory)
        .and_then(|directory| directory.sync_all())
        .map_err(|error| disk(directory, "syncing the data directory", &error))
}

/// Returns the redb builder with the settings used for every store.
pub(super) fn builder() -> redb::Builder {
    let mut builder = redb::Builder::new();
    builder
        .set_cache_size(CACHE_OCTETS)
        .set_check_integrity_on_open(true);
    builder
}

pub(super) fn open_database(path: &Path) -> Result<Database, StorageError> {
    guarded(path, "opening the store", || {
        builder().open(path).map_err(|error| match error {
            redb::DatabaseError::Storage(redb::StorageError::Io(error))
                if error.kind() == io::ErrorKind::InvalidData =>
            {
                foreign(path, &error.to_string()).into()
            }
            redb::DatabaseError::DatabaseAlreadyOpen => Fault::Known(StorageError::Locked {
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
    sealing: &SealingKey,
) -> Result<Header, StorageError> {
    guarded(path, "reading the header", || {
        let headless = || foreign(path, "a redb file without a key server's header");
        let transaction = database.begin_read()?;
        let table = match transaction.open_table(HEADER) {
            Err(TableError::TableDoesNotExist(_) | TableError::TableTypeMismatch { .. }) => {
                return Err(headless().into());
            }
            other => other?,
        };
        let plain = table.get(PLAIN)?.ok_or_else(headless)?;
        let header = Header::parse(plain.value()).map_err(|error| match error {
            HeaderError::Foreign => foreign(path, "the header has the wrong magic number"),
            HeaderError::Newer(found) => StorageError::NewerFormat {
                path: path.to_owned(),
                found,
                known: FORMAT,
            },
            HeaderError::Older(found) => foreign(
                path,
                &format!("a store in format {found}, which only an unreleased version wrote"),
            ),
            HeaderError::Damaged => corrupt(path, "the header fails its checksum"),
        })?;
        if header.sealing_key != sealing.id() {
            return Err(Fault::Known(StorageError::WrongSealingKey {
                path: path.to_owned(),
                sealed_under: hex::encode(header.sealing_key),
                given: hex::encode(sealing.id()),
            }));
        }
        let sealed = table
            .get(SEALED)?
            .ok_or_else(|| corrupt(path, "the sealed header is missing"))?;
        let context = format::context(header.identity.node_id, "header", SEALED.as_bytes());
        match sealing.open(&context, sealed.value()) {
            Ok(copy) if copy.as_slice() == plain.value() => Ok(header),
            _ => Err(corrupt(path, "the header differs from its sealed copy").into()),
        }
    })
}

pub(super) fn write_header(
    table: &mut redb::Table<'_, &str, &[u8]>,
    identity: &Identity,
    sealing: &SealingKey,
) -> Result<(), redb::StorageError> {
    let plain = Header {
        identity: *identity,
        sealing_key: sealing.id(),
    }
    .write();
    let context = format::context(identity.node_id, "header", SEALED.as_bytes());
    table.insert(PLAIN, plain.as_slice())?;
    table.insert(SEALED, sealing.seal(&context, &plain).as_slice())?;
    Ok(())
}
