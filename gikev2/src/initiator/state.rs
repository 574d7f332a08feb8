//! The initiator's state machine. Each state has at most one request in flight.

use crate::crypto::key_exchange::PendingKeyExchange;
use crate::exchange::authentication::Transcript;
use crate::exchange::key_schedule::KeySchedule;
use crate::wire::private::PrivateUseMode;
use crate::wire::{HashAlgorithmId, Proposal};

use super::{InitiatorError, RegistrationParameters};

/// The states of an [`super::Initiator`].
pub(super) enum State {
    /// Waiting for the IKE_SA_INIT response.
    SaInit(Box<SaInitState>),
    /// Waiting for the IKE_INTERMEDIATE response that completes the additional key exchange.
    Intermediate(Box<IkeSaWithKeys>, Box<PendingKeyExchange>),
    /// Waiting for the GSA_AUTH or IKE_AUTH response.
    Authenticating(Box<IkeSaWithKeys>),
    /// The IKE SA is established.
    Established(Box<AuthenticatedSa>, PendingRequest),
    Closed,
}

impl State {
    /// Returns the IKE SA, or `None` during IKE_SA_INIT and after the SA is closed.
    pub(super) fn ike_sa_with_keys(&self) -> Option<&IkeSaWithKeys> {
        match self {
            Self::Intermediate(sa, _) | Self::Authenticating(sa) => Some(sa),
            Self::Established(authenticated_sa, _) => Some(&authenticated_sa.ike_sa_with_keys),
            Self::SaInit(_) | Self::Closed => None,
        }
    }
}

/// The state of an IKE_SA_INIT exchange that is awaiting its response.
pub(super) struct SaInitState {
    /// The offered proposals. Retries always send the full list.
    pub(super) offer: Vec<Proposal>,
    /// The local nonce, reused in every retry.
    pub(super) nonce: Vec<u8>,
    /// The local ephemeral key pair.
    pub(super) key_exchange: PendingKeyExchange,
    /// The most recent cookie received from the key server.
    pub(super) cookie: Option<Vec<u8>>,
    /// Number of IKE_SA_INIT retries caused by COOKIE or INVALID_KE_PAYLOAD responses.
    pub(super) retries: u8,
    /// An error received in an unauthenticated IKE_SA_INIT response. It is reported only if no
    /// valid response follows.
    pub(super) unauthenticated_error: Option<InitiatorError>,
    /// The bytes of the most recently sent request.
    pub(super) request: Vec<u8>,
}

/// An IKE SA whose keys have been derived.
pub(super) struct IkeSaWithKeys {
    pub(super) schedule: KeySchedule,
    /// The IKE_SA_INIT messages, cleared after authentication.
    pub(super) transcript: Transcript,
    pub(super) peer: PeerCapabilities,
}

/// An IKE SA whose key server is authenticated.
pub(super) struct AuthenticatedSa {
    pub(super) ike_sa_with_keys: IkeSaWithKeys,
    pub(super) identity: crate::wire::Identification,
    /// Whether the member is registered with a group over this IKE SA.
    pub(super) registered: bool,
}

/// The capabilities that the key server announced in IKE_SA_INIT.
pub(super) struct PeerCapabilities {
    /// Whether the key server supports IKE fragmentation.
    pub(super) fragmentation: bool,
    /// Whether the key server supports the getvpn private extensions.
    pub(super) is_getvpn: bool,
    /// Whether the key server supports childless IKE_AUTH.
    pub(super) childless: bool,
    /// The signature hash algorithms that the key server supports.
    pub(super) hashes: Vec<HashAlgorithmId>,
}

impl PeerCapabilities {
    /// Returns whether to decode IANA private-use values as getvpn extensions. They are decoded
    /// only if the key server runs getvpn.
    pub(super) fn private_use_mode(&self) -> PrivateUseMode {
        PrivateUseMode::for_peer(self.is_getvpn)
    }
}

/// The in-flight request of an established IKE SA.
pub(super) enum PendingRequest {
    Idle,
    /// A GSA_REGISTRATION request to join a group.
    Register(Box<RegistrationParameters>),
    /// A GSA_REGISTRATION request to leave a group.
    Leave,
    /// An empty INFORMATIONAL request (liveness check).
    Probe,
    /// An INFORMATIONAL request that deletes the IKE SA.
    Delete,
}
