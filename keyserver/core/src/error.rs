//! Error types for encoding and for rekey planning.

use gikev2::rekey::key_tree::KeyTreeError;
use gikev2::rekey::sender::BuildError;

/// An error while encoding or decoding a command, an outcome or a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    #[error("the value cannot be encoded")]
    Encode(#[source] postcard::Error),
    #[error("there are no octets to decode")]
    Empty,
    /// The data was written in a different format version.
    #[error("format version {found} cannot be read, only {expected}")]
    Version {
        /// The format version that this binary supports.
        expected: u8,
        found: u8,
    },
    #[error("the octets cannot be decoded")]
    Decode(#[source] postcard::Error),
    #[error("{0} octets follow the value")]
    Trailing(usize),
}

/// An error while planning a rekey. The scheduler retries later.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    /// The group has no signing key or no keys yet.
    #[error("the group has no keys yet")]
    NotEstablished,
    #[error("the signing key cannot be used")]
    SigningKey,
    /// The Rekey SA's keying material has the wrong length.
    #[error("the Rekey SA's keys cannot be used")]
    RekeySa,
    #[error("the key tree refused the change")]
    Tree(#[from] KeyTreeError),
    #[error("the message cannot be built")]
    Build(#[from] BuildError),
    #[error("the message for members that speak GDOI cannot be built")]
    Push(#[source] gdoi::push::sender::BuildError),
    /// SA numbers or SPIs are exhausted.
    #[error("numbers of security associations are used up")]
    NumbersExhausted,
}
