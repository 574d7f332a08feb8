//! Errors from GSA_REKEY processing.

use crate::wire::{ParseError, RekeySpi};

/// The reason a GSA_REKEY message was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RekeyError {
    /// The header is not a GSA_REKEY header, or its Length field does not match the datagram.
    #[error("not a GSA_REKEY message")]
    Header,
    /// The message cannot be parsed. Its sender is not authenticated.
    #[error("malformed message")]
    Malformed(#[source] ParseError),
    /// No Rekey SA has this SPI.
    #[error("the message's SPI belongs to an unknown Rekey SA")]
    UnknownSpi {
        /// Whether the key server had reserved this SPI for an upcoming Rekey SA.
        ///
        /// If so, the member missed the rekey that created that SA and should register again. The
        /// caller must rate-limit these registrations, because the message could be forged.
        announced: bool,
    },
    /// The Message ID is not greater than the last accepted Message ID.
    #[error("replayed rekey: Message ID is {message_id}, expected at least {expected}")]
    Replayed {
        /// The received Message ID.
        message_id: u32,
        /// The lowest acceptable Message ID.
        expected: u32,
    },
    /// The rekey is authentic and not a replay, but its timestamp is too old. The maximum age is
    /// based on how long the key server retransmits a rekey.
    ///
    /// Either an attacker delayed the rekey, or the member's copy of the group's shared clock
    /// (pseudotime) is wrong. After correcting its clock, the member can still accept a
    /// retransmission, because the Message ID is not marked as seen.
    #[error(
        "rekey too old: created at pseudotime {created_ms} ms, local pseudotime is {local_ms} ms, maximum age is {max_age_ms} ms"
    )]
    TooOld {
        /// Creation time of the rekey on the group clock (pseudotime), in milliseconds.
        created_ms: u64,
        /// The receiver's current time on the group clock (pseudotime), in milliseconds.
        local_ms: u64,
        /// Maximum age of a rekey, in milliseconds.
        max_age_ms: u64,
    },
    /// The fragment is a duplicate, is out of range, or is obsolete because the sender refragmented
    /// the message.
    #[error("ignored a duplicate or out-of-range fragment of a rekey")]
    Fragment,
    /// The ICV does not verify.
    #[error("the rekey's integrity check failed")]
    Integrity,
    /// The signature is missing, uses the wrong algorithm, or does not verify.
    #[error("rekey signature not valid: {0}")]
    Signature(&'static str),
    /// The rekey is authentic but cannot be parsed, for example because of an unknown critical
    /// payload. Its Message ID is still marked as seen, to prevent replays.
    #[error("failed to parse authenticated rekey: {0}")]
    Unreadable(ParseError),
    /// The rekey is authentic but has invalid contents. Its Message ID is still marked as seen, to
    /// prevent replays.
    #[error("invalid rekey content: {0}")]
    Content(&'static str),
    /// This member was excluded from the group and cannot decrypt the new Rekey SA key. The rekey
    /// is authentic, so replay protection still records its Message ID.
    #[error("excluded from the group: cannot decrypt the key of Rekey SA {0:?}")]
    Excluded(RekeySpi),
    /// The Rekey SA cannot be created, because its policy, keys and signature verification key
    /// (AUTH_KEY) do not match.
    #[error("the registration's Rekey SA cannot be used: {0}")]
    Setup(&'static str),
}

impl RekeyError {
    crate::labels! {
        /// Returns the metric label value for this error.
        label {
            Self::Header => "header",
            Self::Malformed(_) => "malformed",
            Self::UnknownSpi { .. } => "unknown_spi",
            Self::Replayed { .. } => "replayed",
            Self::TooOld { .. } => "too_old",
            Self::Fragment => "fragment",
            Self::Integrity => "integrity",
            Self::Signature(_) => "signature",
            Self::Unreadable(_) => "unreadable",
            Self::Content(_) => "content",
            Self::Excluded(_) => "excluded",
            Self::Setup(_) => "setup",
        }
    }
}
