//! The sets in which the kernel counts a member's traffic by peer, protocol and server port.
//!
//! A set can fill up, so each treatment and direction has its own. Flows from outsiders then cannot
//! displace flows between members.

use std::fmt::Write as _;
use std::time::Duration;

use crds::feed::FlowDirection::{self, Inbound, Outbound};
use crds::feed::Treatment::{
    self, Encrypted, Exception, Migrating, NetworkPolicy, NoRule, Outsider, Unclassified,
};
use crds::feed::Verdict;

use super::match_expressions::FAMILIES;
use crate::netfilter::layout::TableId;

/// The set for `Unclassified` has the responses of all plaintext flows.
#[derive(Clone, Copy)]
pub(crate) struct FlowSet {
    pub(crate) treatment: Treatment,
    /// Which side opened the flows.
    pub(crate) direction: FlowDirection,
}

impl FlowSet {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        [
            Outsider,
            Migrating,
            NoRule,
            Exception,
            Unclassified,
            Encrypted,
            NetworkPolicy,
        ]
        .into_iter()
        .flat_map(|treatment| {
            [Inbound, Outbound].map(|direction| Self {
                treatment,
                direction,
            })
        })
    }

    pub(crate) fn table(self) -> TableId {
        if self.treatment == NetworkPolicy {
            TableId::NetworkPolicies
        } else {
            TableId::Roster
        }
    }

    /// Returns the prefix of three sets: `_ipv4`, `_ipv6`, and `_full` for what did not fit.
    pub(crate) fn name(self) -> String {
        format!("{:?}_{:?}", self.treatment, self.direction).to_lowercase()
    }

    pub(crate) fn timeout(self) -> Duration {
        Duration::from_secs(if self.treatment.verdict() == Verdict::Plaintext {
            3600
        } else {
            120
        })
    }

    fn capacity(self) -> usize {
        match self.treatment {
            // A migration checks each flow between members against NetworkPolicies.
            Migrating | Encrypted => 2048,
            Unclassified => 4096,
            _ => 512,
        }
    }

    pub(super) fn render_declarations(self) -> String {
        let (name, size, seconds) = (self.name(), self.capacity(), self.timeout().as_secs());
        let options = |size| {
            format!("size {size}; flags dynamic,timeout; timeout {seconds}s; gc-interval 60s;")
        };
        let sets = FAMILIES.map(|(_, version)| {
            format!(
                "set {name}_{version} {{ type {version}_addr . inet_proto . inet_service; {} }}\n",
                options(size)
            )
        });
        let full = options(16);
        format!(
            "{}set {name}_full {{ type inet_proto; {full} }}\n",
            sets.concat()
        )
    }

    /// Renders the rules that count a packet that travels in `direction`, and then apply `verdict`.
    pub(super) fn render_rules(self, direction: FlowDirection, verdict: &str) -> String {
        let (name, peer, mut text) = (self.name(), peer_address_keyword(direction), String::new());
        let port = if direction == self.direction {
            "th dport"
        } else {
            "th sport"
        };
        // A service mesh redirects the port to its proxy. NetworkPolicies and the client see the
        // port from before that, and the firewall the one after it.
        let tcp_port = match (self.treatment, self.direction) {
            (Migrating | Encrypted, Inbound) => Some("ct original proto-dst"),
            (Unclassified, Inbound) => Some("ct reply proto-src"),
            _ => None,
        };
        for (protocols, port) in tcp_port.map(|it| ("tcp", it)).into_iter().chain([
            ("tcp", port),
            ("{ udp, sctp }", port),
            ("!= { tcp, udp, sctp }", "th dport & 0"),
        ]) {
            for (ip, version) in FAMILIES {
                let _ = writeln!(
                    text,
                    "meta l4proto {protocols} update @{name}_{version} {{ {ip} {peer} . meta l4proto . {port} counter }} {verdict}"
                );
            }
        }
        format!("{text}update @{name}_full {{ meta l4proto & 0 counter }}\n{verdict}\n")
    }
}

pub(super) fn peer_address_keyword(direction: FlowDirection) -> &'static str {
    match direction {
        Inbound => "saddr",
        Outbound => "daddr",
    }
}
