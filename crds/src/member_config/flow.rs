//! Flow selectors in the configuration: protocol, networks and ports. Omitted fields match
//! anything.

use std::cmp::Ordering;
use std::ops::RangeInclusive;
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize, Serializer};

/// A traffic selector for packets that are allowed in plaintext. The `source` field is the member's
/// side of the flow.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct FlowEntry {
    /// Descriptive name, shown in logs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// IP protocol: TCP, UDP, ICMP, ICMPv6, SCTP, ESP, AH, GRE, OSPF, PIM, IGMP, or a number from 1
    /// to 255.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "resources", schemars(with = "Option<String>"))]
    pub protocol: Option<Protocol>,
    /// Source network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "resources", schemars(with = "Option<String>"))]
    pub source: Option<IpNet>,
    /// Destination network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "resources", schemars(with = "Option<String>"))]
    pub destination: Option<IpNet>,
    /// Source ports, each `22` or `1000-2000`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "resources", schemars(with = "Vec<String>"))]
    pub source_ports: Vec<Ports>,
    /// Destination ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "resources", schemars(with = "Vec<String>"))]
    pub destination_ports: Vec<Ports>,
}

constructors! {
    FlowEntry() { name, protocol, source, destination, source_ports, destination_ports }
}

impl FlowEntry {
    /// Returns the responses of a host's SSH server.
    pub fn ssh_server() -> Self {
        Self {
            name: Some("ssh".to_owned()),
            protocol: Some(Protocol(6)),
            source: None,
            destination: None,
            source_ports: vec![Ports(22..=22)],
            destination_ports: Vec::new(),
        }
    }
}

/// An IP protocol number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "NumberOrString")]
pub struct Protocol(pub u8);

/// A port or a range of ports.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "NumberOrString")]
pub struct Ports(pub RangeInclusive<u16>);

impl Ord for Ports {
    fn cmp(&self, other: &Self) -> Ordering {
        let ends = |ports: &Self| (*ports.0.start(), *ports.0.end());
        ends(self).cmp(&ends(other))
    }
}

impl PartialOrd for Ports {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// A YAML scalar that may be a number or a string.
#[derive(Deserialize)]
#[serde(untagged)]
enum NumberOrString {
    Number(u32),
    Text(String),
}

impl NumberOrString {
    fn into_string(self) -> String {
        match self {
            Self::Number(number) => number.to_string(),
            Self::Text(text) => text,
        }
    }
}

impl Protocol {
    /// The protocols that may be written by name (IANA protocol-numbers).
    pub const NAMES: [(&str, u8); 11] = [
        ("ICMP", 1),
        ("IGMP", 2),
        ("TCP", 6),
        ("UDP", 17),
        ("GRE", 47),
        ("ESP", 50),
        ("AH", 51),
        ("ICMPv6", 58),
        ("OSPF", 89),
        ("PIM", 103),
        ("SCTP", 132),
    ];

    /// Returns the name of an IP protocol number, if it has one.
    pub fn name_of(number: u8) -> Option<&'static str> {
        Self::NAMES.into_iter().find_map(|(name, it)| (it == number).then_some(name))
    }

    /// Parses a case-insensitive protocol name or a protocol number.
    pub fn number(text: &str) -> Option<u8> {
        let mut names = Self::NAMES.into_iter();
        let named =
            names.find_map(|(name, number)| name.eq_ignore_ascii_case(text).then_some(number));
        named.or_else(|| text.parse().ok())
    }
}

impl TryFrom<NumberOrString> for Protocol {
    type Error = String;

    fn try_from(text: NumberOrString) -> Result<Self, String> {
        let text = text.into_string();
        let number = Self::number(&text).unwrap_or(0);
        if number == 0 {
            return Err(format!(
                "protocol `{text}` is unknown; use TCP, UDP, ICMP, ICMPv6, SCTP, ESP, AH, GRE, \
                 OSPF, PIM, IGMP or a number from 1 to 255"
            ));
        }
        Ok(Self(number))
    }
}

impl TryFrom<NumberOrString> for Ports {
    type Error = String;

    fn try_from(text: NumberOrString) -> Result<Self, String> {
        text.into_string().parse()
    }
}

impl FromStr for Ports {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        match (first.trim().parse(), last.trim().parse()) {
            (Ok(first), Ok(last)) if first <= last => Ok(Self(first..=last)),
            _ => Err(format!(
                "`{text}` is not a port or port range; expected a value such as 22 or 1000-2000"
            )),
        }
    }
}

impl Serialize for Ports {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let first = self.0.start();
        let last = self.0.end();
        if first == last {
            serializer.collect_str(first)
        } else {
            serializer.collect_str(&format_args!("{first}-{last}"))
        }
    }
}

impl FlowEntry {
    /// Checks that `flows` do not expand to too many firewall rules.
    ///
    /// # Errors
    /// If the flows have more than 65,536 combinations of source and destination port ranges.
    pub fn check_total_size<'a>(flows: impl IntoIterator<Item = &'a Self>) -> Result<(), String> {
        const MAX_PORT_COMBINATIONS: usize = 65_536;
        let sizes = flows.into_iter().map(|flow| {
            flow.source_ports.len().max(1).saturating_mul(flow.destination_ports.len().max(1))
        });
        match sizes.fold(0, usize::saturating_add) {
            ..=MAX_PORT_COMBINATIONS => Ok(()),
            count => Err(format!(
                "the flows have {count} combinations of source and destination ports, but the limit is {MAX_PORT_COMBINATIONS}; use port ranges"
            )),
        }
    }

    /// Validates that the fields are consistent with each other.
    ///
    /// # Errors
    /// If the address families differ, or ports are set for a protocol without ports.
    pub fn check(&self) -> Result<(), String> {
        if let (Some(source), Some(destination)) = (self.source, self.destination)
            && source.network().is_ipv4() != destination.network().is_ipv4()
        {
            return Err(format!(
                "source {source} and destination {destination} have different IP families"
            ));
        }
        let has_ports = !self.source_ports.is_empty() || !self.destination_ports.is_empty();
        match self.protocol {
            Some(Protocol(6 | 17 | 132)) => Ok(()),
            _ if has_ports => {
                Err("ports can only be set with `protocol: TCP`, `UDP` or `SCTP`".to_owned())
            }
            Some(_) | None => Ok(()),
        }
    }
}
