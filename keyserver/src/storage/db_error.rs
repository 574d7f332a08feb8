//! Converts redb errors and panics into [`StorageError`].

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use super::error::StorageError;

/// An error from a database operation. Wraps either a redb error or a `StorageError`.
pub(super) enum DbError {
    Redb(redb::Error),
    Storage(StorageError),
}

impl<E: Into<redb::Error>> From<E> for DbError {
    fn from(error: E) -> Self {
        Self::Redb(error.into())
    }
}

impl From<StorageError> for DbError {
    fn from(error: StorageError) -> Self {
        Self::Storage(error)
    }
}

/// Runs a database operation and converts any failure into a storage error. `action` describes the
/// operation in the error message.
///
/// Reports a panic as corruption, because redb can panic on damaged pages.
pub(super) fn run_db_operation<T>(
    path: &Path,
    action: &'static str,
    operation: impl FnOnce() -> Result<T, DbError>,
) -> Result<T, StorageError> {
    match catch_unwind(AssertUnwindSafe(operation)) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(DbError::Redb(error))) => Err(convert_redb_error(path, action, error)),
        Ok(Err(DbError::Storage(error))) => Err(error),
        Err(panic) => Err(build_corruption_error(path, &extract_panic_message(&*panic))),
    }
}

fn extract_panic_message(panic: &(dyn Any + Send)) -> String {
    panic
        .downcast_ref::<String>()
        .cloned()
        .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
        .unwrap_or_else(|| "unreadable structure".to_owned())
}

pub(super) fn build_unrecognized_file_error(path: &Path, what: &str) -> StorageError {
    StorageError::Foreign { path: path.to_owned(), what: what.to_owned() }
}

pub(super) fn build_corruption_error(path: &Path, what: &str) -> StorageError {
    StorageError::Corrupt { path: path.to_owned(), what: what.to_owned() }
}

pub(super) fn build_file_setup_error(
    path: &Path,
    action: &'static str,
    error: &io::Error,
) -> StorageError {
    StorageError::Environment { path: path.to_owned(), action, cause: error.to_string() }
}

pub(super) fn build_disk_error(
    path: &Path,
    action: &'static str,
    error: &io::Error,
) -> StorageError {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            StorageError::DiskFull { path: path.to_owned(), cause: error.to_string() }
        }
        _ => StorageError::Disk { path: path.to_owned(), action, cause: error.to_string() },
    }
}

fn convert_redb_error(path: &Path, action: &'static str, error: redb::Error) -> StorageError {
    match error {
        redb::Error::Io(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            build_corruption_error(path, "the file is truncated")
        }
        redb::Error::Io(error) => build_disk_error(path, action, &error),
        redb::Error::Corrupted(what) => build_corruption_error(path, &what),
        redb::Error::TableDoesNotExist(table) => {
            build_corruption_error(path, &format!("table {table} is missing"))
        }
        other => StorageError::Disk { path: path.to_owned(), action, cause: other.to_string() },
    }
}
