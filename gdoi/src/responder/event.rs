//! What the responder tells its owner, and how answers fail.

use std::net::SocketAddr;

use gikev2::crypto::PeerCertificate;
use gikev2::wire::{Identification, IkeSpi, WriteError};

use crate::phase1::{ProofError, Proposal};
use crate::wire::{ExchangeType, WireError};

/// Names one registration. It goes stale when its association ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RegistrationHandle {
    pub(super) association: AssociationHandle,
    pub(super) message_id: u32,
}

impl RegistrationHandle {
    /// The association that the registration came over.
    pub fn association(self) -> AssociationHandle {
        self.association
    }
}

/// Names one phase 1 association of this responder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AssociationHandle(pub(super) IkeSpi);

/// Something the owner of the responder has to know or decide.
#[derive(Debug)]
pub enum Event {
    /// An authenticated member asks for the policy of a group. Answer with [`super::Responder::offer`] or
    /// [`super::Responder::refuse`], and change nothing yet: the message may be an old one.
    Registration {
        /// Names the registration in the answer.
        handle: RegistrationHandle,
        /// What is asked, by whom.
        request: Box<RegistrationRequest>,
    },
    /// The member accepts the policy, and is there. Admit it, and answer with [`super::Responder::deliver`] or
    /// [`super::Responder::refuse`].
    Accepted {
        /// Names the registration in the answer.
        handle: RegistrationHandle,
        /// How many Sender-IDs it wants: at least one.
        sender_ids: u16,
    },
    /// An association that was up is gone.
    Closed {
        /// Which one.
        association: AssociationHandle,
        /// Whose it was.
        identity: Identification,
    },
    /// Something was refused; for the audit trail. The peer hears nothing.
    Rejected {
        /// Where it came from. Not proven for anything before authentication.
        remote: SocketAddr,
        /// The proven identity, when the message got that far.
        identity: Option<Identification>,
        /// Why.
        reason: RejectReason,
    },
}

/// A member's wish to join a group, after its identity was proven.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistrationRequest {
    /// The proven identity.
    pub identity: Identification,
    /// The certificate that proved it; `None` with a pre-shared key.
    pub certificate: Option<PeerCertificate>,
    /// The group asked for: a number or an address.
    pub group: Identification,
    /// What protects phase 1.
    pub proposal: Proposal,
    /// Our address and port.
    pub local: SocketAddr,
    /// The member's address and port: where unicast rekeys go.
    pub remote: SocketAddr,
}

/// Why the responder refused something.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RejectReason {
    /// The message cannot be parsed, or has the wrong payloads.
    #[error("malformed message: {0}")]
    Malformed(#[from] WireError),
    /// There is no pre-shared key for the address.
    #[error("no pre-shared key for this address")]
    UnknownAddress,
    /// The peer proves itself by certificate, and we cannot.
    #[error("the peer wants certificates, and this key server has none with an RSA key")]
    NoCertificate,
    /// None of the algorithms is acceptable.
    #[error("no proposal chosen")]
    NoProposalChosen,
    /// The public value is not valid in its group.
    #[error("invalid key exchange data")]
    KeyExchange,
    /// There are too many half-open associations.
    #[error("too many half-open associations")]
    HalfOpenLimit,
    /// There are too many associations.
    #[error("too many associations")]
    AssociationLimit,
    /// The association has served for too many exchanges.
    #[error("too many exchanges over one association")]
    ExchangeLimit,
    /// The peer has another pre-shared key, or somebody changed the message.
    #[error("authentication failed: another pre-shared key?")]
    Authentication,
    /// The peer's certificate or signature is not acceptable.
    #[error("authentication failed: {0}")]
    Certificate(ProofError),
    /// The peer's address may not have the identity.
    #[error("the identity does not belong to the address")]
    Identity,
    /// An exchange that we do not have: aggressive mode gives the pre-shared key away to whoever listens and searches.
    #[error("{0} is not accepted")]
    Exchange(ExchangeType),
}

impl RejectReason {
    gikev2::labels! {
        /// A fixed word for metrics.
        label {
            Self::Malformed(_) => "malformed",
            Self::UnknownAddress => "unknown_address",
            Self::NoCertificate => "no_certificate",
            Self::NoProposalChosen => "no_proposal_chosen",
            Self::KeyExchange => "key_exchange",
            Self::HalfOpenLimit => "half_open_limit",
            Self::AssociationLimit => "association_limit",
            Self::ExchangeLimit => "exchange_limit",
            Self::Authentication => "authentication",
            Self::Certificate(_) => "certificate",
            Self::Identity => "identity",
            Self::Exchange(_) => "exchange",
        }
    }
}

/// An answer that could not be given.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AnswerError {
    /// The registration waits for another answer, or its association is gone.
    #[error("the registration does not wait for this answer")]
    Stale,
    /// The keys do not fit the policy that was offered; names the rule they break.
    #[error("the keys cannot be delivered: {0}")]
    Keys(&'static str),
    /// Policy or keys cannot be written.
    #[error("the answer cannot be written: {0}")]
    Encoding(#[from] WriteError),
}
