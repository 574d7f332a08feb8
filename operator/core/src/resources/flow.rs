//! Converts the protocols, prefixes and ports in custom resources to their numeric form.

use crds::member_config::{FlowEntry, Ports, Protocol as IpProtocol};
use crds::v1alpha1::{Cidr, Flow, PortRange, Protocol};
use ipnet::IpNet;

/// An error for an invalid CIDR or port range. The caller adds the field name to the message. In a
/// cluster, the API server rejects such values first.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FlowParseError {
    #[error("`{0}` must be a CIDR without host bits, for example '10.0.0.0/8'")]
    Prefix(String),
    #[error("`{0}` must be a port or a range of ports such as '16384-32767'")]
    Ports(String),
}

/// Returns the IANA IP protocol number, or `None` for any protocol.
pub fn protocol_number(protocol: Protocol, number: Option<i32>) -> Option<u8> {
    match protocol {
        Protocol::Any => number.and_then(|number| u8::try_from(number).ok()),
        Protocol::Icmp => Some(1),
        Protocol::Tcp => Some(6),
        Protocol::Udp => Some(17),
        Protocol::Gre => Some(47),
        Protocol::Esp => Some(50),
        Protocol::IcmpV6 => Some(58),
        Protocol::Ospf => Some(89),
    }
}

/// Converts `flow` to a `bypass` or `allowClear` entry of a member's configuration.
///
/// # Errors
/// Fails on an invalid CIDR or port range. In a cluster, the API server rejects such values.
pub fn to_config_entry(flow: &Flow) -> Result<FlowEntry, FlowParseError> {
    let network = |network: &Option<Cidr>| network.as_ref().map(parse_prefix).transpose();
    let ports = |ranges: &[PortRange]| -> Result<Vec<Ports>, FlowParseError> {
        let ranges = parse_port_ranges(ranges)?.into_iter();
        Ok(ranges.map(|(first, last)| Ports(first..=last)).collect())
    };
    Ok(FlowEntry {
        name: Some(flow.name.clone()),
        protocol: protocol_number(flow.protocol, flow.protocol_number).map(IpProtocol),
        source: network(&flow.source)?,
        destination: network(&flow.destination)?,
        source_ports: ports(&flow.source_ports)?,
        destination_ports: ports(&flow.destination_ports)?,
    })
}

/// Parses a CIDR prefix. Fails if host bits are set.
pub fn parse_prefix(cidr: &Cidr) -> Result<IpNet, FlowParseError> {
    cidr.0
        .parse::<IpNet>()
        .ok()
        .filter(|net| net.addr() == net.network())
        .ok_or_else(|| FlowParseError::Prefix(cidr.0.clone()))
}

/// Formats port ranges for display, such as `443` or `8000-8999`.
pub fn format_port_ranges(ranges: &[(u16, u16)]) -> Vec<String> {
    ranges
        .iter()
        .map(|(low, high)| if low == high { low.to_string() } else { format!("{low}-{high}") })
        .collect()
}

/// Parses port ranges into inclusive `(first, last)` pairs.
pub fn parse_port_ranges(ranges: &[PortRange]) -> Result<Vec<(u16, u16)>, FlowParseError> {
    ranges
        .iter()
        .map(|range| {
            let (first, last) = range.0.split_once('-').unwrap_or((&range.0, &range.0));
            match (first.parse(), last.parse()) {
                (Ok(first), Ok(last)) if first <= last => Ok((first, last)),
                _ => Err(FlowParseError::Ports(range.0.clone())),
            }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_port_is_a_range_of_one() {
        let ranges = [PortRange("22".to_owned()), PortRange("16384-32767".to_owned())];
        assert_eq!(parse_port_ranges(&ranges), Ok(vec![(22, 22), (16_384, 32_767)]));
    }

    #[test]
    fn rejects_reversed_range_and_host_bits() {
        let backward = [PortRange("9-1".to_owned())];
        assert_eq!(parse_port_ranges(&backward), Err(FlowParseError::Ports("9-1".to_owned())));
        let host = Cidr("10.1.2.3/8".to_owned());
        assert_eq!(parse_prefix(&host), Err(FlowParseError::Prefix("10.1.2.3/8".to_owned())));
    }
}
