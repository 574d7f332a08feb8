//! Results of applying Raft commands. Every key server computes the same result.

use serde::{Deserialize, Serialize};

use crate::error::CodecError;

/// Format version, stored in the first byte of an encoded outcome.
const FORMAT_VERSION: u8 = 2;

/// The result of applying a command to the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The command succeeded and returns no data.
    Done,
    /// A member was admitted.
    Registered {
        registration_id: u64,
        /// ID of the member's previous registration, if this registration replaces one.
        replaced: Option<u64>,
    },
    Rekeyed {
        /// Value of the group's generation counter after the rekey.
        generation: u64,
        /// Per-group sequence number of the rekey, or `None` if no message is sent to members.
        number: Option<u64>,
    },
    /// A contiguous range of Sender-IDs was reserved.
    SenderIdsSetAside { first: u32, count: u32 },
    /// The command was based on outdated state and had no effect. The proposer should rebuild it
    /// from the current state.
    Superseded,
    /// The command was rejected, and nothing changed.
    Refused(CommandError),
}

/// The reason why the state machine rejected a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CommandError {
    /// No group has the given ID or name.
    #[error("there is no such group")]
    GroupNotFound,
    #[error("another group already has this group ID")]
    GroupIdTaken,
    /// The command would change the ID of an existing group.
    #[error("cannot change the ID of an existing group")]
    GroupIdImmutable,
    /// A different signing key with the same label already exists.
    #[error(
        "a different signing key already has this label; to replace it, run `kubectl getvpn rsa import` with `--overwrite`"
    )]
    SigningKeyConflict,
    /// The group has no keys yet, because it is waiting for its signing key.
    #[error("the group has no keys yet")]
    NoKeys,
    /// All Sender-IDs have been assigned. They cannot be reused until the group's keys are
    /// replaced.
    #[error("the group's Sender-IDs are exhausted")]
    SenderIdsExhausted,
    /// The key tree has no free leaf.
    #[error("the group is full")]
    GroupFull,
    #[error("the member's identity was evicted from the group")]
    Evicted,
    /// An SPI in the command is in use or was used before.
    #[error("the rekey uses an SPI that is already allocated")]
    SpiTaken,
    #[error(
        "the key server rejected a Raft command that is malformed or conflicts with its state; nothing was changed"
    )]
    Inconsistent,
    /// The member registered again before this registration was committed.
    #[error("the registration was superseded by a newer registration of the same member")]
    Overtaken,
}

impl Outcome {
    /// Encodes the outcome as the response to a Raft log entry.
    pub fn encode(&self) -> Result<Vec<u8>, CodecError> {
        crate::snapshot::encode(FORMAT_VERSION, self)
    }

    /// Decodes the output of [`Self::encode`]. Fails with [`CodecError`] if the format version
    /// differs or the data is corrupt.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        crate::snapshot::decode(FORMAT_VERSION, bytes)
    }
}
