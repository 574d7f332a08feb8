//! What the initiator tells its owner.

use crate::phase1::ProofError;
use crate::registration::Registration;
use crate::wire::{ExchangeType, GroupPolicy, NotifyType, Traffic, WireError};

/// Something the owner of the initiator has to know or decide.
#[derive(Debug)]
pub enum Event {
    /// The policy of the group. Answer with [`super::Initiator::accept`], or with [`super::Initiator::close`] when it cannot be
    /// followed: the key server gives out keys only after that.
    Policy(Box<GroupPolicy>),
    /// The key server admitted us: install this. Phase 1 is still up.
    Registered(Box<Registration>),
    /// The key server proved itself and refused the registration. Phase 1 is still up.
    Refused(NotifyType),
    /// The attempt ended without success. Nothing more will happen here.
    Failed(InitiatorError),
    /// Phase 1 is over: the key server deleted it, or its lifetime ended. What was registered stays in force.
    Deleted,
}

/// Why an attempt to register ended without success.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InitiatorError {
    /// The key server did not answer, however often we asked.
    #[error("no answer from the key server ({exchange}, message {message}){}{}", hint(*exchange, *message), said(*notified))]
    NoAnswer {
        /// The exchange that stayed unanswered.
        exchange: ExchangeType,
        /// Number of our message in it.
        message: u8,
        /// What somebody notified us of meanwhile. Nothing proves who it was.
        notified: Option<NotifyType>,
    },
    /// The key server's proof by certificate was refused.
    #[error("the key server is not accepted: {0}")]
    KeyServerProof(ProofError),
    /// The policy cannot be used. With it comes what it wants protected all the same.
    #[error("the policy of the group cannot be used: {0}")]
    Policy(#[source] WireError, Vec<Traffic>),
    /// The keys do not fit the policy, or cannot be read.
    #[error("the keys of the group cannot be used: {0}")]
    Keys(String),
    /// Nothing can be sent as configured.
    #[error("the configuration cannot be used: {0}")]
    Configuration(&'static str),
}

/// Failures are met by silence, so the place where it began is all there is to go by.
fn hint(exchange: ExchangeType, message: u8) -> &'static str {
    match (exchange, message) {
        (ExchangeType::MAIN_MODE, 1) => {
            ": it is not there, has no pre-shared key for our address, or accepts none of our algorithms"
        }
        (ExchangeType::MAIN_MODE, 5) => {
            ": it has another pre-shared key for our address, or does not accept our identity or certificate"
        }
        (ExchangeType::GROUPKEY_PULL, 1) => ": it does not have the group, or refuses us",
        _ => "",
    }
}

fn said(notified: Option<NotifyType>) -> String {
    notified.map_or_else(String::new, |notified| format!("; it notified {notified}"))
}
