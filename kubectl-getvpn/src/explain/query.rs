//! Matches a partially specified packet against policy rules.

use std::net::IpAddr;

use crds::member_config::Protocol;
use crds::policy::Rule;
use operator_core::resources::flow::format_port_ranges;

use testbed::error::LabError;

const UDP: u8 = 17;
/// IP protocols that have ports: TCP, UDP and SCTP.
const PROTOCOLS_WITH_PORTS: [u8; 3] = [6, UDP, 132];

/// Parses an IP protocol name or number.
pub(crate) fn parse_protocol(text: &str) -> Result<u8, String> {
    Protocol::number(text).ok_or_else(|| {
        let names = Protocol::NAMES.map(|(name, _)| name);
        format!("expected {} or a number from 0 to 255", names.join(", "))
    })
}

fn protocol_name(protocol: u8) -> String {
    let named = Protocol::NAMES.iter().find(|(_, number)| *number == protocol);
    named.map_or_else(|| format!("protocol {protocol}"), |(name, _)| (*name).to_owned())
}

/// The packet that the `explain` command looks up in the policy.
///
/// The user may omit the protocol and ports. If a rule tests an omitted field, the result is
/// [`RuleMatch::Conditional`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PacketQuery {
    pub(crate) source: IpAddr,
    pub(crate) destination: IpAddr,
    pub(crate) protocol: Option<u8>,
    /// Source and destination port.
    pub(crate) ports: Option<(u16, u16)>,
}

/// The result of matching a packet against a rule, ordered from weakest to strongest match.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RuleMatch {
    No,
    /// The rule matches only if the given condition holds.
    Conditional(String),
    Yes,
}

impl PacketQuery {
    /// Checks that the source and destination have the same address family.
    pub(crate) fn validate(&self) -> Result<(), LabError> {
        if self.source.is_ipv4() == self.destination.is_ipv4() {
            return Ok(());
        }
        Err(LabError::Usage(format!(
            "cannot send a packet from {} to {}: one is an IPv4 address, the other an IPv6 address",
            self.source, self.destination
        )))
    }

    /// Returns whether the packet could be registration or rekey traffic. Its protocol must be UDP
    /// or unspecified, and one of its ports must be in `ports`.
    pub(super) fn may_be_registration_or_rekey(&self, ports: [u16; 2]) -> bool {
        self.protocol.is_none_or(|protocol| protocol == UDP)
            && self.ports.is_some_and(|(from, to)| ports.contains(&from) || ports.contains(&to))
    }

    pub(super) fn match_rule(&self, rule: &Rule) -> RuleMatch {
        if !rule.matches_pods(self.source, self.destination) {
            return RuleMatch::No;
        }
        let mut conditions = Vec::new();
        if rule.is_between_members() {
            conditions.push("both addresses belong to pods of the group".to_owned());
        }
        match (rule.protocol, self.protocol) {
            (Some(required), Some(actual)) if required != actual => return RuleMatch::No,
            (Some(required), None) => conditions.push(format!("it is {}", protocol_name(required))),
            _ => {}
        }
        let (from, to) = self.ports.unzip();
        let sides =
            [("source", &rule.source_ports, from), ("destination", &rule.destination_ports, to)];
        for (side, ranges, port) in sides {
            if ranges.is_empty() {
                continue;
            }
            if self.protocol.is_some_and(|actual| !PROTOCOLS_WITH_PORTS.contains(&actual)) {
                return RuleMatch::No;
            }
            let within = |port| ranges.iter().any(|&(low, high)| (low..=high).contains(&port));
            match port {
                Some(port) if within(port) => {}
                Some(_) => return RuleMatch::No,
                None => conditions.push(format!(
                    "its {side} port is {}",
                    format_port_ranges(ranges).join(" or ")
                )),
            }
        }
        if conditions.is_empty() {
            RuleMatch::Yes
        } else {
            RuleMatch::Conditional(conditions.join(" and "))
        }
    }
}
