//! What a membership tells its owner, for logs and metrics. No event carries key material.

use std::net::SocketAddr;
use std::time::Duration;

use crds::member_config::KeyProtocol;

use crate::esp::Spi;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RegistrationReason {
    /// Nothing is held yet.
    First,
    Retry,
    /// A TEK nears its end and no successor came.
    TrafficKeyExpiry,
    /// The KEK nears its end and no successor came.
    RekeyKeyExpiry,
    /// The key server put this member out of the group.
    Excluded,
    /// The group begins again, with other Sender-IDs or another kind of signature.
    NewEpoch,
    /// A key server does not know the registration, or knows that this member missed a rekey.
    RegistrationLost,
    /// This machine went on from a copy of itself.
    Cloned,
    /// This machine stood still: it may be a copy, and its pseudotime is behind.
    StoodStill,
    /// Packets or rekeys of unknown SAs arrive: a rekey was missed.
    UnknownSpi,
    /// Most packets that arrive are outside of the time window: our pseudotime is wrong.
    TimeSkew,
    /// The IVs of our Sender-ID are nearly used up.
    SenderIdExhausted,
    /// We sealed nearly as much with a TEK as its policy allows.
    TrafficKeyVolume,
    /// A rekey brought something this member cannot use.
    UnusableRekey,
    /// The IKE SA ended and there is no Rekey SA (RFC 9838 §2.3.3).
    NoRekeySa,
    /// Our own address is another than the one we registered with.
    AddressChanged,
    Administrator,
    /// New settings make the old registration void, or may end a wait for it.
    Reconfigured,
    /// We have another certificate: membership ends with the one that proved it.
    CertificateRenewed,
}

impl RegistrationReason {
    /// The stable word for logs, status and metrics.
    pub const fn label(self) -> &'static str {
        match self {
            Self::First => "first",
            Self::Retry => "retry",
            Self::TrafficKeyExpiry => "traffic_key_expiry",
            Self::RekeyKeyExpiry => "rekey_key_expiry",
            Self::Excluded => "excluded",
            Self::NewEpoch => "new_epoch",
            Self::RegistrationLost => "registration_lost",
            Self::Cloned => "cloned",
            Self::StoodStill => "stood_still",
            Self::UnknownSpi => "unknown_spi",
            Self::TimeSkew => "time_skew",
            Self::SenderIdExhausted => "sender_id_exhausted",
            Self::TrafficKeyVolume => "traffic_key_volume",
            Self::UnusableRekey => "unusable_rekey",
            Self::NoRekeySa => "no_rekey_sa",
            Self::AddressChanged => "address_changed",
            Self::Administrator => "administrator",
            Self::Reconfigured => "reconfigured",
            Self::CertificateRenewed => "certificate_renewed",
        }
    }
}

/// Why the last attempt to register failed, as a closed list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    /// A key server cannot be reached, or does not answer.
    KeyServerUnreachable,
    /// Member or key server could not prove who it is to the other.
    AuthenticationFailed,
    /// The key server knows us and does not admit us to the group.
    NotAuthorized,
    UnknownGroup,
    /// The key server cannot admit anybody at the moment.
    KeyServerNotReady,
    NoCommonAlgorithms,
    PolicyUnusable,
    /// The key server said something that makes no sense.
    ProtocolError,
}

impl FailureKind {
    /// The stable word for status and Kubernetes conditions.
    pub const fn label(self) -> &'static str {
        match self {
            Self::KeyServerUnreachable => "KeyServerUnreachable",
            Self::AuthenticationFailed => "AuthenticationFailed",
            Self::NotAuthorized => "NotAuthorized",
            Self::UnknownGroup => "UnknownGroup",
            Self::KeyServerNotReady => "KeyServerNotReady",
            Self::NoCommonAlgorithms => "NoCommonAlgorithms",
            Self::PolicyUnusable => "PolicyUnusable",
            Self::ProtocolError => "ProtocolError",
        }
    }
}

/// Something happened in the membership of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberEvent {
    pub group_id: u32,
    pub kind: MemberEventKind,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberEventKind {
    RegistrationStarted {
        key_server: SocketAddr,
        protocol: KeyProtocol,
        reason: RegistrationReason,
    },
    /// A key server admitted us.
    Registered {
        key_server: SocketAddr,
        identity: String,
        sender_id: Option<u32>,
        policy_revision: Option<u64>,
        /// Number of TEKs received.
        traffic_keys: usize,
    },
    /// An attempt failed. What is held stays in force.
    RegistrationFailed {
        key_server: SocketAddr,
        cause: String,
    },
    /// A key server does not know the registration, or knows that this member missed a rekey.
    RegistrationLost {
        key_server: SocketAddr,
    },
    /// All key servers were tried in vain; the next round begins after the wait.
    Waiting {
        wait: Duration,
    },
    /// A registration will be made.
    RegistrationDue {
        reason: RegistrationReason,
        delay: Duration,
    },
    RekeyAccepted {
        message_id: u32,
        /// SPIs of TEKs that are new or whose times changed.
        traffic_keys: Vec<Spi>,
        /// Whether the KEK changed.
        new_rekey_sa: bool,
        /// How old the message was when it arrived.
        age: Duration,
    },
    /// An exact copy of the last rekey arrived.
    RekeyRepeated,
    /// A rekey was refused; nothing changed.
    RekeyRefused {
        /// The closed label of the cause.
        label: &'static str,
        cause: String,
    },
    Excluded,
    PolicyUnusable {
        cause: String,
    },
    /// The policy of the KEK has attributes for private use, with these numbers. They concern rekeys only.
    AttributesIgnored {
        numbers: Vec<u16>,
    },
    /// We sealed nearly as much with a TEK as its policy allows: a key server will be asked for its successor.
    VolumeNearlyUsed {
        spi: Spi,
        /// Inner octets sealed.
        octets: u64,
        /// Inner octets allowed; none when it is its packets that come to an end.
        limit: Option<u64>,
        /// Whether we go over to the staged successor at once.
        ahead: bool,
    },
    /// The last key that could be used for sending is gone: protected traffic is dropped.
    KeysExpired,
    /// The key server confirmed that we left.
    Left,
}
