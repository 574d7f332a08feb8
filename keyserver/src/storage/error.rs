//! Storage errors, with their messages and process exit codes.

use std::io;
use std::path::PathBuf;

use runtime::exit;

use crate::raft_types::RaftClusterId;

/// A fatal error opening, reading or writing the store.
///
/// Continuing with an empty state would be unsafe. The key server would assign the same Sender-IDs
/// again, and members would then reuse IVs.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StorageError {
    #[error(
        "{}: the data directory is in use by process {holder}; stop that process, or give this key server its own dataDirectory",
        path.display()
    )]
    Locked {
        path: PathBuf,
        /// PID of the lock holder, as recorded in the lock file.
        holder: String,
    },
    /// The file is not a key server's store.
    #[error("{}: {what}; the file is not a key server store and was left unchanged; correct dataDirectory, or, if the store is damaged, restart this key server with an empty dataDirectory", path.display())]
    Foreign {
        path: PathBuf,
        /// Description of the check that the file failed.
        what: String,
    },
    #[error("{}: the store was written in format {found}, but this key server version supports formats up to {known}; run a newer version", path.display())]
    NewerFormat {
        path: PathBuf,
        /// Format version found in the file.
        found: u32,
        /// Newest format version that this binary supports.
        known: u32,
    },
    #[error("{}: the store is encrypted with key {sealed_under}, but sealingKeyFile holds key {given}; configure the key that this store was created with", path.display())]
    WrongSealingKey {
        path: PathBuf,
        /// ID of the key that the store is encrypted with.
        sealed_under: String,
        /// ID of the encryption key in `sealingKeyFile`.
        given: String,
    },
    /// The store belongs to a different Raft cluster.
    #[error("{}: the store belongs to Raft cluster {stored}, but the other key servers belong to cluster {offered}; use the correct dataDirectory, or an empty one to join again", path.display())]
    ForeignIncarnation {
        path: PathBuf,
        /// Cluster ID stored in the file.
        stored: RaftClusterId,
        offered: RaftClusterId,
    },
    /// The stored data is corrupt.
    #[error("{}: the store is damaged: {what}; restart this key server with an empty dataDirectory to recover the state from the other key servers; see docs/how-to/backup-and-restore.md", path.display())]
    Corrupt {
        path: PathBuf,
        /// Description of the failed integrity check.
        what: String,
    },
    #[error("{}: no space left on the device ({cause}); free up disk space and restart the key server; no acknowledged write was lost", path.display())]
    DiskFull {
        path: PathBuf,
        /// The I/O error message.
        cause: String,
    },
    /// A disk read, write or sync failed.
    #[error("{}: input/output error while {action}: {cause}; exiting because the state on disk is unknown", path.display())]
    Disk {
        path: PathBuf,
        /// The operation that failed.
        action: &'static str,
        /// The I/O error message.
        cause: String,
    },
    /// A file or directory could not be created, opened or otherwise set up.
    #[error("{}: cannot {action}: {cause}", path.display())]
    Environment {
        /// The file or directory.
        path: PathBuf,
        action: &'static str,
        /// The I/O error message.
        cause: String,
    },
    #[error("sealingKeyFile {}: {what}; the file must hold exactly 64 hexadecimal digits (32 random bytes), generated for example with `openssl rand -hex 32`", path.display())]
    SealingKey { path: PathBuf, what: String },
}

impl StorageError {
    /// Returns the process exit code for this error.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Locked { .. } => exit::DATA_DIR_LOCKED,
            Self::Foreign { .. } | Self::NewerFormat { .. } | Self::ForeignIncarnation { .. } => {
                exit::DATA_OWNER_MISMATCH
            }
            Self::WrongSealingKey { .. } | Self::Corrupt { .. } => exit::DATA_CORRUPT,
            Self::DiskFull { .. } | Self::Disk { .. } => exit::DISK_WRITE_FAILED,
            Self::Environment { .. } | Self::SealingKey { .. } => exit::USAGE,
        }
    }
}

impl From<StorageError> for io::Error {
    fn from(error: StorageError) -> Self {
        Self::other(error)
    }
}
