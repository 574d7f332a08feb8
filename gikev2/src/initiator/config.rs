//! Initiator (group member) configuration.

use crate::exchange::authentication::Credentials;
use crate::exchange::identity::IdentityPattern;
use crate::exchange::proposal::IkeProposal;
use crate::exchange::retransmit::RetransmissionPolicy;
use crate::wire::{Identification, Proposal, Spi};

/// Configuration of an [`super::Initiator`].
pub struct Config {
    /// The local identity (IDi).
    pub identity: Identification,
    /// The local credentials. The key server must use the same authentication method.
    pub credentials: Credentials,
    /// The allowed key server identities. Any other identity is rejected, even if it authenticates
    /// successfully.
    pub key_server_identities: Vec<IdentityPattern>,
    /// Whether the IKE SA is used to join a group or only to authenticate.
    pub purpose: IkeSaPurpose,
    /// The IKE SA proposals to offer, in order of preference.
    pub proposals: Vec<IkeProposal>,
    /// Whether to announce support for getvpn's protocol extensions ([`crate::wire::private`]). If
    /// `false`, the key server treats this member as a third-party implementation.
    pub private_extensions: bool,
    /// The supported transforms to announce to third-party key servers in the SAg payload. If this
    /// list is empty, they receive [`RegistrationParameters::capabilities`] instead.
    pub third_party_capabilities: Vec<Proposal>,
    /// Whether to offer IKE fragmentation (RFC 7383).
    pub fragmentation: bool,
    /// Maximum IKE fragment size in bytes, excluding IP and UDP headers. Applies only if the peer
    /// supports fragmentation (RFC 7383).
    pub fragment_size: usize,
    /// The policy for switching to UDP port 4500.
    pub nat_traversal: NatTraversal,
    /// The retransmission policy for requests.
    pub retransmission: RetransmissionPolicy,
}

/// The NAT traversal mode (RFC 7296 §2.23). It controls whether IKE moves to UDP port 4500 after
/// IKE_SA_INIT. If the responder is configured with port 4500, that port is used from the start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum NatTraversal {
    /// Switch to port 4500 if a NAT is detected.
    #[default]
    Auto,
    /// Always switch to port 4500. Responders must accept requests on that port even without a NAT.
    Required,
    /// Never change the local port, even if a NAT is detected.
    Disabled,
}

impl Config {
    /// Creates a configuration with default algorithms, sizes and timeouts.
    pub fn new(
        identity: Identification,
        credentials: Credentials,
        key_server_identities: Vec<IdentityPattern>,
        purpose: IkeSaPurpose,
    ) -> Self {
        Self {
            identity,
            credentials,
            key_server_identities,
            purpose,
            proposals: IkeProposal::DEFAULT.to_vec(),
            private_extensions: true,
            third_party_capabilities: Vec::new(),
            fragmentation: true,
            fragment_size: crate::exchange::protect::DEFAULT_FRAGMENT_SIZE,
            nat_traversal: NatTraversal::default(),
            retransmission: RetransmissionPolicy::default(),
        }
    }
}

/// The purpose of an IKE SA.
#[derive(Debug, Clone)]
pub enum IkeSaPurpose {
    /// Join a group with GSA_AUTH (RFC 9838 §2.3).
    Registration(RegistrationParameters),
    /// Authenticate without joining a group, using childless IKE_AUTH (RFC 6023). This works with
    /// standard IKEv2 responders.
    ChildlessAuthentication,
}

/// The parameters of a registration request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistrationParameters {
    /// The ID of the group to join (IDg payload).
    pub group: Identification,
    /// The transforms that this member supports, sent in the SAg payload. An empty list omits the
    /// payload.
    pub capabilities: Vec<Proposal>,
    /// The number of Sender-IDs to request, or `None` for a receive-only member.
    pub sender_ids: Option<u32>,
    /// Whether this member supports rekey acknowledgements.
    pub supports_rekey_acks: bool,
    /// SPIs of the data SAs whose keys this member has nearly used up. A key may encrypt only a
    /// limited amount of traffic. The list is sent only to getvpn key servers.
    pub used_traffic_keys: Vec<Spi>,
}
