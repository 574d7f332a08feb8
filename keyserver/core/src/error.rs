//! Error types for encoding and for rekey planning.

use gikev2::rekey::key_tree::KeyTreeError;
use gikev2::rekey::sender::BuildError;

/// An error while encoding or decoding a command, an outcome or a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    #[error("failed to encode replicated data")]
    Encode(#[source] postcard::Error),
    #[error("failed to decode replicated data: the input is empty")]
    Empty,
    /// The data was written in a different format version.
    #[error("unsupported format version {found}, expected {expected}")]
    Version {
        /// The format version that this binary supports.
        expected: u8,
        found: u8,
    },
    #[error("failed to decode replicated data")]
    Decode(#[source] postcard::Error),
    #[error("{0} trailing bytes after the encoded value")]
    Trailing(usize),
}

/// Error building a rekey. The scheduler retries later.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    /// The group has no signing key or no keys yet.
    #[error("the group has no keys yet")]
    NotEstablished,
    #[error("the rekey signing key is invalid or has the wrong algorithm")]
    SigningKey,
    #[error("the Rekey SA's keying material has the wrong length")]
    RekeySa,
    #[error("failed to update the key tree")]
    Tree(#[from] KeyTreeError),
    #[error("failed to build the GSA_REKEY message")]
    Build(#[from] BuildError),
    #[error("failed to build the GDOI GROUPKEY-PUSH message")]
    Push(#[source] gdoi::push::sender::BuildError),
    #[error("cannot build the rekey: no unused SA numbers or SPIs are left")]
    NumbersExhausted,
}
