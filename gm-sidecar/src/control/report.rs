//! The state of a member as people and programs read it. It holds no key.

use std::collections::BTreeMap;
use std::time::Duration;

use crds::member_config::KeyProtocol;
use gm_core::ip::Family;
use gm_core::member::{KeyPhase, MembershipStatus};
use gm_core::sad::WindowUsage;
use serde::{Deserialize, Serialize};

use super::access_list::AccessEntryReport;
use super::offenders::OffenderReport;
use crate::datapath::{SaStatistics, Totals};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// Name of the member.
    pub name: String,
    /// Version of the program.
    pub version: String,
    /// Seconds since start.
    pub uptime_seconds: u64,
    /// Whether keys, receive path and firewall rules are in place.
    pub ready: bool,
    /// What is missing, when not ready.
    pub not_ready: Option<String>,
    pub guard: GuardReport,
    pub device: DeviceReport,
    /// Protected interfaces that carry no multicast.
    #[serde(default)]
    pub without_multicast: Vec<String>,
    pub packets: PacketReport,
    /// The same for each queue of the packet path.
    #[serde(default)]
    pub queues: Vec<PacketReport>,
    /// Dropped packets of the packet path, by reason; reasons without drops are left out.
    pub drops: BTreeMap<String, u64>,
    /// What anti-replay remembers of senders.
    #[serde(default)]
    pub replay_windows: ReplayWindowReport,
    /// The merged access list, first match first.
    #[serde(default)]
    pub access_list: Vec<AccessEntryReport>,
    /// The groups, in order of precedence.
    pub groups: Vec<GroupReport>,
}

/// State of the kernel's firewall rules.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GuardReport {
    /// Whether the rules are in force.
    pub installed: bool,
    /// Whether everything not allowed is dropped, because a group was never joined.
    pub closed: bool,
    /// Whether protected traffic may go unencrypted, because a group was never joined, and the member fails open or was
    /// running when the group was added.
    #[serde(default)]
    pub exposed: bool,
    /// Packets that went or came unencrypted for that reason, by direction.
    #[serde(default)]
    pub exposures: BTreeMap<String, u64>,
    /// Packets dropped, by rule.
    pub drops: BTreeMap<String, u64>,
    /// Packets that went or came unencrypted by an entry of the access list, by direction.
    #[serde(default)]
    pub bypassed: BTreeMap<String, u64>,
    /// Packets for addresses that a permit covers, from addresses that none covers, by direction: not encrypted.
    #[serde(default)]
    pub unmatched: BTreeMap<String, u64>,
    /// Source and destination of some of them.
    #[serde(default)]
    pub unmatched_examples: Vec<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeviceReport {
    pub name: String,
    /// MTU in octets.
    pub mtu: u16,
}

/// Packet totals since start.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PacketReport {
    /// Packets encrypted and sent.
    pub sent: u64,
    /// Octets of the inner packets among them.
    pub sent_octets: u64,
    /// Packets received and decrypted.
    pub received: u64,
    /// Octets of the inner packets among them.
    pub received_octets: u64,
}

/// What anti-replay remembers: a window for each sender and key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplayWindowReport {
    /// Windows there are now.
    pub kept: u64,
    /// Windows that made room for others since start.
    pub evicted: u64,
}

/// State of one group.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GroupReport {
    #[serde(rename = "groupID")]
    pub group_id: u32,
    /// What the key servers speak.
    #[serde(default)]
    pub protocol: KeyProtocol,
    /// Whether a key server has admitted us.
    pub registered: bool,
    /// Key server of the last registration.
    pub key_server: Option<String>,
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
    #[serde(rename = "senderID")]
    pub sender_id: Option<u32>,
    pub pseudotime_milliseconds: Option<u64>,
    /// Revision of the group's policy.
    pub policy_revision: Option<u64>,
    /// Seconds until the newest Rekey SA ends.
    pub rekey_sa_remaining_seconds: Option<f64>,
    /// Message ID of the last accepted rekey.
    #[serde(rename = "lastRekeyMessageID")]
    pub last_rekey_message_id: Option<u32>,
    /// Seconds since the last accepted rekey.
    pub last_rekey_seconds: Option<f64>,
    pub registrations: u64,
    pub failed_attempts: u64,
    /// The last failure since the last success.
    pub last_error: Option<String>,
    /// What kind of failure that was, as one CamelCase word.
    #[serde(default)]
    pub last_failure: Option<String>,
    /// Why the member is not registered or has no keys, as one CamelCase word.
    #[serde(default)]
    pub reason: Option<String>,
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
    pub spi: String,
    /// Number of the security association.
    pub association: u16,
    /// 4 or 6.
    pub ip_version: u8,
    pub algorithm: String,
    /// Largest accepted difference of pseudotimes; absent when packets carry none.
    #[serde(default)]
    pub time_window_milliseconds: Option<u64>,
    /// `staged`, `active` or `retiring`.
    pub phase: String,
    /// Seconds until senders use it.
    pub activates_in_seconds: f64,
    /// Seconds until senders stop using it.
    pub stops_in_seconds: f64,
    /// Seconds until nobody accepts it.
    pub remaining_seconds: f64,
    /// Packets we sent with it.
    pub sent_packets: u64,
    /// Inner octets we sent with it.
    pub sent_octets: u64,
    /// Packets we received with it.
    pub received_packets: u64,
    /// Inner octets we received with it.
    pub received_octets: u64,
}

impl PacketReport {
    /// From totals of the packet path.
    pub fn new(totals: &Totals) -> Self {
        Self {
            sent: totals.sent_packets,
            sent_octets: totals.sent_octets,
            received: totals.received_packets,
            received_octets: totals.received_octets,
        }
    }
}

impl From<WindowUsage> for ReplayWindowReport {
    fn from(usage: WindowUsage) -> Self {
        Self {
            kept: usage.kept as u64,
            evicted: usage.evicted,
        }
    }
}

impl GroupReport {
    /// From the membership's state, the packet path's totals per SA, and whose packets were dropped last.
    pub fn new(
        status: &MembershipStatus,
        statistics: &[SaStatistics],
        last_offenders: Vec<OffenderReport>,
    ) -> Self {
        let seconds = |duration: Option<Duration>| duration.map(|d| d.as_secs_f64());
        Self {
            group_id: status.group_id,
            protocol: status.protocol,
            registered: status.registered,
            key_server: status.key_server.map(|address| address.to_string()),
            key_server_identity: status.key_server_identity.clone(),
            proposals: status.proposals.clone(),
            proposal: status.proposal.clone(),
            registered_seconds: seconds(status.registered_for),
            next_registration_seconds: seconds(status.next_registration),
            sends_encrypted: status.sends_encrypted,
            sender_id: status.sender_id,
            pseudotime_milliseconds: status.pseudotime_ms,
            policy_revision: status.policy_revision,
            rekey_sa_remaining_seconds: seconds(status.rekey_sa_remaining),
            last_rekey_message_id: status.last_rekey.map(|(message_id, _)| message_id),
            last_rekey_seconds: seconds(status.last_rekey.map(|(_, since)| since)),
            registrations: status.registrations,
            failed_attempts: status.failed_attempts,
            last_error: status.last_error.clone(),
            last_failure: status.last_failure.map(str::to_owned),
            reason: status.reason.map(str::to_owned),
            rekeys_accepted: status.rekeys_accepted,
            rekeys_repeated: status.rekeys_repeated,
            rekeys_refused: status
                .rekeys_refused
                .iter()
                .map(|(label, count)| ((*label).to_owned(), *count))
                .collect(),
            traffic_keys: status
                .traffic_keys
                .iter()
                .map(|key| {
                    let used = statistics.iter().find(|used| used.spi == key.spi);
                    let count = |read: fn(&SaStatistics) -> u64| used.map_or(0, read);
                    TrafficKeyReport {
                        spi: key.spi.to_string(),
                        association: key.association,
                        ip_version: match key.family {
                            Family::V4 => 4,
                            Family::V6 => 6,
                        },
                        algorithm: format!("{:?}", key.algorithm),
                        time_window_milliseconds: key
                            .anti_replay
                            .time_window
                            .and_then(|window| u64::try_from(window.as_millis()).ok()),
                        phase: phase(key.phase).to_owned(),
                        activates_in_seconds: key.activates_in.as_secs_f64(),
                        stops_in_seconds: key.stops_in.as_secs_f64(),
                        remaining_seconds: key.remaining.as_secs_f64(),
                        sent_packets: count(|used| used.sent_packets),
                        sent_octets: count(|used| used.sent_octets),
                        received_packets: count(|used| used.received_packets),
                        received_octets: count(|used| used.received_octets),
                    }
                })
                .collect(),
            rules: status.rules.clone(),
            last_offenders,
        }
    }
}

/// The word for a phase in status and metrics.
pub(crate) fn phase(phase: KeyPhase) -> &'static str {
    match phase {
        KeyPhase::Staged => "staged",
        KeyPhase::Active => "active",
        KeyPhase::Retiring => "retiring",
    }
}
