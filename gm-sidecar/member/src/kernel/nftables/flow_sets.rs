//! The sets in which the kernel counts a member's traffic by peer, protocol and server port.
//!
//! A set can fill up, so each treatment and direction has its own. Flows from outsiders then cannot
//! displace flows between members.

use std::fmt::Write as _;
use std::time::Duration;

use crds::feed::FlowDirection::{self, Inbound, Outbound};
use crds::feed::Treatment::{
    self, Encrypted, Exception, Migrating, NoRule, Outsider, Unclassified,
};
use crds::feed::Verdict;

use super::match_expressions::FAMILIES;

/// Number of peers that are counted without their ports while a set is full.
const MAX_PEERS_WITHOUT_PORTS: usize = 256;

/// The set for `Unclassified` has the responses of all plaintext flows.
#[derive(Clone, Copy)]
pub(crate) struct FlowSet {
    pub(crate) treatment: Treatment,
    /// Which side opened the flows.
    pub(crate) direction: FlowDirection,
}

impl FlowSet {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        [Outsider, Migrating, NoRule, Exception, Unclassified, Encrypted].into_iter().flat_map(
            |treatment| [Inbound, Outbound].map(|direction| Self { treatment, direction }),
        )
    }

    /// Returns the prefix of the names of its sets. See [`render_sets`].
    pub(crate) fn name(self) -> String {
        format!("{:?}_{:?}", self.treatment, self.direction).to_lowercase()
    }

    pub(crate) fn timeout(self) -> Duration {
        Duration::from_secs(if self.treatment.verdict() == Verdict::Plaintext { 3600 } else { 120 })
    }

    fn capacity(self) -> usize {
        match self.treatment {
            // A migration checks each flow between members against NetworkPolicies.
            Migrating | Encrypted => 2048,
            Unclassified => 4096,
            _ => 512,
        }
    }

    /// Also declares `<name>_peers_<version>`, so that the many ports of one peer hide no other.
    pub(super) fn render_declarations(self) -> String {
        let name = self.name();
        let options = format_options(MAX_PEERS_WITHOUT_PORTS, self.timeout());
        let peers = FAMILIES.map(|(_, version)| {
            format!("set {name}_peers_{version} {{ type {version}_addr; {options} }}\n")
        });
        render_sets(&name, self.capacity(), self.timeout()) + &peers.concat()
    }

    /// Renders the rules that count a packet that travels in `direction`, and then apply `verdict`.
    pub(super) fn render_rules(self, direction: FlowDirection, verdict: &str) -> String {
        let port = if direction == self.direction { "th dport" } else { "th sport" };
        // A service mesh redirects the port to its proxy. NetworkPolicies and the client see the
        // port from before that, and the firewall the one after it.
        let tcp_port = match (self.treatment, self.direction) {
            (Migrating | Encrypted, Inbound) => Some("ct original proto-dst"),
            (Unclassified, Inbound) => Some("ct reply proto-src"),
            // This spares most packets the lookup of their protocol in a set.
            (Encrypted, Outbound) => Some(port),
            _ => None,
        };
        let tcp = tcp_port.map(|port| ("meta l4proto tcp", format!("meta l4proto . {port}")));
        let keys = tcp.into_iter().chain(port_keys(port));
        let name = self.name();
        let peer = peer_address_keyword(direction);
        let peers = FAMILIES.map(|(ip, version)| {
            format!("update @{name}_peers_{version} {{ {ip} {peer} counter }} {verdict}\n")
        });
        render_updates(&name, direction, keys, verdict)
            + &peers.concat()
            + &render_overflow(&name, verdict)
    }
}

fn format_options(size: usize, timeout: Duration) -> String {
    let seconds = timeout.as_secs();
    format!("size {size}; flags dynamic,timeout; timeout {seconds}s; gc-interval 60s;")
}

/// Declares three sets: `<name>_ipv4`, `<name>_ipv6`, and `<name>_full` for what did not fit.
pub(super) fn render_sets(name: &str, capacity: usize, timeout: Duration) -> String {
    let options = |size| format_options(size, timeout);
    let sets = FAMILIES.map(|(_, version)| {
        format!(
            "set {name}_{version} {{ type {version}_addr . inet_proto . inet_service; {} }}\n",
            options(capacity)
        )
    });
    let full = options(16);
    format!("{}set {name}_full {{ type inet_proto; {full} }}\n", sets.concat())
}

/// Returns the conditions and keys that record a packet's protocol, and `port` if it has one.
///
/// A pod has about 30 such chains, and each rule and anonymous set in them delays its start.
pub(super) fn port_keys(port: &str) -> [(&'static str, String); 2] {
    let others = "meta l4proto != tcp meta l4proto != udp meta l4proto != sctp";
    [("meta l4proto { tcp, udp, sctp }", port), (others, "th dport & 0")]
        .map(|(condition, port)| (condition, format!("meta l4proto . {port}")))
}

/// Renders the rules that count a packet in the sets of `name`, and then apply `verdict`. `keys`
/// has conditions, each with the protocol and port to record.
pub(super) fn render_updates(
    name: &str,
    direction: FlowDirection,
    keys: impl IntoIterator<Item = (&'static str, String)>,
    verdict: &str,
) -> String {
    let peer = peer_address_keyword(direction);
    let mut text = String::new();
    for (condition, key) in keys {
        for (ip, version) in FAMILIES {
            let _ = writeln!(
                text,
                "{condition} update @{name}_{version} {{ {ip} {peer} . {key} counter }} {verdict}"
            );
        }
    }
    text
}

/// Renders the rules for a packet that did not fit into the sets of `name`.
pub(super) fn render_overflow(name: &str, verdict: &str) -> String {
    format!("update @{name}_full {{ meta l4proto & 0 counter }}\n{verdict}\n")
}

pub(super) fn peer_address_keyword(direction: FlowDirection) -> &'static str {
    match direction {
        Inbound => "saddr",
        Outbound => "daddr",
    }
}
