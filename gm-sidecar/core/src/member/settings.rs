//! Settings for the groups that a member joins.

use std::net::SocketAddr;
use std::time::Duration;

use crds::link::Scope;
use crds::member_config::{KeyProtocol, MemberDirection};
use gikev2::exchange::authentication::Credentials;
use gikev2::exchange::identity::IdentityPattern;
use gikev2::exchange::proposal::IkeProposal;
use gikev2::initiator::NatTraversal;
use gikev2::wire::Identification;

use crate::sad::QueueCount;
use crate::spd::Selector;

/// Settings for joining one group.
pub struct GroupSettings {
    /// The group identification number.
    pub group_id: u32,
    /// The key management protocol of the key servers.
    pub protocol: Protocol,
    /// Key server addresses in order of preference.
    pub key_servers: Vec<SocketAddr>,
    pub identity: Identification,
    /// Identities that are accepted for this group's key servers.
    pub key_server_identities: Vec<IdentityPattern>,
    /// Credentials for mutual authentication with the key server.
    pub credentials: Credentials,
    /// The member's certificate credentials, converted for GDOI phase 1.
    pub gdoi_certificate: Option<gdoi::phase1::Credentials>,
    /// IKE SA proposals for registration, in order of preference.
    pub proposals: Vec<IkeProposal>,
    /// The NAT traversal mode, which controls when a registration switches to UDP port 4500.
    pub nat_traversal: NatTraversal,
    /// Flows that are never encrypted, regardless of the group's access list. Each selector
    /// describes the outbound direction.
    pub bypass: Vec<Selector>,
    /// The directions in which this member uses the group's SAs.
    pub direction: MemberDirection,
    /// Number of packet queues. Each queue needs its own Sender-ID for sending.
    pub queues: QueueCount,
    pub timing: RetryTiming,
    /// Present if the group is a link to another cluster.
    pub scope: Option<Scope>,
}

/// The key management protocol of a group. A member never falls back to the other protocol, because
/// an attacker could force a downgrade.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Protocol {
    GIkev2,
    /// GDOI. The identities and proposals in [`GroupSettings`] are not used with this protocol.
    Gdoi(GdoiIdentities),
}

/// The identities used in a GDOI registration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GdoiIdentities {
    /// The group's identity on its key servers: a number or an address.
    pub group: Identification,
    /// The member's identity for pre-shared key authentication. Defaults to the local address.
    pub member: Option<Identification>,
    /// Additional identities that a key server may present. Its IP address is always accepted as an
    /// identity.
    pub key_servers: Vec<Identification>,
}

impl Protocol {
    pub fn kind(&self) -> KeyProtocol {
        match self {
            Self::GIkev2 => KeyProtocol::GIkev2,
            Self::Gdoi(_) => KeyProtocol::Gdoi,
        }
    }
}

/// Retry delays and jitter of a membership. The defaults suit groups with thousands of members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryTiming {
    /// Initial retry delay after registration has failed with every key server. The delay doubles
    /// each time they all fail again.
    pub retry_initial: Duration,
    /// Maximum backoff after all key servers have failed, before ±50% jitter is applied. This
    /// limits the time to re-register after a long outage.
    pub retry_max: Duration,
    /// Retry delay after an authorization failure, which only a change on the key server can fix.
    pub retry_unauthorized: Duration,
    /// Maximum random delay before re-registering. It spreads the load when an event affects all
    /// members at once.
    pub jitter: Duration,
    /// Minimum interval between registrations that are triggered by packets with an unknown SPI.
    ///
    /// The limit is needed because an attacker can forge such packets. The interval keeps doubling
    /// as long as they arrive.
    pub unknown_spi_interval: Duration,
}

impl Default for RetryTiming {
    fn default() -> Self {
        Self {
            retry_initial: Duration::from_secs(1),
            retry_max: Duration::from_secs(20),
            retry_unauthorized: Duration::from_secs(30),
            jitter: Duration::from_secs(3),
            unknown_spi_interval: Duration::from_secs(15),
        }
    }
}

pub(super) fn proposal_name(it: &gdoi::phase1::Proposal) -> String {
    format!("{:?}CBC-{:?}-{:?}", it.key_length, it.hash, it.group).to_uppercase()
}

impl GroupSettings {
    /// Returns the names of the proposals offered for registration, in order of preference.
    pub(super) fn proposal_names(&self) -> Vec<String> {
        match self.protocol {
            Protocol::GIkev2 => self.proposals.iter().map(ToString::to_string).collect(),
            Protocol::Gdoi(_) => gdoi::phase1::Proposal::ALL.iter().map(proposal_name).collect(),
        }
    }

    /// Returns whether `identity` is acceptable for the key server at `address`.
    pub(super) fn trusts_key_server(&self, address: SocketAddr, identity: &Identification) -> bool {
        match &self.protocol {
            Protocol::GIkev2 => {
                let mut patterns = self.key_server_identities.iter();
                patterns.any(|pattern| pattern.matches(identity))
            }
            Protocol::Gdoi(names) => {
                // A key server behind NAT uses its private IP address as its identity, which does
                // not match `address`. Accept any IP address if a pre-shared key is in use, because
                // that key already authenticates the key server.
                (identity.is_ip_address() && self.gdoi_certificate.is_none())
                    || gdoi::phase1::identity_matches_address(identity, address.ip())
                    || names.key_servers.contains(identity)
            }
        }
    }

    /// Returns a copy of the credentials for a new IKE SA.
    pub(super) fn clone_credentials(&self) -> Credentials {
        match &self.credentials {
            Credentials::PreSharedKey(key) => Credentials::PreSharedKey(key.clone_secret()),
            Credentials::Certificate(certificate) => Credentials::Certificate(certificate.clone()),
        }
    }
}
