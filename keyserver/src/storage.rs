//! Persistent storage of a key server: one crash-safe file in which every record is encrypted.
//!
//! The process exits on a disk error, a record authentication failure, an unrecognized file or a
//! wrong encryption key. The message and the exit code indicate the cause. The key server never
//! falls back to an empty state.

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

pub use error::StorageError;
pub use format::{FORMAT_VERSION, NodeIdentity};
pub use sealing::{DecryptError, SealingKey, SealingKeyId};
pub use store::Store;

#[cfg(test)]
mod tests;
