//! The state of a member as people and programs read it. It holds no key.

mod group;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use group::{GroupReport, KeyPhase, OffenderReport, TrafficKeyReport};

/// The output of `gm-sidecar status --output json`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// Name of the member.
    pub name: String,
    /// Version of the member's binary.
    pub version: String,
    /// Seconds since the process started.
    pub uptime_seconds: u64,
    /// Whether keys, receive path and firewall rules are in place.
    pub ready: bool,
    /// What is missing, when not ready.
    pub not_ready: Option<String>,
    /// State of the firewall rules.
    pub guard: GuardReport,
    /// The TUN device.
    pub device: DeviceReport,
    /// Protected interfaces that carry no multicast.
    #[serde(default)]
    pub without_multicast: Vec<String>,
    /// Packet totals of all queues.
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

/// The member's TUN device.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeviceReport {
    /// Interface name.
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

/// One entry of the merged list; the first that matches a packet decides.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AccessEntryReport {
    /// Its place, from 1.
    pub number: usize,
    /// `local` for the member's own list, or the group whose list it is from.
    pub origin: String,
    /// What becomes of the flow.
    pub action: String,
    /// The traffic selector, formatted for display.
    pub flow: String,
}
