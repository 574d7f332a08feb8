//! The only way in which a rule drops or rejects a packet.
//!
//! A rule jumps to the chain of a [`Reason`], which counts the packet and records its peer and
//! port. [`add_chains`] gives each table the chains that its rules use.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io;
use std::time::{Duration, Instant};

use crds::feed::FlowDirection::{self, Inbound, Outbound};
use gm_core::recent_drops::DroppedPackets;
use netlink_sys::Socket;

use super::flow_sets::{port_keys, render_overflow, render_sets, render_updates};
use crate::kernel::netfilter::layout::TableId;
use crate::kernel::netfilter::messages::list_sets;
use crate::kernel::netfilter::set_elements::SetElementClient;

/// Name prefix of the sets that record the flows.
pub(crate) const SET_PREFIX: &str = "dropped_";
/// Number of flows that are recorded for each reason and IP version.
const MAX_FLOWS: usize = 256;
/// Time for which a flow stays recorded after its last packet.
const TIMEOUT: Duration = Duration::from_secs(300);

macro_rules! reasons {
    ($($(#[$doc:meta])* $name:ident = ($label:literal, $direction:ident),)*) => {
        /// Why a rule drops a packet. `docs/reference/drops.md` explains the labels to users.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Reason {
            $($(#[$doc])* $name,)*
        }

        impl Reason {
            pub(crate) const ALL: &[Self] = &[$(Self::$name,)*];

            /// Returns the name of the counter, which is also the label in metrics and status.
            pub(crate) const fn label(self) -> &'static str {
                match self { $(Self::$name => $label,)* }
            }

            const fn direction(self) -> FlowDirection {
                match self { $(Self::$name => $direction,)* }
            }
        }
    };
}

reasons! {
    ClosedOutbound = ("closed_outbound", Outbound),
    ClosedInbound = ("closed_inbound", Inbound),
    ClearOutbound = ("clear_outbound", Outbound),
    ClearInbound = ("clear_inbound", Inbound),
    RoutingLoop = ("routing_loop", Outbound),
    UndeclaredSource = ("undeclared_source", Outbound),
    NetworkPolicyIngress = ("network_policy_ingress", Inbound),
    NetworkPolicyEgress = ("network_policy_egress", Outbound),
    NotAnnounced = ("not_announced", Inbound),
    ProtocolNotAllowed = ("protocol_not_allowed", Inbound),
    Outsider = ("outsider", Inbound),
    ReservedPortOutbound = ("reserved_port_outbound", Outbound),
    ReservedPortInbound = ("reserved_port_inbound", Inbound),
    PacketSocket = ("packet_socket", Outbound),
    UntranslatedService = ("untranslated_service", Outbound),
    BlockedService = ("blocked_service", Outbound),
    UnknownService = ("unknown_service", Outbound),
    NoEndpoints = ("no_endpoints", Outbound),
    StrayResponse = ("stray_response", Inbound),
    ConnectionReset = ("connection_reset", Outbound),
    ConnectionPaused = ("connection_paused", Outbound),
    /// Not a loss: a hello has done its job once the kernel has seen it.
    Hello = ("hello", Inbound),
    /// Not a loss either.
    Announcement = ("announcement", Inbound),
}

/// The labels that status and metrics list together with those of the data path.
pub(crate) const NETWORK_POLICY_REASONS: [&str; 4] = [
    Reason::NotAnnounced.label(),
    Reason::ProtocolNotAllowed.label(),
    Reason::NetworkPolicyIngress.label(),
    Reason::NetworkPolicyEgress.label(),
];

impl Reason {
    pub(crate) fn from_label(label: &str) -> Option<Self> {
        let mut all = Self::ALL.iter().copied();
        all.find(|reason| reason.label() == label)
    }

    /// Returns whether the packets were meant for the kernel, so that nothing is lost.
    pub(crate) fn is_consumed(self) -> bool {
        matches!(self, Self::Hello | Self::Announcement)
    }

    /// Returns the verdict that drops a packet silently.
    pub(crate) fn drop(self) -> String {
        format!("goto drop_{}", self.label())
    }

    /// Like [`Self::drop`], but also records the group whose policy the packet violates.
    pub(crate) fn drop_for_group(self, group_id: u32) -> String {
        format!("{}_{group_id}", self.drop())
    }

    /// Returns the verdict that responds with a TCP reset or an ICMP error. The postrouting hook
    /// cannot use it.
    pub(crate) fn reject(self) -> String {
        format!("goto reject_{}", self.label())
    }

    /// Parses a label that may be followed by a group ID.
    fn parse(name: &str) -> Option<(Self, Option<u32>)> {
        Self::from_label(name).map(|reason| (reason, None)).or_else(|| {
            let (label, group_id) = name.rsplit_once('_')?;
            Some((Self::from_label(label)?, Some(group_id.parse().ok()?)))
        })
    }
}

fn words(rules: &str) -> impl Iterator<Item = &str> {
    rules.split(|letter: char| letter.is_whitespace() || letter == ';')
}

/// Returns `body` with the chains, sets and counters of the reasons that it uses.
pub(crate) fn add_chains(body: &str) -> String {
    debug_assert!(
        !words(body).any(|word| matches!(word, "drop" | "reject")),
        "a rule drops packets without a reason:\n{body}"
    );
    let chains = words(body).filter_map(|word| {
        let (action @ ("drop" | "reject"), name) = word.split_once('_')? else {
            return None;
        };
        Some((name, action, Reason::parse(name)?.0))
    });
    let mut declarations = BTreeSet::new();
    let mut text = String::new();
    for (name, action, reason) in BTreeSet::from_iter(chains) {
        let label = reason.label();
        let sets = [SET_PREFIX, name].concat();
        if !body.contains(&format!("counter {label} {{")) {
            declarations.insert(format!("counter {label} {{ }}\n"));
        }
        if reason.is_consumed() {
            let _ = writeln!(text, "chain drop_{name} {{\ncounter name {label}\ndrop\n}}");
            continue;
        }
        declarations.insert(render_sets(&sets, MAX_FLOWS, TIMEOUT));
        let mut verdict = "drop";
        if action == "reject" {
            verdict = "goto refuse";
            declarations.insert(
                "chain refuse { meta l4proto tcp reject with tcp reset; reject; }\n".to_owned(),
            );
        }
        // Anyone can send these packets, so a port scan must not displace other senders.
        let keys = match reason {
            Reason::ClearInbound => vec![("", "meta l4proto & 0 . th dport & 0".to_owned())],
            _ => port_keys("th dport").to_vec(),
        };
        let rules = render_updates(&sets, reason.direction(), keys, verdict)
            + &render_overflow(&sets, verdict);
        let _ = writeln!(text, "chain {action}_{name} {{\ncounter name {label}\n{rules}}}");
    }
    String::from_iter(declarations) + &text + body
}

/// Reads the flows that the tables of `member` have recorded for the `reasons`.
pub(crate) fn read_flows(
    socket: &Socket,
    member: &str,
    reasons: &BTreeSet<Reason>,
    now: Instant,
) -> io::Result<Vec<DroppedPackets>> {
    let mut client = SetElementClient::default();
    let mut flows: Vec<DroppedPackets> = Vec::new();
    for message in list_sets(socket)? {
        let parse = || {
            let set = message.set()?;
            let (name, _) = set.strip_prefix(SET_PREFIX)?.rsplit_once('_')?;
            Some((TableId::find(member, message.table()?)?, set, Reason::parse(name)?))
        };
        let Some((table, set, (reason, group_id))) = parse() else {
            continue;
        };
        if !reasons.contains(&reason) {
            continue;
        }
        for element in client.list_elements(&table.name(member), set.to_owned())? {
            let flow = element.flow();
            let idle = TIMEOUT.saturating_sub(element.expires_in);
            flows.push(DroppedPackets {
                reason: reason.label(),
                group_id,
                direction: reason.direction(),
                peer: flow.map(|(peer, ..)| peer),
                protocol: flow.map_or(0, |(_, protocol, _)| protocol),
                port: flow.map_or(0, |(.., port)| port),
                packets: element.packets,
                bytes: element.bytes,
                last_seen: now.checked_sub(idle).unwrap_or(now),
            });
        }
    }
    // Two tables can record the same flow, and the later one should count.
    flows.sort_by_key(|flow| flow.last_seen);
    Ok(flows)
}
