//! The initiator's state machine. Each state has at most one request in flight.

use crate::crypto::key_exchange::PendingKeyExchange;
use crate::exchange::authentication::Transcript;
use crate::exchange::key_schedule::KeySchedule;
use crate::wire::private::PrivateUse;
use crate::wire::{HashAlgorithmId, Proposal};

use super::{InitiatorError, RegistrationParameters};

/// The states of an [`super::Initiator`].
pub(super) enum State {
    /// Waiting for the IKE_SA_INIT response.
    Opening(Box<Opening>),
    /// Waiting for the IKE_INTERMEDIATE response that completes the additional key exchange.
    Intermediate(Box<Keyed>, Box<PendingKeyExchange>),
    /// Waiting for the GSA_AUTH or IKE_AUTH response.
    Authenticating(Box<Keyed>),
    /// The IKE SA is established.
    Established(Box<Secured>, Pending),
    Closed,
}

impl State {
    /// Returns the IKE SA if it has keys in this state.
    pub(super) fn keyed(&self) -> Option<&Keyed> {
        match self {
            Self::Intermediate(keyed, _) | Self::Authenticating(keyed) => Some(keyed),
            Self::Established(secured, _) => Some(&secured.keyed),
            Self::Opening(_) | Self::Closed => None,
        }
    }
}

/// The state of an IKE_SA_INIT exchange that is awaiting its response.
pub(super) struct Opening {
    /// The offered proposals. Retries always send the full list.
    pub(super) offer: Vec<Proposal>,
    /// The local nonce, reused in every retry.
    pub(super) nonce: Vec<u8>,
    /// The local ephemeral key pair.
    pub(super) key_exchange: PendingKeyExchange,
    /// The key server's last cookie.
    pub(super) cookie: Option<Vec<u8>>,
    /// Number of retries so far for a cookie or a different key exchange method.
    pub(super) retries: u8,
    /// The error from an unauthenticated notification. Only reported if no valid response arrives.
    pub(super) hint: Option<InitiatorError>,
    /// The bytes of the most recently sent request.
    pub(super) request: Vec<u8>,
}

/// An IKE SA whose keys have been derived.
pub(super) struct Keyed {
    pub(super) schedule: KeySchedule,
    /// The IKE_SA_INIT messages, cleared after authentication.
    pub(super) transcript: Transcript,
    pub(super) peer: Peer,
}

/// An IKE SA whose key server is authenticated.
pub(super) struct Secured {
    pub(super) keyed: Keyed,
    pub(super) identity: crate::wire::Identification,
    /// Whether the member is registered with a group over this IKE SA.
    pub(super) registered: bool,
}

/// The capabilities that the key server announced in IKE_SA_INIT.
pub(super) struct Peer {
    /// Whether the key server supports IKE fragmentation.
    pub(super) fragmentation: bool,
    /// Whether the key server supports the getvpn private extensions.
    pub(super) ours: bool,
    /// Whether the key server supports childless IKE_AUTH.
    pub(super) childless: bool,
    /// The signature hash algorithms that the key server supports.
    pub(super) hashes: Vec<HashAlgorithmId>,
}

impl Peer {
    /// Returns how to interpret the key server's private-use numbers.
    pub(super) fn private(&self) -> PrivateUse {
        PrivateUse::of_peer(self.ours)
    }
}

/// The in-flight request of an established IKE SA.
pub(super) enum Pending {
    Nothing,
    /// A GSA_REGISTRATION request to join a group.
    Register(Box<RegistrationParameters>),
    /// A GSA_REGISTRATION request to leave a group.
    Leave,
    /// An empty INFORMATIONAL request (liveness check).
    Probe,
    /// An INFORMATIONAL request that deletes the IKE SA.
    Delete,
}
