//! Status of a key server, its groups and their members. Never contains key material.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// Role of a key server in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum ServerRole {
    /// The Raft leader. Generates keys and sends rekeys.
    Primary,
    /// A key server that follows a known primary. Handles member registrations.
    Secondary,
    /// A key server that cannot reach a Raft quorum and therefore generates no keys. It still
    /// registers members if the group's policy allows that. These members receive the last
    /// committed keys.
    NoQuorum,
}

/// Response to `GET /v1/status`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct ServerStatus {
    /// Name of this key server.
    pub name: String,
    /// Version of the key server binary.
    pub version: String,
    /// Whether this key server can store and serve a policy with pair keys.
    #[serde(default)]
    pub supports_pair_keys: bool,
    /// ID of the Raft cluster. Absent until this key server joins a cluster. The ID changes if the
    /// key servers lose their state and bootstrap a new cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub formation: Option<String>,
    /// Whether a Raft cluster has begun to add this key server, but has not finished.
    #[serde(default)]
    pub is_being_added: bool,
    /// Role of this key server.
    pub role: ServerRole,
    /// Name of the primary, when one is known.
    pub primary: Option<String>,
    /// Admin address (`host:port`) of the primary, when it is known.
    pub primary_admin_address: Option<String>,
    /// Raft term.
    pub term: u64,
    /// Index of the last applied log entry.
    pub applied_index: u64,
    /// All key servers in the cluster, sorted by name. Includes the responding key server.
    pub peers: Vec<PeerStatus>,
    /// Key servers that were recently rejected as Raft peers. They either hold another cluster's
    /// state or are missing from this server's configuration. Also lists current Raft peers that
    /// have been removed from the configuration.
    #[serde(default)]
    pub refused_peers: Vec<RefusedPeer>,
    /// All groups, sorted by name.
    pub groups: Vec<GroupStatus>,
    /// Whether the key server can restrict admin API clients to read-only access. Older versions
    /// give read-only clients full access.
    #[serde(default)]
    pub knows_readers: bool,
    /// Seconds since this process started.
    pub uptime_seconds: u64,
    /// Usage of the volume that holds the data directory; absent if the OS does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeStatus>,
}

/// Disk usage of a key server's data volume. The key server exits if the volume fills up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct VolumeStatus {
    /// Bytes available to the key server.
    pub free_octets: u64,
    /// Total size of the volume in bytes.
    pub size_octets: u64,
    /// Whether free space is low enough to need an administrator's attention.
    pub nearly_full: bool,
}

/// Status of a Raft peer, as seen by the responding key server.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct PeerStatus {
    /// Name of the peer.
    pub name: String,
    /// Raft address of the peer (`host:port`).
    pub address: String,
    /// Priority of the peer, 1 to 100. The peer with the highest priority is preferred as primary.
    pub priority: u8,
    /// Whether the peer is a Raft voter. A non-voter (learner) only handles member registrations.
    pub voter: bool,
    /// Whether the peer is the primary (Raft leader).
    pub primary: bool,
    /// Whether the peer is reachable. Reported only by the primary (Raft leader).
    pub reachable: Option<bool>,
    /// Replication lag of the peer, in log entries. Reported only by the primary (Raft leader).
    pub lag: Option<u64>,
    /// Number of messages sent to the peer since the responding key server started.
    #[serde(default)]
    pub messages_sent: u64,
    /// Number of messages received from the peer since the responding key server started.
    #[serde(default)]
    pub messages_received: u64,
    /// Total bytes of the messages sent to the peer.
    #[serde(default)]
    pub octets_sent: u64,
    /// Total bytes of the messages received from the peer.
    #[serde(default)]
    pub octets_received: u64,
}

/// An identity that was evicted from a group and is barred from registering.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct EvictedIdentity {
    /// The evicted member's IKE identity, as shown in the member list.
    pub identity: String,
    /// Machine-readable form of `identity`, with certificate subjects in DER so that nothing is
    /// lost. An eviction request accepts this form even if the identity has never registered.
    pub exact: String,
}

/// A key server that was rejected as a Raft peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct RefusedPeer {
    /// Name of the peer.
    pub name: String,
    /// Raft address of the peer (`host:port`).
    pub address: String,
    /// Reason why the peer was rejected. If the peer holds another cluster's state, the text lists
    /// the signing keys that differ between the two key servers.
    pub reason: String,
}

/// State of one group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct GroupStatus {
    /// Name of the group.
    pub name: String,
    /// Group ID. Sent as 4 bytes in the Group Identification (IDg) payload.
    pub group_id: u32,
    /// Number of times that all members were forced to re-register. This happens when the key
    /// servers' state is restored, or when the group runs out of Sender-IDs (per-sender IV
    /// prefixes).
    pub epoch: u64,
    /// Generation number of the group's keys. Every committed key change increments it.
    pub generation: u64,
    /// Revision number of the active group policy.
    pub policy_revision: u64,
    /// IKE proposals accepted for registration, in order of preference, such as
    /// `AES256GCM-SHA384-X25519MLKEM768`.
    #[serde(default)]
    pub proposals: Vec<String>,
    /// Metadata of the group's TEKs, including keys that are distributed but not yet active.
    pub traffic_keys: Vec<TrafficKeyStatus>,
    /// The Rekey SA, when the group has one.
    pub rekey_sa: Option<RekeySaStatus>,
    /// Time until the next planned rekey, in milliseconds.
    pub next_rekey_ms: Option<u64>,
    /// Time until one of the group's SAs runs out of valid keys, in milliseconds.
    #[serde(default)]
    pub keys_left_ms: Option<u64>,
    /// Time by which the scheduled rekey is overdue, in milliseconds.
    #[serde(default)]
    pub rekey_overdue_ms: u64,
    /// Reason for the next scheduled rekey.
    pub next_rekey_reason: Option<String>,
    /// The most recent rekey, if any.
    pub last_rekey: Option<LastRekeyStatus>,
    /// Number of rekeys sent since the group was created, by cause.
    pub rekeys: RekeyCounts,
    /// Number of currently registered members.
    pub members: u32,
    /// Number of Sender-IDs (per-sender IV prefixes) allocated so far. The count restarts whenever
    /// all members are forced to re-register.
    pub sender_ids_used: u64,
    /// Number of Sender-IDs (per-sender IV prefixes) that the group can allocate before all members
    /// must re-register. Excludes the IDs that key servers reserve for use without a Raft quorum.
    pub sender_ids_capacity: u64,
    /// Number of Sender-IDs (per-sender IV prefixes) that this key server holds in reserve. The
    /// reserve lets it register members while it has no Raft quorum.
    #[serde(default)]
    pub sender_ids_set_aside: u32,
    /// Number of members that registered while this key server had no Raft quorum. Excludes members
    /// that have since re-registered.
    #[serde(default)]
    pub members_without_quorum: u32,
    /// The group's pseudotime, in milliseconds. Pseudotime is the shared clock that members use for
    /// time-based anti-replay. It is 0 until the first member registers.
    pub pseudotime_ms: u64,
    /// The key that signs rekeys; `None` until it is generated or imported.
    pub signing_key: Option<SigningKeyStatus>,
    /// The next key for signing rekeys. It becomes active once all members have received its public
    /// key.
    #[serde(default)]
    pub next_signing_key: Option<SigningKeyStatus>,
    /// GDOI status; absent if the group does not admit GDOI members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gdoi: Option<GdoiStatus>,
}

/// Status of a group that admits GDOI members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct GdoiStatus {
    /// Number of registered members that use GDOI.
    pub members: u32,
    /// Security guarantees that the group gives up by accepting GDOI, the predecessor of G-IKEv2.
    /// Each entry describes one guarantee in a sentence.
    pub losses: Vec<String>,
}

/// Metadata of a TEK (Data-Security SA), without key material.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct TrafficKeyStatus {
    /// Name of the security association that the key belongs to.
    pub security_association: String,
    /// IP version: 4 or 6.
    pub address_family: u8,
    /// SPI in hexadecimal, 8 digits.
    pub spi: String,
    /// Ordinal number of the key. The first key of each security association has number 1.
    pub number: u64,
    /// Lifecycle state of the key.
    pub state: TrafficKeyState,
    /// Time until senders start using the key, in milliseconds; 0 if the key is already in use.
    pub activates_in_ms: u64,
    /// Time until the key expires, in milliseconds.
    pub lifetime_left_ms: u64,
}

/// Lifecycle state of a TEK.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum TrafficKeyState {
    /// Senders encrypt with this key.
    Current,
    /// The key has been distributed to members but is not in use yet.
    Staged,
    /// The key has been replaced. Receivers still accept it for a short time.
    Retiring,
}

/// Metadata of the Rekey SA (KEK), without key material.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct RekeySaStatus {
    /// SPI in hexadecimal, 32 digits.
    pub spi: String,
    /// Message ID of the next GSA_REKEY.
    pub next_message_id: u32,
    /// Time until the Rekey SA must be replaced, in milliseconds.
    pub lifetime_left_ms: u64,
}

/// Delivery status of the most recent rekey.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct LastRekeyStatus {
    /// Stable, machine-readable reason for the rekey.
    pub reason: String,
    /// Message ID of the rekey.
    pub message_id: u32,
    /// Commit time of the rekey, as UNIX time in milliseconds.
    pub committed_unix_ms: u64,
    /// Number of members that acknowledged the rekey. Reported only by the primary (Raft leader).
    pub acknowledged: Option<u32>,
    /// Number of members to which the rekey is addressed.
    pub addressed: u32,
    /// Whether delivery has finished: all members acknowledged, or the retransmissions are
    /// exhausted.
    pub complete: bool,
}

/// Number of rekeys since the group was created, by cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct RekeyCounts {
    /// Number of scheduled TEK rotations.
    pub traffic_key: u64,
    /// Number of KEK rotations, whether scheduled or requested.
    pub key_encryption_key: u64,
    /// Rekeys caused by a policy change.
    pub policy: u64,
    /// Rekeys requested by an administrator.
    pub triggered: u64,
    /// Number of rekeys caused by evicting a member. Each eviction sends two rekey messages.
    pub eviction: u64,
    /// Number of rekeys that forced all members to re-register.
    pub epoch: u64,
}

/// Public metadata of the key that signs rekeys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct SigningKeyStatus {
    /// Label of the key.
    pub label: String,
    /// Signature algorithm: `RSASSA-PSS 3072` or `Ed25519`.
    pub algorithm: String,
    /// Hash of the SubjectPublicKeyInfo, formatted as `sha256:<hex>`.
    pub fingerprint: String,
}

/// An entry in the member list.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct MemberRow {
    /// The member's IKE identity with a type prefix, for example `FQDN:m-1.member.getvpn`.
    pub identity: String,
    /// Registration ID in hexadecimal, 16 digits.
    pub registration_id: String,
    /// Address to which the member's rekeys are sent.
    pub address: SocketAddr,
    /// Name of the key server that the member registered with.
    pub key_server: String,
    /// The member's Sender-IDs; empty for a receive-only member.
    pub sender_ids: Vec<u32>,
    /// Registration time, as UNIX time in milliseconds.
    pub registered_unix_ms: u64,
    /// Time of the last rekey acknowledgement, as UNIX time in milliseconds. Reported only by the
    /// primary.
    pub last_acknowledgement_unix_ms: Option<u64>,
    /// Number of consecutive rekeys that the member did not acknowledge.
    pub missed_rekeys: u32,
    /// Whether the member supports rekey acknowledgements.
    pub acknowledges: bool,
    /// Liveness of the member, inferred from rekey acknowledgements.
    #[serde(default)]
    pub activity: MemberActivity,
    /// Software version reported by the member, if any.
    pub version: Option<String>,
    /// Whether the member uses GDOI; omitted for G-IKEv2 members.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub gdoi: bool,
}

constructors! {
    ServerStatus(name: impl Into<String>, role: ServerRole) {
        version, supports_pair_keys, formation, is_being_added, primary, primary_admin_address, term,
        applied_index, peers, refused_peers, groups, knows_readers, uptime_seconds, volume,
    }
    VolumeStatus(free_octets: u64) { size_octets, nearly_full }
    PeerStatus(name: impl Into<String>) {
        address, priority, voter, primary, reachable, lag, messages_sent, messages_received,
        octets_sent, octets_received,
    }
    EvictedIdentity(identity: impl Into<String>) { exact }
    RefusedPeer(name: impl Into<String>) { address, reason }
    GroupStatus(name: impl Into<String>) {
        group_id, epoch, generation, policy_revision, proposals, traffic_keys, rekey_sa,
        next_rekey_ms, keys_left_ms, rekey_overdue_ms, next_rekey_reason, last_rekey, rekeys,
        members, sender_ids_used, sender_ids_capacity, sender_ids_set_aside,
        members_without_quorum, pseudotime_ms, signing_key, next_signing_key, gdoi,
    }
    GdoiStatus(members: u32) { losses }
    TrafficKeyStatus(security_association: impl Into<String>, state: TrafficKeyState) {
        address_family, spi, number, activates_in_ms, lifetime_left_ms,
    }
    RekeySaStatus(spi: impl Into<String>) { next_message_id, lifetime_left_ms }
    LastRekeyStatus(reason: impl Into<String>) {
        message_id, committed_unix_ms, acknowledged, addressed, complete,
    }
    SigningKeyStatus(label: impl Into<String>) { algorithm, fingerprint }
    MemberRow(identity: impl Into<String>, address: SocketAddr) {
        registration_id, key_server, sender_ids, registered_unix_ms, last_acknowledgement_unix_ms,
        missed_rekeys, acknowledges, activity, version, gdoi,
    }
}

/// Liveness of a member, inferred from rekey acknowledgements. Multicast rekeys are not
/// acknowledged, so they leave the liveness unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum MemberActivity {
    /// The member acknowledged the last rekey, or no rekey has occurred since it registered.
    Active,
    /// The member did not acknowledge the last rekey.
    Silent,
    /// Liveness is unknown because the member is not asked to acknowledge rekeys.
    #[default]
    Unknown,
}
