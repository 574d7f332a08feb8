//! One process per data directory.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{Read, Seek, Write};
use std::path::Path;

use super::error::StorageError;
use super::fault::environment;

const NAME: &str = "keyserver.lock";

/// Held while a process uses a data directory; the kernel releases it when the process ends,
/// however it ends.
#[derive(Debug)]
pub(super) struct DirectoryLock {
    file: File,
}

impl DirectoryLock {
    /// Takes the lock of `directory` without waiting.
    /// Errors: [`StorageError::Locked`] when another process holds it, [`StorageError::Environment`] when the lock file
    /// cannot be made.
    pub(super) fn take(directory: &Path) -> Result<Self, StorageError> {
        let path = directory.join(NAME);
        let mut file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .read(true)
            .write(true)
            .open(&path)
            .map_err(|error| environment(&path, "open the lock file", &error))?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let mut holder = String::new();
                // The text is only a hint for the administrator.
                let _ = file.read_to_string(&mut holder);
                let holder = match holder.trim() {
                    "" => "(unknown)".to_owned(),
                    holder => holder.to_owned(),
                };
                return Err(StorageError::Locked { path, holder });
            }
            Err(TryLockError::Error(error)) => {
                return Err(environment(&path, "lock the file", &error));
            }
        }
        // Best effort, for the message of a second process: a full disk must not keep us from
        // starting here, the store itself will say so.
        let _ = file
            .rewind()
            .and_then(|()| file.set_len(0))
            .and_then(|()| writeln!(file, "{}", std::process::id()));
        Ok(Self { file })
    }
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // Closing the file is not enough: a child process that another thread starts right now
        // holds a copy of it for a moment, and with it the lock.
        let _ = self.file.unlock();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_holder_is_refused_and_told_the_first() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let first = DirectoryLock::take(directory.path()).expect("nobody holds it");
        let error = DirectoryLock::take(directory.path()).expect_err("held");
        assert!(matches!(error, StorageError::Locked { .. }));
        assert!(error.to_string().contains(&std::process::id().to_string()));
        assert_eq!(error.exit_code(), runtime::exit::LOCKED);
        drop(first);
        DirectoryLock::take(directory.path()).expect("released");
    }
}
