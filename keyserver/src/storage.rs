//! Persistent storage of a key server. All records are encrypted and kept in one crash-safe file.
//!
//! Storage errors are fatal: a disk failure, a record that fails authentication, an unrecognized
//! file or a wrong encryption key. The error message and exit code indicate the cause. The key
//! server never falls back to an empty state.

mod database;
mod db_error;
mod error;
mod format;
mod init;
mod lock;
mod log_store;
mod sealing;
mod store;
mod writer;

pub use database::verify_store;
pub use error::StorageError;
pub use format::{FORMAT_VERSION, NodeIdentity};
pub use sealing::{DecryptError, SealingKey, SealingKeyId};
pub use store::Store;

#[cfg(test)]
mod tests;
