//! What a member is told about the groups it should join.

use std::net::SocketAddr;
use std::time::Duration;

use crds::member_config::{KeyProtocol, MemberDirection};
use gikev2::exchange::authentication::Credentials;
use gikev2::exchange::identity::IdentityPattern;
use gikev2::exchange::proposal::IkeProposal;
use gikev2::initiator::NatTraversal;
use gikev2::wire::Identification;

use crate::sad::Queues;
use crate::spd::Selector;

/// One group to join.
pub struct GroupSettings {
    /// The group identification number.
    pub group_id: u32,
    /// What the key servers speak.
    pub protocol: Protocol,
    /// Key servers, the preferred one first.
    pub key_servers: Vec<SocketAddr>,
    pub identity: Identification,
    /// Who may be a key server of this group.
    pub key_server_identities: Vec<IdentityPattern>,
    /// How we prove who we are, and check the key server.
    pub credentials: Credentials,
    /// The certificate of `credentials` in the form that GDOI needs.
    pub gdoi_certificate: Option<gdoi::phase1::Credentials>,
    /// What we offer for the IKE SA of a registration, the preferred one first.
    pub proposals: Vec<IkeProposal>,
    /// When a registration goes over to UDP port 4500.
    pub nat_traversal: NatTraversal,
    /// Flows that always stay clear, from our point of view; they come before the group's list.
    pub bypass: Vec<Selector>,
    /// Which way we use the group's SAs.
    pub direction: MemberDirection,
    /// Queues of the packet path: each that sends needs a Sender-ID of its own.
    pub queues: Queues,
    pub timing: Timing,
}

/// The protocol of a group's key servers. A member never tries the other one: an attacker could make it do so.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Protocol {
    GIkev2,
    /// The identities and proposals of [`GroupSettings`] do not apply.
    Gdoi(GdoiNames),
}

/// Who is who in a registration by GDOI.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GdoiNames {
    /// The group as its key servers know it: a number or an address.
    pub group: Identification,
    /// With a pre-shared key; `None` is our address.
    pub member: Option<Identification>,
    /// What a key server may call itself besides its address.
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

/// Waiting times of a membership. The defaults suit a group of thousands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// First wait after every key server was tried in vain; doubles from there.
    pub retry_first: Duration,
    /// Longest wait between rounds, give or take half of it: so late are members back after a long outage.
    pub retry_most: Duration,
    /// Wait after a key server said that we are not authorised; another attempt needs a change
    /// there.
    pub retry_unauthorized: Duration,
    /// Longest random delay before registering again on a trigger that all members see at once.
    pub jitter: Duration,
    /// Least time between two registrations caused by packets of unknown SAs, which anyone can
    /// forge; doubles while it brings nothing.
    pub unknown_spi_interval: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            retry_first: Duration::from_secs(1),
            retry_most: Duration::from_secs(20),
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
    /// What we offer for registrations, the preferred one first.
    pub(super) fn offered(&self) -> Vec<String> {
        match self.protocol {
            Protocol::GIkev2 => self.proposals.iter().map(ToString::to_string).collect(),
            Protocol::Gdoi(_) => gdoi::phase1::Proposal::ALL
                .iter()
                .map(proposal_name)
                .collect(),
        }
    }

    /// Whether the key server at `address` may call itself `identity`.
    pub(super) fn trusts(&self, address: SocketAddr, identity: &Identification) -> bool {
        match &self.protocol {
            Protocol::GIkev2 => {
                let mut patterns = self.key_server_identities.iter();
                patterns.any(|pattern| pattern.matches(identity))
            }
            Protocol::Gdoi(names) => {
                // Behind a NAT it names an address that we do not know. The key was that of the one that we do.
                (identity.is_address() && self.gdoi_certificate.is_none())
                    || gdoi::phase1::is_address_of(identity, address.ip())
                    || names.key_servers.contains(identity)
            }
        }
    }

    /// A second copy of the credentials, for another IKE SA.
    pub(super) fn duplicate_credentials(&self) -> Credentials {
        match &self.credentials {
            Credentials::PreSharedKey(key) => Credentials::PreSharedKey(key.duplicate()),
            Credentials::Certificate(certificate) => Credentials::Certificate(certificate.clone()),
        }
    }
}
