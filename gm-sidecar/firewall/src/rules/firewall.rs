//! The nftables firewall, which stops protected traffic from leaving or entering unencrypted even
//! when this process is not running.
//!
//! The process installs the rules before it does anything else. Every update is one
//! transaction, so there is no gap. The rules remain after the process exits or
//! crashes, until `gm-sidecar cleanup` removes them. The member's own packets are identified by
//! their socket mark, never by port.

mod fragments;
mod host_rules;
mod icmp_errors;
mod interfaces;
mod nat_forwarding;
mod operator_connections;
mod policy;
mod probes;
mod rule_order;
mod ruleset;
pub(super) mod service_guard;

use std::collections::BTreeSet;
use std::net::SocketAddr;

use crate::layout::Mark;

pub use fragments::needs_fragment_marking;
pub use host_rules::UplinkAddresses;
pub use operator_connections::OPERATOR_SOURCE_PORTS;
pub(super) use operator_connections::operator_source_ports;
pub(super) use ruleset::build;

/// An empty chain that tells the next process that the pod encrypts nothing. Unlike a file, it
/// disappears in the same transaction in which encryption begins.
pub const INBOUND_ONLY_CHAIN: &str = "inbound_only";

/// Name prefix of the counters for packets that the access list allows in plaintext.
const BYPASS_COUNTER_PREFIX: &str = "bypass_";
/// Name prefix of the fail-open counters. They count plaintext packets that pass before the member
/// has a policy.
const FAIL_OPEN_COUNTER_PREFIX: &str = "exposed_";

/// Name of the counter for packets with an unmatched source address.
///
/// Such a packet has a protected destination, but the access list does not cover its source. It is
/// therefore sent unencrypted. A common cause is source NAT upstream of this member.
pub const UNMATCHED_SOURCE_COUNTER: &str = "unmatched_outbound";
/// Name prefix of the sets with samples of their source and destination.
pub const UNMATCHED_SOURCE_SET: &str = "unmatched";

/// A member's firewall settings. The nftables rules are generated from these settings and the
/// traffic policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Firewall {
    /// Member name, used in the table name `inet getvpn_<member>`.
    pub member: String,
    /// Protected interfaces. An empty list means all interfaces except loopback and the TUN device.
    pub interfaces: Vec<String>,
    /// Devices above the protected interfaces, which receive packets from the same wire.
    pub stacked_interfaces: Vec<String>,
    /// Name of our TUN device.
    pub device: String,
    /// The interface that stands in for the TUN device. See [`super::redirect`].
    pub redirect: Option<String>,
    /// `SO_MARK` value of the member's own sockets.
    pub mark: Mark,
    /// Local IKE ports, used for registration and unicast rekeys. Empty until an ephemeral port has
    /// been assigned.
    pub ike_ports: Vec<u16>,
    /// Multicast addresses on which rekeys arrive.
    pub rekey_groups: Vec<SocketAddr>,
    /// Address of the Kubernetes operator, which supplies certificates and configuration. The
    /// firewall accepts replies from this address.
    pub operator: Option<SocketAddr>,
    /// Whether the member runs for a pod, and not on a gateway or VM.
    pub is_pod: bool,
    /// Key server ports to which the member may send plaintext, or `None` for no restriction.
    ///
    /// The firewall normally accepts every packet with the member's `SO_MARK` value. Set this field
    /// if another process has `NET_RAW` and could forge the mark. Marked packets then pass only if
    /// they are ESP, or are addressed to these ports or to the operator.
    pub restrict_mark_to_ports: Option<BTreeSet<u16>>,
    /// Whether the host has third-party NAT rules. Packets are then checked both before and after
    /// NAT.
    pub host_has_nat: bool,
    pub uplinks: UplinkAddresses,
}

impl Firewall {
    /// Returns the settings of a member that has not started yet.
    pub fn new(
        member: &str,
        interfaces: &[String],
        device: &str,
        mark: Mark,
        ike_port: u16,
    ) -> Self {
        Self {
            member: member.to_owned(),
            interfaces: interfaces.to_vec(),
            stacked_interfaces: Vec::new(),
            device: device.to_owned(),
            redirect: None,
            mark,
            ike_ports: vec![ike_port],
            rekey_groups: Vec::new(),
            operator: None,
            is_pod: false,
            restrict_mark_to_ports: None,
            host_has_nat: false,
            uplinks: UplinkAddresses::default(),
        }
    }

    pub fn protected_interfaces(&self) -> impl Iterator<Item = &str> {
        let all = self.interfaces.iter().chain(&self.stacked_interfaces);
        all.map(String::as_str)
    }
}

/// Returns whether `counter` tracks plaintext packets allowed by the access list.
pub fn is_bypass_counter(counter: &str) -> bool {
    counter.starts_with(BYPASS_COUNTER_PREFIX)
}

/// Returns whether `counter` tracks fail-open traffic: plaintext packets that passed before the
/// member had a policy.
pub fn is_fail_open_counter(counter: &str) -> bool {
    counter.starts_with(FAIL_OPEN_COUNTER_PREFIX)
}
