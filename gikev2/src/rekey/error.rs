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
        /// Whether the key server announced this SPI for a future Rekey SA. If so, the member has
        /// missed a rekey and should re-register. The caller must rate-limit re-registration,
        /// because anyone can forge a message with this SPI.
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
    /// The rekey is authentic and not a replay, but it is too old. The maximum age is based on how
    /// long the key server retransmits a rekey.
    ///
    /// Either an attacker delayed the rekey, or the member's estimate of the group clock
    /// (pseudotime) is wrong. The Message ID is not recorded, so the member can accept a
    /// retransmission after correcting its clock.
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
    #[error("duplicate or out-of-range fragment")]
    Fragment,
    /// The ICV does not verify.
    #[error("integrity check failed")]
    Integrity,
    /// The signature is missing, uses the wrong algorithm, or does not verify.
    #[error("signature not valid: {0}")]
    Signature(&'static str),
    /// The rekey is authentic but cannot be parsed, for example because of an unknown critical
    /// payload. Replay protection still records its Message ID.
    #[error("failed to parse authenticated rekey: {0}")]
    Unreadable(ParseError),
    /// The rekey is authentic but has invalid contents. Replay protection still records its Message
    /// ID.
    #[error("invalid rekey content: {0}")]
    Content(&'static str),
    /// This member was excluded from the group and cannot decrypt the new Rekey SA key. The rekey
    /// is authentic, so replay protection still records its Message ID.
    #[error("excluded from the group: cannot decrypt the key of Rekey SA {0:?}")]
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
