//! Reasons for which the responder rejects a request.

use crate::exchange::authentication::AuthenticationError;
use crate::wire::{ExchangeType, ParseError};

/// The reason for a [`super::Event::Rejected`]. Each variant has a fixed label for audit records
/// and metrics ([`RejectReason::label`]).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RejectReason {
    /// The major version is not 2.
    #[error("IKE major version not supported")]
    MajorVersion,
    /// A message or its inner payload chain could not be parsed.
    #[error("malformed message")]
    Malformed(#[source] ParseError),
    /// A required payload is missing, or a forbidden payload is present.
    #[error("missing or unexpected payloads: {0}")]
    InvalidPayloads(&'static str),
    /// None of the proposals is acceptable.
    #[error("no proposal chosen")]
    NoProposalChosen,
    /// The KE payload is not valid for its key exchange method.
    #[error("invalid key exchange data in the peer's KE payload")]
    KeyExchange,
    /// The table of half-open IKE SAs is full.
    #[error("too many half-open IKE SAs")]
    HalfOpenLimit,
    /// The table of established IKE SAs is full.
    #[error("too many IKE SAs")]
    IkeSaLimit,
    /// The limit on concurrent registrations has been reached.
    #[error("too many concurrent registrations")]
    RegistrationLimit,
    /// The exchange is not allowed in the IKE SA's current state.
    #[error("exchange {0} is not allowed in the current IKE SA state")]
    State(ExchangeType),
    /// The peer failed authentication.
    #[error("authentication failed")]
    Authentication(#[source] AuthenticationError),
    /// The member authenticated, but the key server application rejected its registration.
    #[error("registration refused")]
    Registration(super::RegistrationRejection),
}

impl RejectReason {
    crate::labels! {
        /// Returns the metric label value for this reason.
        label {
            Self::MajorVersion => "major_version",
            Self::Malformed(_) => "malformed",
            Self::InvalidPayloads(_) => "payload_set",
            Self::NoProposalChosen => "no_proposal_chosen",
            Self::KeyExchange => "key_exchange",
            Self::HalfOpenLimit => "half_open_limit",
            Self::IkeSaLimit => "ike_sa_limit",
            Self::RegistrationLimit => "registration_limit",
            Self::State(_) => "state",
            Self::Authentication(_) => "authentication",
            Self::Registration(_) => "registration",
        }
    }
}
