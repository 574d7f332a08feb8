//! Commands for the replicated Raft log.
//!
//! A command carries everything needed to apply it. The proposer chooses the timestamps, random
//! keys and message bytes in advance, so every key server computes the same result.
//!
//! A rekey command describes the expected state in a [`RekeyPrecondition`]. If the actual state
//! differs, the rekey is rejected with [`Outcome::Superseded`](crate::outcome::Outcome).

use std::net::SocketAddr;

use crds_base::policy::{GroupPolicy, SignatureAlgorithm};
use serde::{Deserialize, Serialize};

use crate::error::CodecError;
use crate::identity::MemberIdentity;
use crate::log_time::LogTime;
use crate::secret::SecretBytes;
use crate::state::key_tree::TreeUpdate;
use crate::state::membership::Member;
use crate::state::rekey_sa::RekeySa;
use crate::state::spi::{DataSpi, RekeySaSpi};

/// Format version, stored in the first byte of an encoded command.
const FORMAT_VERSION: u8 = 6;

/// The idempotency key of a command. Proposing a command again with the same key changes nothing
/// and returns the same outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CommandKey(pub [u8; 16]);

/// An entry of the replicated log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Command {
    pub key: CommandKey,
    /// The cluster-wide time, as estimated by the key server that proposed the command.
    pub time: LogTime,
    /// The proposer's wall clock in UNIX milliseconds. Used for display and to measure downtime
    /// after a restart.
    pub unix_ms: u64,
    /// Name of the key server that proposed the command.
    pub proposer: String,
    pub action: Action,
}

impl Command {
    /// Returns whether the command has a timestamp.
    ///
    /// A Raft follower omits the timestamp from its heartbeat (`Tick`), because its clock may not
    /// be synchronised yet. That heartbeat only confirms that the follower's state is up to date.
    pub fn has_timestamp(&self) -> bool {
        self.time != LogTime::ZERO
    }

    /// Encodes the command for replication. The result contains secret keys.
    pub fn encode(&self) -> Result<Vec<u8>, CodecError> {
        let policy = self.action.policy();
        let gdoi = policy.and_then(|policy| policy.registration.gdoi.as_ref());
        crate::snapshot::encode_with_extension(FORMAT_VERSION, self, gdoi)
    }

    /// Decodes the output of [`Self::encode`]. Fails with [`CodecError`] if the format version
    /// differs or the data is corrupt.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let (mut command, rest) =
            crate::snapshot::decode_with_remainder::<Self>(FORMAT_VERSION, bytes)?;
        match command.action.policy_mut() {
            Some(policy) => policy.registration.gdoi = crate::snapshot::decode_extension(rest)?,
            None => crate::snapshot::ensure_no_trailing_bytes(rest)?,
        }
        Ok(command)
    }
}

/// The state change that a command performs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Action {
    /// A heartbeat that only advances the cluster-wide time. The other key servers use it to
    /// synchronise their clocks.
    Tick,
    /// Creates a group, or updates the policy of a group that has no keys yet.
    PutGroup(Box<GroupPolicy>),
    /// Deletes a group and all its keys.
    DeleteGroup {
        group_id: u32,
    },
    /// Sets the key that signs rekeys.
    SetSigningKey(SetSigningKey),
    Register(Box<RegisterParams>),
    /// Removes members that left or stopped responding. Does not change any key.
    RemoveMembers {
        group_id: u32,
        registration_ids: Vec<u64>,
    },
    /// Lifts the ban on an evicted identity, so that it can register again.
    Admit {
        group_id: u32,
        identity: MemberIdentity,
    },
    /// Changes a group's keys, and optionally its policy or membership.
    Rekey(Box<Rekey>),
    /// Marks the delivery of a rekey as finished.
    Delivered {
        group_id: u32,
        /// Per-group sequence number of the rekey.
        number: u64,
        /// Registration IDs of the members that failed to acknowledge the rekey.
        silent: Vec<u64>,
    },
    /// Reserves Sender-IDs for the proposing key server, so that it can register members without a
    /// quorum.
    SetSenderIdsAside {
        group_id: u32,
        count: u32,
    },
}

impl Action {
    /// Returns the group policy in this action, if any. `Command::encode` uses it to encode the
    /// policy's GDOI settings separately.
    fn policy(&self) -> Option<&GroupPolicy> {
        match self {
            Self::PutGroup(policy) => Some(policy),
            Self::Rekey(rekey) => rekey.policy.as_deref(),
            _ => None,
        }
    }

    fn policy_mut(&mut self) -> Option<&mut GroupPolicy> {
        match self {
            Self::PutGroup(policy) => Some(policy),
            Self::Rekey(rekey) => rekey.policy.as_deref_mut(),
            _ => None,
        }
    }

    /// Returns the ID of the group that the action applies to.
    pub fn group_id(&self) -> Option<u32> {
        Some(match self {
            Self::Tick => return None,
            Self::PutGroup(policy) => policy.group_id,
            Self::SetSigningKey(change) => change.group_id,
            Self::Register(register) => register.group_id,
            Self::Rekey(rekey) => rekey.group_id,
            Self::DeleteGroup { group_id }
            | Self::RemoveMembers { group_id, .. }
            | Self::Admit { group_id, .. }
            | Self::Delivered { group_id, .. }
            | Self::SetSenderIdsAside { group_id, .. } => *group_id,
        })
    }
}

/// Parameters of [`Action::SetSigningKey`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SetSigningKey {
    pub group_id: u32,
    pub label: String,
    /// Signature algorithm of the key.
    pub algorithm: SignatureAlgorithm,
    /// The private key as PKCS#8 DER.
    pub private_key: SecretBytes,
    /// The public key as a DER SubjectPublicKeyInfo.
    pub public_key: Vec<u8>,
    /// Whether to overwrite the stored signing key if `label` already names another key.
    pub overwrite: bool,
}

/// Parameters of [`Action::Register`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RegisterParams {
    pub group_id: u32,
    pub identity: MemberIdentity,
    /// Additional names from the member's certificate, besides its identity. Some entries are not
    /// names but encode metadata, such as the certificate's expiry time.
    pub other_names: Vec<MemberIdentity>,
    /// Number of Sender-IDs requested. Zero for a receive-only member.
    pub sender_ids: u32,
    /// The key server address and port that the member contacted.
    pub local: SocketAddr,
    /// The member's address and port.
    pub remote: SocketAddr,
    /// Whether the member acknowledges rekeys.
    pub acknowledges: bool,
    pub acknowledgement_key: SecretBytes,
    /// Whether the member supports IKE fragmentation (RFC 7383).
    pub fragmentation: bool,
    /// SPIs of the traffic keys that are close to their traffic volume limit, as reported by the
    /// member.
    pub used_traffic_keys: Vec<DataSpi>,
    /// Random bytes for generating the keys on the member's path in the key tree.
    pub tree_entropy: SecretBytes,
    /// Name of the key server that handles the registration.
    pub key_server: String,
}

/// The reason for a rekey. The names are stable, because they appear in status, metrics and the
/// audit log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RekeyReason {
    /// The group gets its first keys; nothing is sent.
    Established,
    /// A scheduled traffic key rotation.
    TrafficKey,
    /// An early traffic key rotation, because a member has almost reached the key's volume limit.
    TrafficKeyVolume,
    /// The key encryption key is replaced.
    KeyEncryptionKey,
    Policy,
    /// The signing key changes.
    SigningKey,
    /// An administrator requested the rekey.
    Triggered,
    /// An administrator requested a rekey that also deletes all old keys.
    Replaced,
    /// First step of an eviction: replaces the key encryption key.
    Eviction,
    /// Second step of an eviction: replaces the traffic keys.
    EvictionTrafficKeys,
    /// The group restarts with new keys and Sender-IDs (a new epoch). All members must re-register.
    Epoch,
}

impl RekeyReason {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Established => "Established",
            Self::TrafficKey => "TrafficKey",
            Self::TrafficKeyVolume => "TrafficKeyVolume",
            Self::KeyEncryptionKey => "KeyEncryptionKey",
            Self::Policy => "Policy",
            Self::SigningKey => "SigningKey",
            Self::Triggered => "Triggered",
            Self::Replaced => "Replaced",
            Self::Eviction => "Eviction",
            Self::EvictionTrafficKeys => "EvictionTrafficKeys",
            Self::Epoch => "Epoch",
        }
    }
}

/// The state that a rekey expects. The rekey is rejected if the state has changed since the rekey
/// was built.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RekeyPrecondition {
    /// The group's generation, a counter of key and policy changes.
    pub generation: u64,
    /// Number of SPIs allocated so far across all groups.
    pub spis_allocated: u64,
    /// The expected value of the LKH key tree's Key ID counter. Every new key in the tree advances
    /// the counter, so a mismatch means that the tree changed after the rekey was built.
    ///
    /// `None` if the rekey neither changes the tree nor wraps keys with it.
    pub next_key_id: Option<u32>,
}

/// Parameters of [`Action::Rekey`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Rekey {
    pub group_id: u32,
    /// The expected state. The rekey is rejected if the actual state differs.
    pub expected: RekeyPrecondition,
    pub reason: RekeyReason,
    /// The new policy that takes effect with this rekey, if any.
    pub policy: Option<Box<GroupPolicy>>,
    /// Security associations that this rekey adds. Existing SAs are kept if the policy still
    /// contains them.
    pub new_associations: Vec<NewSecurityAssociation>,
    /// The Rekey SA that replaces the current one.
    pub rekey_sa: Option<NewRekeySa>,
    pub traffic_keys: Vec<NewTrafficKey>,
    /// Not-yet-active traffic keys that get a new activation time.
    pub rescheduled: Vec<RescheduledKey>,
    /// SPIs and deletion times of the traffic keys to delete before they expire.
    pub retired: Vec<(DataSpi, LogTime)>,
    /// Whether the next signing key becomes the active signing key. This rekey's message is still
    /// signed with the old key.
    pub adopts_signing_key: bool,
    /// The rekey message to send to the members, or `None` if the group has no Rekey SA yet.
    pub message: Option<RekeyDatagrams>,
}

impl Rekey {
    /// Returns the members that this rekey excludes from the group.
    pub(crate) fn excluded_members(&self) -> impl Iterator<Item = &ExcludedMember> {
        self.rekey_sa.iter().flat_map(|sa| &sa.excluded)
    }

    /// Returns whether this rekey creates the traffic key with `spi`.
    pub(crate) fn adds_traffic_key(&self, spi: DataSpi) -> bool {
        self.traffic_keys.iter().any(|key| key.spi == spi)
    }
}

/// A security association created by a rekey.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSecurityAssociation {
    pub number: u16,
    /// Name of the security association in the policy.
    pub name: String,
}

/// A Rekey SA created by a rekey.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewRekeySa {
    pub spi: RekeySaSpi,
    /// GSK_e ‖ GSK_w, optionally followed by the GDOI KEKs. See [`crate::keying_material`].
    pub keying_material: SecretBytes,
    /// The time at which the Rekey SA expires. It must be replaced before then.
    pub ends: LogTime,
    /// The members that do not get the new key and so drop out of the group. The first of them is
    /// evicted, meaning banned from registering again. The others may rejoin.
    pub excluded: Vec<ExcludedMember>,
    /// The key tree update that locks out the excluded members.
    pub tree: Option<TreeUpdate>,
}

impl NewRekeySa {
    /// Returns the Rekey SA's initial state, with `time` as its start time.
    pub(crate) fn to_rekey_sa(&self, time: LogTime) -> RekeySa {
        RekeySa {
            spi: self.spi,
            keying_material: self.keying_material.clone(),
            next_message_id: 0,
            began: time,
            ends: self.ends,
        }
    }
}

/// A member that a rekey removes from the group.
///
/// The member is still sent one copy of the rekey. A well-behaved member detects its removal from
/// that copy and stops immediately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExcludedMember {
    pub registration_id: u64,
    /// The key server address and port that the member used to register.
    pub local: SocketAddr,
    /// The member's last known address.
    pub remote: SocketAddr,
}

impl From<&Member> for ExcludedMember {
    fn from(member: &Member) -> Self {
        Self { registration_id: member.registration_id, local: member.local, remote: member.remote }
    }
}

/// A traffic encryption key created by a rekey.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewTrafficKey {
    /// Numeric ID of the key's security association.
    pub association: u16,
    /// IP version: 4 or 6.
    pub family: u8,
    pub spi: DataSpi,
    pub keying_material: SecretBytes,
    /// The time at which senders start to use the key.
    pub activates: LogTime,
    /// The time at which the key expires.
    pub ends: LogTime,
}

/// New activation and expiry times for a traffic key that is not active yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RescheduledKey {
    pub spi: DataSpi,
    /// The time at which senders start to use the key.
    pub activates: LogTime,
    /// The time at which the key expires.
    pub ends: LogTime,
}

/// The ready-to-send datagrams of a rekey: a GSA_REKEY, plus a GROUPKEY-PUSH if the group enables
/// GDOI.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RekeyDatagrams {
    /// SPI of the Rekey SA that protects the datagrams.
    pub spi: RekeySaSpi,
    /// Message ID of the GSA_REKEY. The GROUPKEY-PUSH sequence number is this value plus one.
    ///
    /// A rekey that resets all keys after a possible state rollback is sent with
    /// [`RESET_MESSAGE_ID`](gikev2::rekey::RESET_MESSAGE_ID) instead.
    pub message_id: u32,
    /// The datagrams, without non-ESP marker.
    pub datagrams: Vec<Vec<u8>>,
}

impl RekeyDatagrams {
    /// Returns the GDOI datagrams if `gdoi` is set, and the G-IKEv2 datagrams otherwise.
    pub fn datagrams_for_protocol(&self, gdoi: bool) -> impl Iterator<Item = &Vec<u8>> {
        let datagrams = self.datagrams.iter();
        datagrams.filter(move |datagram| gdoi::wire::is_gdoi_message(datagram) == gdoi)
    }

    /// Returns whether the GSA_REKEY is split into IKE fragments (RFC 9838 §2.4.1.2).
    pub fn is_fragmented(&self) -> bool {
        self.datagrams_for_protocol(false).nth(1).is_some()
    }
}
