//! File lock that keeps two processes from using the same data directory.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{Read, Seek, Write};
use std::path::{Path, PathBuf};

use super::db_error::build_file_setup_error;
use super::error::StorageError;

const LOCK_FILE_NAME: &str = "keyserver.lock";

/// An exclusive lock on a data directory. The kernel releases it when the process exits or crashes.
#[derive(Debug)]
pub(super) struct DirectoryLock {
    file: File,
}

impl DirectoryLock {
    /// Locks `directory` without blocking. Fails with [`StorageError::Locked`] if another process
    /// holds the lock, or with [`StorageError::Environment`] if the lock file cannot be created.
    pub(super) fn try_acquire(directory: &Path) -> Result<Self, StorageError> {
        let path = directory.join(LOCK_FILE_NAME);
        let mut file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .read(true)
            .write(true)
            .open(&path)
            .map_err(|error| build_file_setup_error(&path, "open the lock file", &error))?;
        lock_file(&mut file, path)?;
        // Write this process's PID to the lock file, so that other processes can name the lock
        // holder. Ignore write errors. If the disk is full, the database reports that more clearly.
        let _ = file
            .rewind()
            .and_then(|()| file.set_len(0))
            .and_then(|()| writeln!(file, "{}", std::process::id()));
        Ok(Self { file })
    }

    /// Locks `directory` without writing to it. Returns `None` if it has no readable lock file.
    pub(super) fn try_acquire_read_only(directory: &Path) -> Result<Option<Self>, StorageError> {
        let path = directory.join(LOCK_FILE_NAME);
        let Ok(mut file) = File::open(&path) else {
            return Ok(None);
        };
        lock_file(&mut file, path)?;
        Ok(Some(Self { file }))
    }
}

fn lock_file(file: &mut File, path: PathBuf) -> Result<(), StorageError> {
    match file.try_lock() {
        Ok(()) => Ok(()),
        Err(TryLockError::WouldBlock) => {
            let mut holder = String::new();
            // Ignore read errors, because the holder's PID is only used in the error message.
            let _ = file.read_to_string(&mut holder);
            let holder = match holder.trim() {
                "" => "(unknown)".to_owned(),
                holder => holder.to_owned(),
            };
            Err(StorageError::Locked { path, holder })
        }
        Err(TryLockError::Error(error)) => {
            Err(build_file_setup_error(&path, "lock the file", &error))
        }
    }
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // Unlock explicitly, because closing the file might not release the lock. A child process
        // that another thread is spawning briefly shares the file descriptor.
        let _ = self.file.unlock();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_lock_fails_and_reports_holder_pid() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let first = DirectoryLock::try_acquire(directory.path()).expect("the lock is free");
        let error = DirectoryLock::try_acquire(directory.path()).expect_err("held");
        assert!(matches!(error, StorageError::Locked { .. }));
        assert!(error.to_string().contains(&std::process::id().to_string()));
        assert_eq!(error.exit_code(), runtime::exit::DATA_DIR_LOCKED);
        drop(first);
        DirectoryLock::try_acquire(directory.path()).expect("released");
    }
}
