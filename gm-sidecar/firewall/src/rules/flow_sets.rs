//! The sets in which the kernel counts a member's traffic by peer, protocol and server port.
//!
//! A set can fill up, so each treatment and direction has its own. Flows from outsiders then cannot
//! displace flows between members.

use std::time::Duration;

use crds::feed::FlowDirection::{self, Inbound, Outbound};
use crds::feed::Treatment::{
    self, Encrypted, Exception, Migrating, NoRule, Outsider, Unclassified,
};
use crds::feed::Verdict;

use super::matches::peer_address;
use crate::nft::SetOperation::Count;
use crate::nft::fields::{L4PROTO, SCTP, TCP, TH_DPORT, TH_SPORT, UDP};
use crate::nft::{Ct, Expr, FAMILIES, Rule, Set, Statement, Value, with_family};
use crate::rule;

/// Number of peers that are counted without their ports while a set is full.
const MAX_PEERS_WITHOUT_PORTS: usize = 256;

/// The set for `Unclassified` has the responses of all plaintext flows.
#[derive(Clone, Copy)]
pub struct FlowSet {
    pub treatment: Treatment,
    /// Which side opened the flows.
    pub direction: FlowDirection,
}

impl FlowSet {
    pub fn all() -> impl Iterator<Item = Self> {
        [Outsider, Migrating, NoRule, Exception, Unclassified, Encrypted].into_iter().flat_map(
            |treatment| [Inbound, Outbound].map(|direction| Self { treatment, direction }),
        )
    }

    /// Returns the prefix of the names of its sets.
    pub fn name(self) -> String {
        format!("{:?}_{:?}", self.treatment, self.direction).to_lowercase()
    }

    pub fn timeout(self) -> Duration {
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
    pub(super) fn declare(self) -> impl Iterator<Item = Set> {
        let name = self.name();
        let peers = FAMILIES.map(|family| {
            let set = Set::of_addresses(&format!("{name}_peers"), family, &[]);
            recording(set, MAX_PEERS_WITHOUT_PORTS, self.timeout())
        });
        declare_sets(&name, self.capacity(), self.timeout()).into_iter().chain(peers)
    }

    /// Builds the rules that count a packet that travels in `direction`, and then apply `verdict`.
    pub(super) fn build_rules(self, direction: FlowDirection, verdict: &Statement) -> Vec<Rule> {
        let port = if direction == self.direction { TH_DPORT } else { TH_SPORT };
        // A service mesh redirects the port to its proxy. NetworkPolicies and the client see the
        // port from before that, and the firewall the one after it.
        let tcp_port = match (self.treatment, self.direction) {
            (Migrating | Encrypted, Inbound) => Some(Expr::Ct(Ct::OriginalPort)),
            (Unclassified, Inbound) => Some(Expr::Ct(Ct::ReplyPort)),
            // This spares most packets the lookup of their protocol in a set.
            (Encrypted, Outbound) => Some(port.clone()),
            _ => None,
        };
        let tcp = tcp_port.map(|port| (rule![L4PROTO.is(TCP)], Expr::concat([L4PROTO, port])));
        let name = self.name();
        let keys = tcp.into_iter().chain(port_keys(port));
        let mut rules = build_update_rules(&name, direction, keys, verdict);
        for family in FAMILIES {
            let peers = with_family(&format!("{name}_peers"), family);
            rules.push(rule![Count.on(peers, peer_address(family, direction)), verdict.clone()]);
        }
        rules.extend(build_overflow_rules(&name, verdict));
        rules
    }
}

/// Makes `set` one that records traffic, so that its expired elements may stay for a while.
pub(super) fn recording(set: Set, size: usize, timeout: Duration) -> Set {
    Set { options: Some("gc-interval 60s;"), ..set.expiring(size, timeout) }
}

/// Declares three sets: `<name>_ipv4`, `<name>_ipv6`, and `<name>_full` for what did not fit.
pub(super) fn declare_sets(name: &str, capacity: usize, timeout: Duration) -> [Set; 3] {
    let [ipv4, ipv6] = FAMILIES.map(|family| {
        let set = Set::of_addresses(name, family, &["inet_proto", "inet_service"]);
        recording(set, capacity, timeout)
    });
    [ipv4, ipv6, recording(Set::new(format!("{name}_full"), "type inet_proto"), 16, timeout)]
}

/// Returns the conditions and keys that record a packet's protocol, and `port` if it has one.
///
/// A pod has about 30 such chains, and each rule and anonymous set in them delays its start.
pub(super) fn port_keys(port: Expr) -> [(Rule, Expr); 2] {
    let with_ports = [TCP, UDP, SCTP];
    let others = rule![with_ports.map(|protocol| L4PROTO.is_not(protocol))];
    [
        (rule![L4PROTO.is(Value::list(with_ports))], Expr::concat([L4PROTO, port])),
        (others, Expr::concat([L4PROTO, TH_DPORT.and(0_u8)])),
    ]
}

/// Builds the rules that count a packet in the sets of `name`, and then apply `verdict`. `keys` has
/// conditions, each with the protocol and port to record.
pub(super) fn build_update_rules(
    name: &str,
    direction: FlowDirection,
    keys: impl IntoIterator<Item = (Rule, Expr)>,
    verdict: &Statement,
) -> Vec<Rule> {
    let mut rules = Vec::new();
    for (conditions, key) in keys {
        for family in FAMILIES {
            let key = Expr::concat([peer_address(family, direction), key.clone()]);
            let update = Count.on(with_family(name, family), key);
            rules.push(rule![conditions.clone(), update, verdict.clone()]);
        }
    }
    rules
}

/// Builds the rules for a packet that did not fit into the sets of `name`.
pub(super) fn build_overflow_rules(name: &str, verdict: &Statement) -> [Rule; 2] {
    [rule![Count.on(format!("{name}_full"), L4PROTO.and(0_u8))], rule![verdict.clone()]]
}
