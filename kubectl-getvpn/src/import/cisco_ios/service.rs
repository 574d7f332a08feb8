//! Parses the protocols and ports in service object groups.

use super::acl_entry::{ParseError, UNEXPECTED_END, WordCursor, parse_ports};
use super::port::{self, TCP, UDP};

/// A protocol and its port ranges, which IOS calls a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ProtocolAndPorts {
    /// IP protocol; `None` for any.
    pub(super) protocol: Option<u8>,
    /// Ranges of source ports; empty for any.
    pub(super) source_ports: Vec<(u16, u16)>,
    /// Ranges of destination ports; empty for any.
    pub(super) destination_ports: Vec<(u16, u16)>,
}

/// Parses one line of a service object group, such as `tcp source gt 1023 eq 443`.
pub(super) fn parse_services(words: &[String]) -> Result<Vec<ProtocolAndPorts>, ParseError> {
    let mut words = WordCursor::new(words);
    let word = words.next().ok_or(UNEXPECTED_END)?;
    let protocols = if word.eq_ignore_ascii_case("tcp-udp") {
        vec![Some(TCP), Some(UDP)]
    } else {
        vec![port::parse_protocol(word, false).ok_or("unknown protocol")?]
    };
    let mut source_ports = Vec::new();
    let mut destination_ports = Vec::new();
    if protocols.contains(&Some(TCP)) || protocols.contains(&Some(UDP)) {
        if words.consume_keyword("source") {
            source_ports = parse_ports(&mut words)?;
        }
        destination_ports = parse_ports(&mut words)?;
    }
    if words.peek().is_some() {
        return Err("unsupported match condition after the protocol and ports");
    }
    Ok(protocols
        .into_iter()
        .map(|protocol| ProtocolAndPorts {
            protocol,
            source_ports: source_ports.clone(),
            destination_ports: destination_ports.clone(),
        })
        .collect())
}
