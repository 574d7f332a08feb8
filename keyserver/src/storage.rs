//! Persistent storage of a key server: one crash-safe file in which every record is encrypted.
//!
//! A disk error, a record that fails authentication, an unrecognized file or a wrong sealing key
//! stops the process with a specific message and exit code. The key server never falls back to an
//! empty state.

mod database;
mod db_error;
mod error;
mod format;
mod lock;
mod log_store;
mod opening;
mod sealing;
mod store;
mod writer;

pub use error::StorageError;
pub use format::{FORMAT_VERSION, NodeIdentity};
pub use sealing::{OpenError, SealingKey, SealingKeyId};
pub use store::Store;

#[cfg(test)]
mod tests;
