//! Events emitted by the responder, and the types that the caller uses to respond to them.

use std::net::SocketAddr;

use super::error::RejectReason;
use crate::Secret;
use crate::crypto::certificate::PeerCertificate;
use crate::exchange::proposal::IkeProposal;
use crate::wire::{
    GroupSecurityAssociation, Identification, NotifyType, Proposal, RekeySpi, Spi, WrappedKey,
};

/// Maximum number of SPIs in a key usage report, in which a member lists the data SAs whose keys it
/// has nearly used up. No group has this many SAs.
pub(super) const MAX_USAGE_REPORT_SPIS: usize = 64;

/// A handle to a pending registration request. It becomes stale once the response is sent or the
/// IKE SA closes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RegistrationHandle {
    pub(super) ike_sa: u64,
    pub(super) message_id: u32,
}

impl RegistrationHandle {
    /// Returns the handle of the IKE SA on which the request arrived.
    pub fn ike_sa(self) -> IkeSaHandle {
        IkeSaHandle(self.ike_sa)
    }
}

/// A handle to one of the responder's IKE SAs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IkeSaHandle(pub(super) u64);

/// An event that the responder reports to its caller.
#[derive(Debug)]
pub enum Event {
    /// An authenticated member asks to join a group. The caller must respond with
    /// [`super::Responder::accept`] or [`super::Responder::reject`]. Retransmissions are ignored
    /// while the decision is pending.
    Registration {
        /// The handle used to accept or reject the request.
        handle: RegistrationHandle,
        /// The member's identity and request parameters.
        request: Box<RegistrationRequest>,
    },
    /// A member left the group or rejected the group policy (RFC 9838 §2.3.2). The caller must
    /// remove the member from the group but does not need to respond. The IKE response is already
    /// queued.
    Left {
        /// The IKE SA the member used.
        ike_sa: IkeSaHandle,
        /// The member's identity.
        identity: Identification,
        /// The group that the member left.
        group: Identification,
        /// The member's reason for leaving: NO_PROPOSAL_CHOSEN if it cannot use the policy,
        /// otherwise REGISTRATION_FAILED.
        reason: NotifyType,
        /// The member's source address.
        remote: SocketAddr,
    },
    /// A standard IKEv2 peer authenticated with childless IKE_AUTH (RFC 6023), without joining a
    /// group.
    Authenticated {
        /// The new IKE SA.
        ike_sa: IkeSaHandle,
        /// The peer's authenticated identity.
        identity: Identification,
        /// The peer's source address.
        remote: SocketAddr,
    },
    /// The member acknowledged the last rekey sent with [`super::Responder::send_inband_rekey`].
    InbandRekeyed {
        /// The member's IKE SA.
        ike_sa: IkeSaHandle,
        /// The member's identity.
        identity: Identification,
    },
    /// An authenticated IKE SA was closed, either by a timeout or by a Delete from the peer or key
    /// server.
    Closed {
        /// The closed IKE SA.
        ike_sa: IkeSaHandle,
        /// The peer's identity.
        identity: Identification,
    },
    /// A request was rejected. Intended for the audit log.
    Rejected {
        /// The request's source address, which may be spoofed before authentication.
        remote: SocketAddr,
        /// The identity that the peer claimed, if known.
        identity: Option<Identification>,
        /// The reason for the rejection.
        reason: RejectReason,
    },
}

/// An authenticated member's request to join a group.
pub struct RegistrationRequest {
    /// The member's authenticated identity.
    pub identity: Identification,
    /// The member's certificate, or `None` for pre-shared key authentication.
    pub certificate: Option<PeerCertificate>,
    /// The requested group (IDg).
    pub group: Identification,
    /// The transforms that the member supports, if it sent an SAg payload (RFC 9838 §4.3).
    pub capabilities: Option<Vec<Proposal>>,
    /// The number of Sender-IDs requested in the GROUP_SENDER notification, or `None` for a
    /// receive-only member. A count of 0 is treated as 1.
    pub sender_ids: Option<u32>,
    /// The IKE SA's algorithms. The caller must reject the request if the group does not allow
    /// them.
    pub proposal: IkeProposal,
    /// The local address and port.
    pub local: SocketAddr,
    /// The member's address and port. The completed IKE handshake proves that the member is
    /// reachable at this address.
    pub remote: SocketAddr,
    /// Whether NAT detection found the member behind a NAT.
    pub behind_nat: bool,
    /// Whether IKE fragmentation was negotiated.
    pub fragmentation: bool,
    /// Whether the member supports getvpn-specific policy attributes. If not, the responder omits
    /// those attributes.
    pub private_extensions: bool,
    /// Whether the member can acknowledge rekeys.
    pub supports_rekey_acks: bool,
    /// SPIs of up to 64 data SAs whose keys the member has nearly used up. A key may encrypt only a
    /// limited amount of traffic.
    pub used_traffic_keys: Vec<Spi>,
    /// The key that authenticates this registration's rekey acknowledgements.
    pub acknowledgement_key: Secret,
    /// Whether this is the first registration on the IKE SA (GSA_AUTH) rather than a later one
    /// (GSA_REGISTRATION).
    pub is_initial: bool,
}

impl std::fmt::Debug for RegistrationRequest {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("RegistrationRequest")
            .field("identity", &self.identity)
            .field("group", &self.group)
            .field("sender_ids", &self.sender_ids)
            .field("proposal", &self.proposal)
            .field("remote", &self.remote)
            .field("private_extensions", &self.private_extensions)
            .field("acknowledges", &self.supports_rekey_acks)
            .field("used_traffic_keys", &self.used_traffic_keys)
            .field("initial", &self.is_initial)
            .finish_non_exhaustive()
    }
}

/// The policy and keys sent to an accepted member.
pub struct RegistrationResponse {
    /// The Rekey SA, data SA and group-wide policies.
    pub gsa: GroupSecurityAssociation,
    /// Keys for every SA in `gsa`.
    pub keys: RegistrationResponseKeys,
    /// The registration ID that the member includes in rekey acknowledgements. Only sent to members
    /// that support acknowledgements.
    pub registration_id: u64,
}

/// The keys in a [`RegistrationResponse`]. The responder encrypts any plaintext keys with the IKE
/// SA's key-wrapping key (GSK_w).
#[derive(Default)]
pub struct RegistrationResponseKeys {
    /// The Rekey SA's key, when `gsa` has a Rekey SA policy.
    pub rekey: Option<RekeySaSpiAndKey>,
    /// Keying material of each data SA, by SPI.
    pub data: Vec<(Spi, Secret)>,
    /// Plaintext logical key hierarchy (LKH) keys and their Key IDs. The responder encrypts each
    /// key with the IKE SA's key-wrapping key. In practice, this list holds only the member's leaf
    /// key.
    pub plain_wrap_keys: Vec<(u32, Secret)>,
    /// Keys from the logical key hierarchy (LKH) that the responder sends unchanged. Each is
    /// already encrypted with another key in the hierarchy.
    pub wrap_keys: Vec<WrappedKey>,
    /// The public key for verifying GSA_REKEY signatures, as a DER SubjectPublicKeyInfo.
    pub auth_key: Option<Vec<u8>>,
    /// Sender-IDs for this member's exclusive use.
    pub sender_ids: Vec<u32>,
}

/// The Rekey SA's SPI and key, as sent in a [`RegistrationResponse`].
pub struct RekeySaSpiAndKey {
    /// The SPI of the Rekey SA.
    pub spi: RekeySpi,
    /// The Rekey SA's keying material.
    pub key: RekeySaKeyMaterial,
}

/// The Rekey SA key to send to a registering member. It is either plaintext or already encrypted
/// with an LKH key.
pub enum RekeySaKeyMaterial {
    /// The Rekey SA's keying material (GSK_e ‖ GSK_w) in plaintext. The responder encrypts it with
    /// the IKE SA's key-wrapping key.
    Plain(Secret),
    /// Keying material wrapped with an LKH key that is sent in the same message (RFC 9838 Appendix
    /// A).
    Wrapped(WrappedKey),
}

/// An error responding to a registration request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RegistrationResponseError {
    /// The response has already been sent, or the IKE SA no longer exists.
    #[error("the registration request is no longer pending")]
    Stale,
    /// Key wrapping or payload encoding failed. The member was sent REGISTRATION_FAILED instead.
    #[error("failed to encode the registration response")]
    Encoding,
}
