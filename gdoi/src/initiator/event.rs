//! Events and errors reported by the initiator.

use crate::phase1::CertificateAuthError;
use crate::registration::Registration;
use crate::wire::{ExchangeType, GroupPolicy, NotifyType, TekSelector, WireError};

/// An event that the initiator reports to its caller.
#[derive(Debug)]
pub enum Event {
    /// The key server sent the group policy. Call [`super::Initiator::accept_policy`] to request
    /// the keys, or [`super::Initiator::close`] if the policy cannot be applied. The key server
    /// sends keys only after the policy is accepted.
    Policy(Box<GroupPolicy>),
    /// The registration succeeded, and the caller should install the policy and keys. The phase 1
    /// SA remains established.
    Registered(Box<Registration>),
    /// The authenticated key server rejected the registration. The phase 1 SA remains established.
    Rejected(NotifyType),
    /// The registration attempt failed, and the initiator is now closed.
    Failed(InitiatorError),
    /// The phase 1 SA expired or was deleted by the key server. Completed registrations remain
    /// valid.
    Deleted,
}

/// Cause of a failed registration attempt.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InitiatorError {
    /// The key server did not respond after all retransmissions.
    #[error("no answer from the key server ({exchange}, message {message}){}{}", likely_timeout_causes(*exchange, *message), format_error_notify(*error_notify))]
    NoResponse {
        /// Exchange that timed out.
        exchange: ExchangeType,
        /// Message number of the unanswered request within its exchange, starting at 1.
        message: u8,
        /// Type of the unauthenticated error notification that arrived before the timeout, if any.
        error_notify: Option<NotifyType>,
    },
    /// Certificate authentication of the key server failed.
    #[error("failed to authenticate the key server: {0}")]
    KeyServerAuth(CertificateAuthError),
    /// The member cannot use the group policy. Holds the parse error and the selectors of the
    /// traffic that the policy was meant to encrypt. The caller must not send that traffic in
    /// plaintext.
    #[error("cannot use the group policy: {0}")]
    InvalidPolicy(#[source] WireError, Vec<TekSelector>),
    /// The keys are malformed or do not match the policy.
    #[error("invalid group keys: {0}")]
    InvalidKeys(String),
    /// The initiator could not build a request from its configuration.
    #[error("cannot register with the current GDOI configuration: {0}")]
    Configuration(&'static str),
}

/// Returns a hint about the likely causes of a timeout. Key servers drop bad requests without
/// sending an error, so the only clue is which request timed out.
fn likely_timeout_causes(exchange: ExchangeType, message: u8) -> &'static str {
    match (exchange, message) {
        (ExchangeType::MAIN_MODE, 1) => {
            ": it is unreachable, has no pre-shared key for our address, or accepts none of our algorithms"
        }
        (ExchangeType::MAIN_MODE, 5) => {
            ": it has a different pre-shared key for our address, or does not accept our identity or certificate"
        }
        (ExchangeType::GROUPKEY_PULL, 1) => ": it does not serve the group, or rejects this member",
        _ => "",
    }
}

fn format_error_notify(notified: Option<NotifyType>) -> String {
    notified.map_or_else(String::new, |notified| format!("; received notification {notified}"))
}
