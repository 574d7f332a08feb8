//! Errors from a failed registration attempt.

use crate::exchange::authentication::AuthenticationError;
use crate::wire::{ExchangeType, NotifyType, ParseError};

/// An error that terminates an [`super::Initiator`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InitiatorError {
    /// The key server did not respond to the request or any retransmission.
    #[error("no answer from the key server ({exchange}){}", path_mtu_hint(*exchange))]
    NoResponse {
        /// The exchange that timed out.
        exchange: ExchangeType,
    },
    /// The key server rejected all offered proposals.
    ///
    /// A rejection in IKE_SA_INIT is unauthenticated. It is reported only if no valid response
    /// arrives within one retransmission timeout.
    #[error("the key server accepts none of our algorithms")]
    NoProposalChosen,
    /// The key server requested a new cookie or key exchange method too many times.
    #[error("the key server requested a new cookie or key exchange method too many times")]
    TooManyRetries,
    /// The key server responded with an error notification.
    #[error("the key server responded with {0}")]
    ErrorNotify(NotifyType),
    /// The key server responded with AUTHENTICATION_FAILED.
    #[error("the key server refused our identity or credentials")]
    RejectedByPeer,
    /// The key server did not authenticate with an allowed identity.
    #[error("the key server could not be authenticated")]
    Authentication(#[source] AuthenticationError),
    /// An authenticated message could not be parsed.
    #[error("malformed message from the key server")]
    Malformed(#[source] ParseError),
    /// An authenticated message has a missing or unexpected payload.
    #[error("missing or unexpected payloads from the key server: {0}")]
    InvalidPayloads(&'static str),
    /// The key server sent an invalid policy or invalid keys. Keys are invalid if they do not match
    /// the policy or cannot be unwrapped.
    #[error("the key server's policy and keys cannot be used: {0}")]
    InvalidPolicyOrKeys(&'static str),
    /// No request can be built from the configuration, for example because it has no usable key
    /// exchange.
    #[error("the configuration cannot be used: {0}")]
    Configuration(&'static str),
}

/// Returns a path MTU hint to append to a timeout error. Only IKE_INTERMEDIATE, GSA_AUTH and
/// IKE_AUTH get a hint, because their messages are large.
fn path_mtu_hint(exchange: ExchangeType) -> &'static str {
    match exchange {
        ExchangeType::IKE_INTERMEDIATE | ExchangeType::GSA_AUTH | ExchangeType::IKE_AUTH => {
            ", though it answers short messages: if large packets do not get through, make sure that the path MTU is at least 1280"
        }
        _ => "",
    }
}
