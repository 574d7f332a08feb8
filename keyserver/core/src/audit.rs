//! What a key server did and refused.

use std::net::SocketAddr;
use std::time::Duration;

use gikev2::responder::RejectReason;

use crate::state::command::RekeyReason;

/// Something worth an audit record. `group` is the name of a group, `remote` where a peer spoke from.
#[derive(Debug)]
pub enum AuditEvent {
    Registered {
        group: String,
        identity: String,
        registration_id: u64,
        remote: SocketAddr,
        sender_ids: Vec<u32>,
        /// Whether it speaks GDOI.
        gdoi: bool,
    },
    /// A member registered although nothing could be committed: it holds traffic keys, and registers again when there is a
    /// quorum.
    RegisteredWithoutQuorum {
        group: String,
        identity: String,
        remote: SocketAddr,
        sender_ids: Vec<u32>,
    },
    /// No quorum was reached for longer than a change of the primary takes.
    QuorumLost,
    /// There is a quorum again after [`Self::QuorumLost`].
    QuorumRestored {
        /// Members that registered without one, and register again now.
        members: usize,
    },
    /// This machine stood still, or its wall clock was set forward: members may count another time than this key server.
    StoodStill {
        /// For how long, at least.
        stood: Duration,
    },
    /// All keys of a group were replaced, because the stored state may have come from an old snapshot.
    KeysReset { group: String },
    /// This key server evicts an identity again, because the other key servers lost the eviction.
    EvictionRepeated { group: String, identity: String },
    /// A member counts a later time than this key server, which is therefore told to all by a rekey.
    MemberAhead {
        group: String,
        registration_id: u64,
        ahead: Duration,
    },
    /// A registration was refused.
    Refused {
        /// Name of the group, or its number when there is none of it.
        group: String,
        identity: String,
        remote: SocketAddr,
        cause: RefusalCause,
    },
    /// A stock IKEv2 peer authenticated; it is in no group.
    Authenticated {
        identity: String,
        remote: SocketAddr,
    },
    /// A message was rejected before any decision about a group.
    Rejected {
        /// Where it came from; not proven for anything.
        remote: SocketAddr,
        /// The identity it claimed, if it got that far.
        identity: Option<String>,
        reason: RejectReason,
    },
    /// The same for a message of GDOI.
    RejectedGdoi {
        /// Where it came from; not proven for anything.
        remote: SocketAddr,
        /// The identity that was proven, if it got that far.
        identity: Option<String>,
        reason: gdoi::responder::RejectReason,
    },
    /// A member leaves, as it says itself or an administrator says for it; its removal follows.
    Left {
        group: String,
        identity: String,
        remote: SocketAddr,
        /// Whether it cannot use the group's policy (NO_PROPOSAL_CHOSEN, RFC 9838 §2.3.2).
        policy_unusable: bool,
    },
    /// The certificate that a member registered with has ended, and it has not registered with another: it is taken out.
    CertificateEnded {
        group: String,
        identity: String,
        /// Where it was reached.
        remote: SocketAddr,
    },
    /// Members are out of the group: they left, or did not acknowledge for too long.
    Removed {
        group: String,
        registration_ids: Vec<u64>,
    },
    /// Keys changed and members are told.
    Rekeyed {
        group: String,
        reason: RekeyReason,
        message_id: u32,
        /// Members it is sent to.
        members: u32,
        datagrams: usize,
        /// Identities of the members that it excludes.
        evicted: Vec<String>,
    },
    /// A member acknowledged a rekey.
    Acknowledged {
        group: String,
        registration_id: u64,
        message_id: u32,
    },
    /// Delivery of a rekey is over.
    Delivered {
        group: String,
        message_id: u32,
        /// Members it was sent to.
        addressed: u32,
        /// Those that did not acknowledge though they can.
        silent: u32,
        /// Whether this key server delivered it, since it started.
        own: bool,
    },
    /// A rekey could not be planned; it is tried again.
    PlanFailed {
        group: String,
        error: crate::error::PlanError,
    },
    /// A group needs a signing key: make one and hand it to
    /// [`KeyServer::handle_signing_key`](crate::server::KeyServer::handle_signing_key).
    SigningKeyNeeded {
        group_id: u32,
        group: String,
        algorithm: crds::policy::SignatureAlgorithm,
    },
}

/// Why a registration was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RefusalCause {
    #[error("there is no such group")]
    Group,
    /// The member names its group by an address, a name or a text (RFC 9838 §4.2).
    #[error("groups have numbers here: the member must name its group by a key ID of four octets")]
    GroupName,
    /// The policy's identity patterns do not name the member.
    #[error("the identity is not authorised for the group")]
    Identity,
    /// The member's address is not in the policy's networks.
    #[error("the address is not authorised for the group")]
    Address,
    #[error("the identity was evicted from the group")]
    Evicted,
    #[error("the group does not accept the algorithms that protect the registration")]
    Proposal,
    /// The member speaks G-IKEv2 to a group of GDOI only, or GDOI to a group without it.
    #[error("the group does not admit the member's protocol; see registration.gdoi")]
    Protocol,
    #[error("the member does not support the group's algorithms")]
    Capabilities,
    /// The group sends ESP in UDP, and the member is a third party's, which G-IKEv2 cannot tell so (RFC 9838 §4.4.2).
    #[error("the group encapsulates ESP in UDP, which third-party members cannot be told")]
    Encapsulation,
    /// Packets of the group carry a pseudotime, and the member is a third party's.
    #[error("the group uses time-based anti-replay, which third-party members cannot be told")]
    AntiReplay,
    /// Rekeys of the group are unicast, and the member is a third party's, which G-IKEv2 can only tell of a multicast address
    /// (RFC 9838 §4.4.2).
    #[error("the group sends rekeys by unicast, which third-party members cannot be told")]
    RekeyTransport,
    /// A security association protects more than one pair of selectors can say, and the member is a third party's (RFC 9838
    /// §4.4.2).
    #[error(
        "a security association has several Permit rules or port ranges, which third-party members cannot be told"
    )]
    Rules,
    #[error("the group has no keys yet")]
    NoKeys,
    #[error("the member registers too often")]
    TooOften,
    #[error("no quorum of key servers can be reached")]
    NoQuorum,
    /// Sender-IDs are used up; a new epoch is on its way.
    #[error("the Sender-IDs of this epoch are used up")]
    SenderIds,
    /// The group has no place left.
    #[error("the group is full")]
    Full,
    #[error("the registration was not committed in time")]
    TimedOut,
    #[error("the grant could not be made")]
    Internal,
}

impl RefusalCause {
    gikev2::labels! {
        code {
            Self::Group => "group_not_found",
            Self::GroupName => "group_name",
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
            Self::TooOften => "too_often",
            Self::NoQuorum => "no_quorum",
            Self::SenderIds => "sender_ids",
            Self::Full => "full",
            Self::TimedOut => "timed_out",
            Self::Internal => "internal",
        }
    }
}
