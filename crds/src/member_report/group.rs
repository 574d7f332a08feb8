//! What a member shows of each group, as its control socket sends it: times relative to the moment of asking, never a key.
//!
//! Counts of packets and their senders are the packet path's: the process fills them in.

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
    /// What the key servers speak.
    #[serde(default)]
    pub protocol: KeyProtocol,
    /// Whether a key server has admitted us, and none has put us out since.
    pub registered: bool,
    /// Key server of the last registration.
    pub key_server: Option<SocketAddr>,
    /// IKE identity of that key server.
    pub key_server_identity: Option<String>,
    /// What we offer for registrations, the preferred one first, as in `AES256GCM-SHA384-X25519MLKEM768`.
    #[serde(default)]
    pub proposals: Vec<String>,
    /// What protected the last registration, if that was by G-IKEv2.
    #[serde(default)]
    pub proposal: Option<String>,
    /// Seconds since the last registration.
    pub registered_seconds: Option<f64>,
    /// Seconds until the next registration that is foreseen.
    pub next_registration_seconds: Option<f64>,
    /// Whether we encrypt what we send.
    pub sends_encrypted: bool,
    /// The Sender-ID that the key server assigned.
    #[serde(rename = "senderID")]
    pub sender_id: Option<u32>,
    /// The member's estimate of the group's pseudotime.
    pub pseudotime_milliseconds: Option<u64>,
    /// Revision of the policy in effect.
    pub policy_revision: Option<u64>,
    /// Seconds until the newest Rekey SA ends.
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
    /// The last failure since the last success.
    pub last_error: Option<String>,
    /// What kind of failure that was, as one CamelCase word.
    #[serde(default)]
    pub last_failure: Option<String>,
    /// Why the member is not registered or has no keys, as one CamelCase word; absent when all is well.
    #[serde(default)]
    pub reason: Option<String>,
    /// Number of accepted rekeys.
    pub rekeys_accepted: u64,
    /// Copies of accepted rekeys.
    pub rekeys_repeated: u64,
    /// Rekeys refused, by cause.
    pub rekeys_refused: BTreeMap<String, u64>,
    /// The traffic keys (TEKs), in order of use.
    pub traffic_keys: Vec<TrafficKeyReport>,
    /// The group's access list, first match first.
    pub rules: Vec<String>,
    /// Whose packets were dropped last, the latest first.
    #[serde(default)]
    pub last_offenders: Vec<OffenderReport>,
}

/// State of one TEK.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TrafficKeyReport {
    /// The SPI, formatted for display.
    pub spi: String,
    /// Number of the security association.
    pub association: u16,
    /// 4 or 6.
    pub ip_version: u8,
    /// Name of the encryption algorithm.
    pub algorithm: String,
    /// Largest accepted difference of pseudotimes; absent when packets carry none.
    #[serde(default)]
    pub time_window_milliseconds: Option<u64>,
    /// Current phase of the key.
    pub phase: KeyPhase,
    /// Seconds until senders use it.
    pub activates_in_seconds: f64,
    /// Seconds until senders stop using it.
    pub stops_in_seconds: f64,
    /// Seconds until nobody accepts it.
    pub remaining_seconds: f64,
    /// Packets sent with this key.
    pub sent_packets: u64,
    /// Inner octets we sent with it.
    pub sent_octets: u64,
    /// Packets received with this key.
    pub received_packets: u64,
    /// Inner octets we received with it.
    pub received_octets: u64,
}

/// Where a TEK is in its life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KeyPhase {
    /// Accepted, not yet used for sending.
    #[default]
    Staged,
    /// Accepted and used for sending.
    Active,
    /// Accepted, not used for sending any more.
    Retiring,
}

/// A source of packets that were dropped because they were repeated, outside the time window, or unencrypted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OffenderReport {
    /// Source IP address.
    pub source: String,
    /// The pod or node that has this address. Members omit it, and `kubectl getvpn` fills it in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_name: Option<String>,
    /// The Sender-ID of the last of them; unencrypted packets have none.
    #[serde(rename = "senderID")]
    pub sender_id: Option<u32>,
    /// What was wrong: `too_old`, `too_new`, `replayed` or `clear`.
    pub reason: String,
    /// How many there were.
    pub packets: u64,
    /// Seconds since the last dropped packet.
    pub last_seen_seconds: u64,
}
