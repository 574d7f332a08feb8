//! Group membership events for logs and metrics. No event carries key material.

use std::net::SocketAddr;
use std::time::Duration;

use crds::member_config::KeyProtocol;

use crate::esp::Spi;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RegistrationReason {
    /// The member has not registered yet.
    First,
    Retry,
    /// A TEK is about to expire and no replacement has arrived.
    TrafficKeyExpiry,
    /// The KEK is about to expire and no replacement has arrived.
    RekeyKeyExpiry,
    /// The key server excluded this member from the group.
    Excluded,
    /// The key server reset the group, so all members must re-register. It does this to reassign
    /// Sender-IDs or to change the signature algorithm.
    NewEpoch,
    /// A key server has no record of the registration, or reports that this member missed a rekey.
    RegistrationLost,
    /// This host was cloned or restored from a snapshot.
    Cloned,
    /// This host resumed from suspend. Its pseudotime now lags behind the group's clock. The host
    /// might also have been cloned.
    Suspended,
    /// Packets or rekeys arrive for unknown SAs, which indicates a missed rekey.
    UnknownSpi,
    /// Most inbound packets fail the time-based anti-replay check, so this member's copy of the
    /// group clock is probably wrong.
    TimeSkew,
    /// The IV counter of this member's Sender-ID is nearly exhausted.
    SenderIdExhausted,
    /// A TEK has nearly reached its volume limit.
    TrafficKeyVolume,
    /// A rekey message contained an unusable key or policy.
    UnusableRekey,
    /// The IKE SA was closed and there is no Rekey SA (RFC 9838 §2.3.3).
    NoRekeySa,
    /// The local address has changed since registration.
    AddressChanged,
    Administrator,
    /// The member's settings changed. The change either invalidates the current registration or
    /// might fix a registration failure.
    Reconfigured,
    /// The member's certificate was renewed. The current registration is valid only until the old
    /// certificate expires.
    CertificateRenewed,
}

impl RegistrationReason {
    /// Returns the stable label used in logs, status and metrics.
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
            Self::Suspended => "stood_still",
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

/// The category of a registration failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    /// The key server is unreachable or does not respond.
    KeyServerUnreachable,
    /// Authentication of the member or the key server failed.
    AuthenticationFailed,
    /// The member is authenticated but not authorized to join the group.
    NotAuthorized,
    UnknownGroup,
    /// The key server is temporarily unable to accept registrations.
    KeyServerNotReady,
    NoCommonAlgorithms,
    PolicyUnusable,
    /// The key server sent an invalid or unexpected message.
    ProtocolError,
}

impl FailureKind {
    /// Returns the stable label used in status and Kubernetes conditions.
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

/// An event in the membership of one group.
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
    /// A key server accepted the registration.
    Registered {
        key_server: SocketAddr,
        identity: String,
        sender_id: Option<u32>,
        policy_revision: Option<u64>,
        /// Number of TEKs received.
        traffic_keys: usize,
    },
    /// A registration attempt failed. The current keys and policy stay active.
    RegistrationFailed {
        key_server: SocketAddr,
        cause: String,
    },
    /// A key server has no record of the registration, or reports that this member missed a rekey.
    RegistrationLost {
        key_server: SocketAddr,
    },
    /// Registration failed with every key server. The member retries after `wait`.
    Waiting {
        wait: Duration,
    },
    /// A registration is scheduled to start after `delay`.
    RegistrationDue {
        reason: RegistrationReason,
        delay: Duration,
    },
    RekeyAccepted {
        message_id: u32,
        /// SPIs of the TEKs that are new or have new activation or expiry times.
        traffic_keys: Vec<Spi>,
        /// Whether the KEK changed.
        new_rekey_sa: bool,
        /// Age of the rekey message when this member received it.
        age: Duration,
    },
    /// A retransmission of the last rekey arrived.
    DuplicateRekey,
    /// A rekey was rejected without changing any state.
    RekeyRejected {
        /// Reason for the rejection, as one of a fixed set of stable labels.
        label: &'static str,
        cause: String,
    },
    Excluded,
    PolicyUnusable {
        cause: String,
    },
    /// The member ignored private-use attributes in the KEK policy. `numbers` lists their types.
    /// Such attributes can affect only rekey messages.
    AttributesIgnored {
        numbers: Vec<u16>,
    },
    /// A TEK has nearly reached its volume limit. The member will request a replacement from a key
    /// server.
    VolumeNearlyUsed {
        spi: Spi,
        /// Number of plaintext bytes encrypted with this key.
        bytes: u64,
        /// The key's volume limit in plaintext bytes. `None` if the key is nearing its packet limit
        /// instead.
        limit: Option<u64>,
        /// Whether the member switches to the next TEK now, ahead of schedule.
        switches_early: bool,
    },
    /// All outbound keys have expired. Traffic that requires encryption is dropped.
    KeysExpired,
    /// The key server confirmed that this member left the group.
    Left,
}
