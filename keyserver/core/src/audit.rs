//! Audit events: the actions that a key server took and the requests that it rejected.

use std::net::SocketAddr;
use std::time::Duration;

use gikev2::responder::RejectReason;

use crate::state::command::RekeyReason;

/// An event for the audit log. In all variants, `group` is the group name and `remote` is the
/// peer's source address.
#[derive(Debug)]
pub enum AuditEvent {
    Registered {
        group: String,
        identity: String,
        registration_id: u64,
        remote: SocketAddr,
        sender_ids: Vec<u32>,
        /// Whether the member registered over GDOI.
        gdoi: bool,
    },
    /// A member registered while there was no Raft quorum. The member holds traffic keys and
    /// re-registers once the quorum is restored.
    RegisteredWithoutQuorum {
        group: String,
        identity: String,
        remote: SocketAddr,
        sender_ids: Vec<u32>,
    },
    /// The Raft quorum has been unavailable for longer than a normal failover takes.
    QuorumLost,
    /// The Raft quorum is available again after [`Self::QuorumLost`].
    QuorumRestored {
        /// Number of members that registered during the quorum loss. They must now register again.
        members: usize,
    },
    /// This host was suspended, or its wall clock jumped forward. The key server and its members
    /// may now disagree on the pseudotime (the anti-replay clock).
    Suspended {
        /// Lower bound on how long the host was suspended.
        duration: Duration,
    },
    /// All keys of a group were replaced as a precaution. The key server's state may have been
    /// restored from an old disk or VM snapshot.
    KeysReset { group: String },
    /// This key server evicted (banned) a member a second time, because the other key servers had
    /// no record of the first eviction.
    EvictionReapplied { group: String, identity: String },
    /// A member's pseudotime (the anti-replay clock) is ahead of the key server's pseudotime. A
    /// rekey will resynchronise all members.
    MemberAhead { group: String, registration_id: u64, ahead: Duration },
    /// A registration was denied.
    RegistrationDenied {
        /// Name of the group, or the requested group ID if the group does not exist.
        group: String,
        identity: String,
        remote: SocketAddr,
        cause: RejectionCause,
    },
    /// A plain IKEv2 peer authenticated without joining a group.
    Authenticated { identity: String, remote: SocketAddr },
    /// An IKEv2 message was rejected before group authorisation.
    Rejected {
        /// Source address of the message. Not authenticated.
        remote: SocketAddr,
        /// The identity that the peer claimed, if the exchange got that far.
        identity: Option<String>,
        reason: RejectReason,
    },
    /// A GDOI message was rejected before group authorisation.
    RejectedGdoi {
        /// Source address of the message. Not authenticated.
        remote: SocketAddr,
        /// The peer's authenticated identity, if the exchange got that far.
        identity: Option<String>,
        reason: gdoi::responder::RejectReason,
    },
    /// A member is leaving the group and is about to be removed. Either the member or an
    /// administrator reported the departure.
    Left {
        group: String,
        identity: String,
        remote: SocketAddr,
        /// Whether the member left because it cannot use the group's policy (NO_PROPOSAL_CHOSEN,
        /// RFC 9838 §2.3.2).
        policy_unusable: bool,
    },
    /// A member is being removed because its certificate expired before it re-registered with a new
    /// certificate.
    CertificateExpired {
        group: String,
        identity: String,
        /// The member's last known address.
        remote: SocketAddr,
    },
    /// Members were removed from the group because they left or stopped acknowledging rekeys.
    Removed { group: String, registration_ids: Vec<u64> },
    /// A rekey was committed and is being sent to the members.
    Rekeyed {
        group: String,
        reason: RekeyReason,
        message_id: u32,
        /// Number of members that the rekey is sent to.
        members: u32,
        datagrams: usize,
        /// Identities of the members that the rekey excludes.
        evicted: Vec<String>,
    },
    /// A member acknowledged a rekey.
    Acknowledged { group: String, registration_id: u64, message_id: u32 },
    /// Delivery of a rekey has finished.
    Delivered {
        group: String,
        message_id: u32,
        /// Number of members that the rekey was sent to.
        addressed: u32,
        /// Number of members that support acknowledgements but did not acknowledge the rekey.
        unacknowledged: u32,
        /// Whether this key server process delivered the rekey.
        sent_by_self: bool,
    },
    /// Building a rekey failed and will be retried.
    PlanFailed { group: String, error: crate::error::PlanError },
    /// A group needs a signing key. The caller must generate the key and pass it to
    /// [`KeyServer::handle_generated_signing_key`](crate::server::KeyServer::handle_generated_signing_key).
    SigningKeyNeeded {
        group_id: u32,
        group: String,
        algorithm: crds_base::policy::SignatureAlgorithm,
    },
}

/// The reason for rejecting a registration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RejectionCause {
    #[error("there is no such group")]
    GroupNotFound,
    /// The member identified its group by an address, a name or a string instead of a numeric ID
    /// (RFC 9838 §4.2).
    #[error(
        "only numeric group IDs are supported: the member must identify its group with a four-byte ID_KEY_ID"
    )]
    NonNumericGroupId,
    /// The member's identity matches none of the policy's identity patterns.
    #[error("the member's identity is not authorised for the group")]
    Identity,
    /// The member's address is not in the policy's networks.
    #[error("the member's IP address is not authorised for the group")]
    Address,
    #[error("the member's identity was evicted from the group")]
    Evicted,
    #[error("the group does not accept the IKE proposal used for the registration")]
    Proposal,
    /// The member used G-IKEv2 for a GDOI-only group, or GDOI for a group that does not enable
    /// GDOI.
    #[error(
        "the group does not allow the member's protocol (G-IKEv2 or GDOI); see registration.gdoi"
    )]
    Protocol,
    #[error("the member does not support the group's algorithms")]
    Capabilities,
    /// The group uses UDP-encapsulated ESP, which standard G-IKEv2 cannot signal to a third-party
    /// member (RFC 9838 §4.4.2).
    #[error(
        "third-party members cannot join this group: it encapsulates ESP in UDP, which standard G-IKEv2 cannot signal"
    )]
    Encapsulation,
    /// The group uses time-based anti-replay, which standard G-IKEv2 cannot signal to a third-party
    /// member.
    #[error(
        "third-party members cannot join this group: it uses time-based anti-replay, which standard G-IKEv2 does not support"
    )]
    AntiReplay,
    /// The group uses unicast rekeys, but standard G-IKEv2 can only signal a multicast rekey
    /// address to a third-party member (RFC 9838 §4.4.2).
    #[error(
        "third-party members cannot join this group: it uses unicast rekeys, which standard G-IKEv2 cannot signal; switch the group to multicast rekeys"
    )]
    RekeyTransport,
    /// An SA needs several pairs of traffic selectors. Standard G-IKEv2 allows only one pair, so a
    /// third-party member cannot use the SA (RFC 9838 §4.4.2).
    #[error(
        "third-party members cannot join this group: an SA has several Permit rules or port ranges, but standard G-IKEv2 allows one pair of traffic selectors per SA"
    )]
    Rules,
    #[error("the group has no keys yet")]
    NoKeys,
    #[error("the member exceeded the registration rate limit")]
    RateLimited,
    #[error("cannot reach a quorum of key servers")]
    NoQuorum,
    /// The group's Sender-IDs are exhausted. The key server will shortly replace all keys, which
    /// makes the IDs reusable.
    #[error("the group's Sender-IDs are exhausted")]
    SenderIdsExhausted,
    /// The group has reached its maximum number of members.
    #[error("the group is full")]
    Full,
    #[error("the registration was not committed to the Raft log in time")]
    TimedOut,
    #[error("failed to build the registration response")]
    Internal,
}

impl RejectionCause {
    gikev2::labels! {
        code {
            Self::GroupNotFound => "group_not_found",
            Self::NonNumericGroupId => "group_name",
            Self::Identity => "identity",
            Self::Address => "address",
            Self::Evicted => "evicted",
            Self::Proposal => "proposal",
            Self::Protocol => "protocol",
            Self::Capabilities => "capabilities",
            Self::Encapsulation => "encapsulation",
            Self::AntiReplay => "anti_replay",
            Self::RekeyTransport => "rekey_transport",
            Self::Rules => "rules",
            Self::NoKeys => "no_keys",
            Self::RateLimited => "too_often",
            Self::NoQuorum => "no_quorum",
            Self::SenderIdsExhausted => "sender_ids",
            Self::Full => "full",
            Self::TimedOut => "timed_out",
            Self::Internal => "internal",
        }
    }
}
