//! Status report of a member. The report contains no key material.

mod group;

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::feed::{DroppedFlow, FlowDirection};
use crate::member_config::Protocol;
pub use group::{DropSourceReport, GroupReport, KeyPhase, TrafficKeyReport};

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
    /// Whether the member is ready: it has keys, can receive packets and has installed its firewall
    /// rules.
    pub ready: bool,
    /// Reason the member is not ready.
    pub not_ready: Option<String>,
    /// The cause, if the pod's own routes or firewall cut it off from other members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cut_off: Option<String>,
    /// Seconds since the member lost the operator's feed. Absent while the feed is current, and for
    /// members without a feed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feed_stale_seconds: Option<u64>,
    /// Settings of a gateway or VM that are probably mistakes, each with its remedy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// State of the firewall rules.
    pub guard: FirewallReport,
    /// The TUN device.
    pub device: DeviceReport,
    /// Protected interfaces that do not support multicast.
    #[serde(default)]
    pub without_multicast: Vec<String>,
    /// Packet totals of all queues.
    pub packets: PacketTotals,
    /// Packet totals per data path queue.
    #[serde(default)]
    pub queues: Vec<PacketTotals>,
    /// Packets dropped by the data path, by reason. Reasons with no drops are omitted.
    pub drops: BTreeMap<String, u64>,
    /// The flows whose packets the firewall or the data path dropped last, the most recent first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recent_drops: Vec<DroppedFlow>,
    /// Usage of the per-sender anti-replay windows.
    #[serde(default)]
    pub replay_windows: ReplayWindowReport,
    /// The effective ACL, in evaluation order. Combines the member's local rules with the rules of
    /// all groups.
    #[serde(default)]
    pub access_list: Vec<AclEntryReport>,
    /// The groups, in order of precedence.
    pub groups: Vec<GroupReport>,
    /// The groups of the links to other clusters. The member is ready without them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<GroupReport>,
}

/// State of the kernel's firewall rules.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FirewallReport {
    /// Whether the firewall rules are installed.
    pub installed: bool,
    /// Whether the firewall is in fail-closed state and drops all traffic that is not explicitly
    /// allowed. That state ends once the member has registered with all of its groups.
    pub closed: bool,
    /// Whether a group's traffic passes unencrypted because the member has not yet registered with
    /// that group. This happens in fail-open mode, and for groups added at run time.
    #[serde(default)]
    pub exposed: bool,
    /// Number of packets that passed unencrypted because the member had not yet registered. Keyed
    /// by direction.
    #[serde(default)]
    pub exposures: BTreeMap<String, u64>,
    /// Number of dropped packets per firewall rule.
    pub drops: BTreeMap<String, u64>,
    /// Number of packets that the ACL exempted from encryption, by direction.
    #[serde(default)]
    pub bypassed: BTreeMap<String, u64>,
    /// Number of packets that matched the destination of an encryption (`permit`) rule but not its
    /// source. These packets passed unencrypted. Keyed by direction.
    #[serde(default)]
    pub unmatched: BTreeMap<String, u64>,
    /// Sample address pairs of packets that matched the destination of an encryption (`permit`)
    /// rule but not its source. These packets passed unencrypted.
    #[serde(default)]
    pub unmatched_examples: Vec<String>,
    /// Samples of the flows that a gateway or VM blocks because it has not registered yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub blocked: Vec<BlockedFlow>,
}

/// Packets that were dropped before the first registration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BlockedFlow {
    /// Whether the packets arrived or were about to leave.
    pub direction: FlowDirection,
    /// The remote address.
    pub peer: IpAddr,
    /// The IP protocol number.
    pub protocol: u8,
    /// The destination port, or 0 if the protocol has no ports.
    pub port: u16,
}

/// Formats a flow for display, for example as `IPv4 any -> 10.0.0.0/8 TCP destination port 22`.
/// Replaces protocol numbers with names, and shortens port ranges such as `22-22`.
pub fn format_flow(raw: &str) -> String {
    let mut words: Vec<String> = Vec::new();
    let mut rest = raw.split(' ').peekable();
    while let Some(word) = rest.next() {
        let next = rest.peek().copied().unwrap_or_default();
        let name = next.parse().ok().and_then(Protocol::name_of);
        match (word, name, next.split_once('-')) {
            ("protocol", Some(name), _) => {
                words.push(name.to_owned());
                rest.next();
            }
            ("ports", _, Some((first, last))) if first == last => {
                words.push(format!("port {first}"));
                rest.next();
            }
            _ => words.push(word.to_owned()),
        }
    }
    words.join(" ")
}

constructors! {
    BlockedFlow(direction: FlowDirection, peer: IpAddr, protocol: u8, port: u16) {}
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
pub struct PacketTotals {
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

/// An entry in the member's effective ACL. The first matching entry wins.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AclEntryReport {
    /// Position in the access list, starting at 1.
    pub number: usize,
    /// The group that the entry came from, or `local` if it came from the member's own
    /// configuration.
    pub origin: String,
    /// Action applied to matching packets.
    pub action: String,
    /// The traffic selector, formatted for display.
    pub flow: String,
}
