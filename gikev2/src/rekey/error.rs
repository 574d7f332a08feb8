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
    #[error("unknown Rekey SA")]
    UnknownSpi {
        /// Whether the key server announced this SPI for a future Rekey SA. If so, a rekey was lost
        /// and the member should register again. Rate-limit that registration, because the datagram
        /// is unauthenticated.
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
    /// The message is authentic and not a replay, but is older than the key server's retransmission
    /// period. Either an attacker delayed it or the local pseudotime is wrong. A retransmission is
    /// evaluated again.
    #[error(
        "rekey too old: created at pseudotime {created_ms} ms, local pseudotime is {local_ms} ms, maximum age is {max_age_ms} ms"
    )]
    TooOld {
        /// The group's pseudotime when the message was created.
        created_ms: u64,
        /// The receiver's current pseudotime.
        local_ms: u64,
        /// The maximum allowed age of the message.
        max_age_ms: u64,
    },
    /// The fragment is a duplicate, is out of range, or was superseded by refragmentation.
    #[error("duplicate or out-of-range fragment")]
    Fragment,
    /// The ICV does not verify.
    #[error("integrity check failed")]
    Integrity,
    /// The signature is missing, uses the wrong algorithm, or does not verify.
    #[error("signature not valid: {0}")]
    Signature(&'static str),
    /// The message is authentic but cannot be parsed, for example because of an unknown critical
    /// payload. Its Message ID is consumed.
    #[error("failed to parse authenticated rekey: {0}")]
    Unreadable(ParseError),
    /// The message is authentic but its contents are invalid. Its Message ID is consumed.
    #[error("invalid rekey content: {0}")]
    Content(&'static str),
    /// The message is authentic, but this member cannot unwrap the new Rekey SA's key because it
    /// was excluded from the group. The Message ID is consumed.
    #[error("excluded from Rekey SA {0:?}")]
    Excluded(RekeySpi),
    /// A registration's policy, keys and AUTH_KEY are inconsistent.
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
