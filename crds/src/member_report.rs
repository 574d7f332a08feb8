//! Status report of a member. The report contains no key material.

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
    /// Reason the member is not ready.
    pub not_ready: Option<String>,
    /// State of the firewall rules.
    pub guard: FirewallReport,
    /// The TUN device.
    pub device: DeviceReport,
    /// Protected interfaces that carry no multicast.
    #[serde(default)]
    pub without_multicast: Vec<String>,
    /// Packet totals of all queues.
    pub packets: PacketReport,
    /// Packet totals per data path queue.
    #[serde(default)]
    pub queues: Vec<PacketReport>,
    /// Packets dropped by the data path, by reason. Reasons with no drops are omitted.
    pub drops: BTreeMap<String, u64>,
    /// Usage of the per-sender anti-replay windows.
    #[serde(default)]
    pub replay_windows: ReplayWindowReport,
    /// The merged access list, in evaluation order.
    #[serde(default)]
    pub access_list: Vec<AccessEntryReport>,
    /// The groups, in order of precedence.
    pub groups: Vec<GroupReport>,
}

/// State of the kernel's firewall rules.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FirewallReport {
    /// Whether the firewall rules are installed.
    pub installed: bool,
    /// Whether the firewall drops all traffic that is not explicitly allowed, because a group has
    /// never been joined.
    pub closed: bool,
    /// Whether protected traffic may pass unencrypted because a group has never been joined. This
    /// happens if the member fails open or the group was added at run time.
    #[serde(default)]
    pub exposed: bool,
    /// Packets that passed unencrypted because a group had never been joined, by direction.
    #[serde(default)]
    pub exposures: BTreeMap<String, u64>,
    /// Packets dropped, by rule.
    pub drops: BTreeMap<String, u64>,
    /// Packets that an access list entry allowed to pass unencrypted, by direction.
    #[serde(default)]
    pub bypassed: BTreeMap<String, u64>,
    /// Unencrypted packets that match a permit rule's destination but no permit rule's source, by
    /// direction.
    #[serde(default)]
    pub unmatched: BTreeMap<String, u64>,
    /// Sample source and destination addresses of the packets counted in `unmatched`.
    #[serde(default)]
    pub unmatched_examples: Vec<String>,
}

/// The member's TUN device.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeviceReport {
    /// Interface name.
    pub name: String,
    /// MTU in bytes.
    pub mtu: u16,
}

/// Packet totals since start.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PacketReport {
    /// Packets encrypted and sent.
    pub sent: u64,
    /// Bytes sent, counting only the inner packets.
    pub sent_octets: u64,
    /// Packets received and decrypted.
    pub received: u64,
    /// Bytes received, counting only the inner packets.
    pub received_octets: u64,
}

/// Usage of the anti-replay windows. There is one window per sender and key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplayWindowReport {
    /// Current number of anti-replay windows.
    pub kept: u64,
    /// Number of anti-replay windows evicted since start.
    pub evicted: u64,
}

/// Entry of the merged access list. The first entry that matches a packet applies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AccessEntryReport {
    /// Position in the access list, starting at 1.
    pub number: usize,
    /// Source of the entry: `local` for the member's own configuration, otherwise the group.
    pub origin: String,
    /// Action applied to matching packets.
    pub action: String,
    /// The traffic selector, formatted for display.
    pub flow: String,
}
