//! Errors from processing a GROUPKEY-PUSH message.

use crate::wire::WireError;

/// Reason for rejecting a GROUPKEY-PUSH (rekey) message. The sender is not notified.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PushError {
    /// The ISAKMP header is not that of a GROUPKEY-PUSH message, or its length field does not match
    /// the datagram.
    #[error("not a GROUPKEY-PUSH message (GDOI rekey): invalid ISAKMP header")]
    Header,
    /// The message's SPI matches no known KEK.
    #[error("unknown KEK")]
    UnknownSpi,
    /// The decrypted message is malformed. It must start with a SEQ payload and end with a SIG
    /// payload.
    #[error("malformed message")]
    Malformed,
    /// The sequence number is not greater than the last accepted one.
    #[error("rekey has a replayed sequence number {sequence} (last accepted: {last})")]
    Replayed {
        /// Sequence number of the rejected message.
        sequence: u32,
        /// Last accepted sequence number.
        last: u32,
    },
    /// The signature does not verify.
    #[error("invalid rekey signature")]
    Signature,
    /// The rekey has a valid signature, but is malformed or carries an unsupported policy. The
    /// member must register again. A retransmission cannot help, because replay protection has
    /// already recorded the sequence number.
    #[error("authenticated rekey is malformed or unsupported: {0}")]
    Unreadable(#[from] WireError),
    /// The rekey has a valid signature, but its keys do not match the policy. The member must
    /// register again. A retransmission cannot help, because replay protection has already recorded
    /// the sequence number.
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
