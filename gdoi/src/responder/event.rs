//! Events and errors reported by the responder.

use std::net::SocketAddr;

use gikev2::crypto::PeerCertificate;
use gikev2::wire::{Identification, IkeSpi, WriteError};

use crate::phase1::{CertificateAuthError, Proposal};
use crate::wire::{ExchangeType, WireError};

/// Handle to a registration. It becomes stale when the phase 1 SA is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RegistrationHandle {
    pub(super) association: Phase1SaHandle,
    pub(super) message_id: u32,
}

impl RegistrationHandle {
    /// Returns the phase 1 SA that carries this registration.
    pub fn association(self) -> Phase1SaHandle {
        self.association
    }
}

/// Handle to a phase 1 SA of this responder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Phase1SaHandle(pub(super) IkeSpi);

/// An event that the responder reports to its caller.
#[derive(Debug)]
pub enum Event {
    /// An authenticated member requests a group's policy. Respond with
    /// [`super::Responder::send_policy`] or [`super::Responder::reject_registration`]. Do not
    /// change group state yet, because the request might be a replay.
    Registration {
        /// Handle that identifies this registration when the caller responds.
        handle: RegistrationHandle,
        /// The requesting member and the requested group.
        request: Box<RegistrationRequest>,
    },
    /// The member accepted the policy and now requests the keys. This second request proves that
    /// the first was not a replay.
    ///
    /// Either add the member to the group and call [`super::Responder::send_keys`], or call
    /// [`super::Responder::reject_registration`].
    Accepted {
        /// Handle that identifies this registration when the caller responds.
        handle: RegistrationHandle,
        /// Number of Sender-IDs requested, at least one.
        sender_ids: u16,
    },
    /// An established SA was removed.
    Closed {
        /// Handle of the removed SA.
        association: Phase1SaHandle,
        /// Identity of the SA's peer.
        identity: Identification,
    },
    /// A message was rejected. This event is for the audit trail; the peer is not notified.
    Rejected {
        /// Source address of the message. It may be spoofed if the peer is not yet authenticated.
        remote: SocketAddr,
        /// Identity of the peer, if it was authenticated.
        identity: Option<Identification>,
        /// Reason for the rejection.
        reason: RejectReason,
    },
}

/// An authenticated member's request to join a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistrationRequest {
    /// Authenticated identity of the member.
    pub identity: Identification,
    /// The member's certificate, or `None` if it authenticated with a pre-shared key.
    pub certificate: Option<PeerCertificate>,
    /// Requested group, identified by a number or an address.
    pub group: Identification,
    /// Algorithms of the phase 1 SA.
    pub proposal: Proposal,
    /// Local address and port.
    pub local: SocketAddr,
    /// The member's address and port, which are the destination of unicast rekeys.
    pub remote: SocketAddr,
}

/// Reason why the responder rejected a message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RejectReason {
    /// The message cannot be parsed, or has the wrong payloads.
    #[error("malformed message: {0}")]
    Malformed(#[from] WireError),
    /// There is no pre-shared key for the address.
    #[error("no pre-shared key for the peer's address")]
    UnknownAddress,
    /// The peer proposes certificate authentication, but the key server has no RSA certificate.
    #[error(
        "the peer requests certificate authentication, but this key server has no RSA certificate"
    )]
    NoCertificate,
    /// None of the peer's proposals is acceptable.
    #[error("no proposal chosen: the peer offered no acceptable phase 1 algorithms")]
    NoProposalChosen,
    /// The peer's Diffie-Hellman public value is invalid.
    #[error("invalid Diffie-Hellman public value from the peer")]
    KeyExchange,
    /// The limit on half-open SAs was reached.
    #[error("too many half-open phase 1 SAs")]
    HalfOpenLimit,
    /// The limit on established SAs was reached.
    #[error("the key server has reached its limit on established phase 1 SAs")]
    AssociationLimit,
    /// The SA has reached its limit on the number of exchanges.
    #[error("too many exchanges on one phase 1 SA; the peer must establish a new SA")]
    ExchangeLimit,
    /// The peer uses a different pre-shared key, or the message was modified in transit.
    #[error("authentication failed: possible pre-shared key mismatch")]
    Authentication,
    /// The peer's certificate or signature is not acceptable.
    #[error("authentication failed: {0}")]
    Certificate(CertificateAuthError),
    /// The claimed identity is not allowed for the peer's address.
    #[error("the peer's claimed identity is not allowed for its source address")]
    Identity,
    /// The exchange type is not supported. In particular, aggressive mode is rejected because it
    /// exposes the pre-shared key to offline dictionary attacks.
    #[error("IKEv1 exchange type {0} is not accepted")]
    Exchange(ExchangeType),
}

impl RejectReason {
    gikev2::labels! {
        /// Returns a stable metric label for this reason.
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

/// An error from responding to a registration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RespondError {
    /// The registration is in the wrong state for this response, or its phase 1 SA no longer
    /// exists.
    #[error("cannot respond: the registration no longer exists or is in the wrong state")]
    Stale,
    /// The keys do not match the policy that was sent to the member. The string describes the
    /// mismatch.
    #[error("cannot send the group keys to the member, because they are invalid: {0}")]
    Keys(&'static str),
    /// The policy or the keys cannot be encoded.
    #[error("failed to encode the response: {0}")]
    Encoding(#[from] WriteError),
}
