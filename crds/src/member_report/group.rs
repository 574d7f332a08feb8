//! Per-group status that a member serves on its control socket. All times are relative to the time
//! of the query. Key material is never included.
//!
//! The data path supplies the packet counters and the source addresses of dropped packets.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::member_config::KeyProtocol;

/// State of one group.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GroupReport {
    /// Numeric ID of the group.
    #[serde(rename = "groupID")]
    pub group_id: u32,
    /// The key management protocol of the key servers.
    #[serde(default)]
    pub protocol: KeyProtocol,
    /// Whether the member is registered. Becomes false if the key server removes the member from
    /// the group.
    pub registered: bool,
    /// Key server of the last registration.
    pub key_server: Option<SocketAddr>,
    /// IKE identity of the key server that handled the last registration.
    pub key_server_identity: Option<String>,
    /// The proposals offered for registration in order of preference, such as
    /// `AES256GCM-SHA384-X25519MLKEM768`.
    #[serde(default)]
    pub proposals: Vec<String>,
    /// The proposal negotiated in the last registration.
    #[serde(default)]
    pub proposal: Option<String>,
    /// Seconds since the last registration.
    pub registered_seconds: Option<f64>,
    /// Seconds until the member is scheduled to register again.
    pub next_registration_seconds: Option<f64>,
    /// Whether the member encrypts outbound traffic.
    pub sends_encrypted: bool,
    /// The Sender-ID that the key server assigned.
    #[serde(rename = "senderID")]
    pub sender_id: Option<u32>,
    /// The member's estimate of the pseudotime, a clock that the group shares for time-based
    /// anti-replay.
    pub pseudotime_milliseconds: Option<u64>,
    /// Revision of the policy in effect.
    pub policy_revision: Option<u64>,
    /// Seconds until the newest Rekey SA expires.
    pub rekey_sa_remaining_seconds: Option<f64>,
    /// Message ID of the last accepted rekey.
    #[serde(rename = "lastRekeyMessageID")]
    pub last_rekey_message_id: Option<u32>,
    /// Seconds since the last accepted rekey.
    pub last_rekey_seconds: Option<f64>,
    /// Number of successful registrations.
    pub registrations: u64,
    /// Number of failed registration attempts.
    pub failed_attempts: u64,
    /// The most recent registration error. Cleared by a successful registration.
    pub last_error: Option<String>,
    /// The category of `last_error`, as one CamelCase word.
    #[serde(default)]
    pub last_failure: Option<String>,
    /// CamelCase reason why the member is unregistered or has no keys. Absent if the member is
    /// healthy.
    #[serde(default)]
    pub reason: Option<String>,
    /// Number of accepted rekeys.
    pub rekeys_accepted: u64,
    /// Number of duplicate rekey messages received.
    pub rekeys_repeated: u64,
    /// Number of rejected rekeys, by cause.
    pub rekeys_refused: BTreeMap<String, u64>,
    /// The traffic keys (TEKs), in the order in which senders use them.
    pub traffic_keys: Vec<TrafficKeyReport>,
    /// The group's access list in evaluation order.
    pub rules: Vec<String>,
    /// The senders whose packets were recently dropped, most recent first.
    #[serde(default)]
    pub last_offenders: Vec<DropSourceReport>,
}

/// State of one TEK.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TrafficKeyReport {
    /// The SPI, formatted for display.
    pub spi: String,
    /// Numeric ID of the security association that uses this key.
    pub association: u16,
    /// IP version: 4 or 6.
    pub ip_version: u8,
    /// Name of the encryption algorithm.
    pub algorithm: String,
    /// Size of the time-based anti-replay window, in milliseconds. Absent if packets carry no
    /// timestamp.
    #[serde(default)]
    pub time_window_milliseconds: Option<u64>,
    /// Current phase of the key.
    pub phase: KeyPhase,
    /// Seconds until senders start using the key.
    pub activates_in_seconds: f64,
    /// Seconds until senders stop using the key.
    pub stops_in_seconds: f64,
    /// Seconds until receivers stop accepting the key.
    pub remaining_seconds: f64,
    /// Packets sent with this key.
    pub sent_packets: u64,
    /// Bytes sent with this key, measured before encapsulation.
    pub sent_octets: u64,
    /// Packets received with this key.
    pub received_packets: u64,
    /// Bytes received with this key, measured after decapsulation.
    pub received_octets: u64,
}

/// The lifecycle phase of a TEK.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KeyPhase {
    /// The key is used for receiving but not yet for sending.
    #[default]
    Staged,
    /// The key is used for both sending and receiving.
    Active,
    /// The key is still used for receiving but no longer for sending.
    Retiring,
}

/// A sender whose packets were dropped because they were replayed, were unencrypted, or had a
/// timestamp outside the anti-replay window.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DropSourceReport {
    /// Source IP address.
    pub source: String,
    /// Name of the pod or node that owns the source address. Filled in by `kubectl getvpn`, not by
    /// the member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_name: Option<String>,
    /// The Sender-ID of the last dropped packet. Absent for unencrypted packets.
    #[serde(rename = "senderID")]
    pub sender_id: Option<u32>,
    /// The drop reason: `too_old`, `too_new`, `replayed` or `clear`.
    pub reason: String,
    /// Number of dropped packets.
    pub packets: u64,
    /// Seconds since the last dropped packet.
    pub last_seen_seconds: u64,
}
