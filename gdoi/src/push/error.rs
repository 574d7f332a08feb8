//! Errors from processing a GROUPKEY-PUSH message.

use crate::wire::WireError;

/// Reason for rejecting a GROUPKEY-PUSH (rekey) message. The sender is not notified.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PushError {
    /// The header is not a PUSH header, or its length field does not match the datagram.
    #[error("not a GROUPKEY-PUSH message")]
    Header,
    /// No KEK has this SPI.
    #[error("unknown KEK")]
    UnknownSpi,
    /// The plaintext is not a payload chain that starts with SEQ and ends with SIG.
    #[error("malformed message")]
    Malformed,
    /// The sequence number is not greater than the last accepted one.
    #[error("replayed sequence number {sequence} (last accepted: {last})")]
    Replayed {
        /// Sequence number of the rejected message.
        sequence: u32,
        /// Last accepted sequence number.
        last: u32,
    },
    /// The signature does not verify.
    #[error("invalid rekey signature")]
    Signature,
    /// The message has a valid signature, but is malformed or carries an unsupported policy. Its
    /// sequence number is consumed, so the member must register again.
    #[error("authenticated rekey is malformed or unsupported: {0}")]
    Unreadable(#[from] WireError),
    /// The message has a valid signature, but its keys do not match the policy. Its sequence number
    /// is consumed, so the member must register again.
    #[error("invalid rekey content: {0}")]
    Content(&'static str),
    /// The KEK received during registration is unusable.
    #[error("received an unusable KEK during registration: {0}")]
    Setup(&'static str),
}

impl PushError {
    gikev2::labels! {
        /// Returns a stable metric label for this error.
        label {
            Self::Header => "header",
            Self::UnknownSpi => "unknown_spi",
            Self::Malformed => "malformed",
            Self::Replayed { .. } => "replayed",
            Self::Signature => "signature",
            Self::Unreadable(_) => "unreadable",
            Self::Content(_) => "content",
            Self::Setup(_) => "setup",
        }
    }
}
