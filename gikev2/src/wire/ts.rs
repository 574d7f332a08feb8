//! Traffic selectors (RFC 7296 §3.13.1). GSA policies use the standard selector encoding
//! (RFC 9838 §4.4.2). getvpn's access lists encode the same ranges more compactly.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Subnets, Ipv6Subnets};

use super::error::{ParseError, WriteError};
use super::reader::Reader;
use super::registry::TrafficSelectorType;
use super::writer::Writer;

/// An inclusive range of addresses of one family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AddressRange {
    /// An IPv4 range, given by its first and last address.
    V4(Ipv4Addr, Ipv4Addr),
    /// An IPv6 range, given by its first and last address.
    V6(Ipv6Addr, Ipv6Addr),
}

impl AddressRange {
    /// Every IPv4 address.
    pub const ANY_V4: Self = Self::V4(Ipv4Addr::UNSPECIFIED, Ipv4Addr::BROADCAST);
    /// Every IPv6 address.
    pub const ANY_V6: Self = Self::V6(Ipv6Addr::UNSPECIFIED, Ipv6Addr::from_bits(u128::MAX));

    /// Creates the range `start..=end`. Returns `None` if the address families differ or `end` is
    /// less than `start`.
    pub fn new(start: IpAddr, end: IpAddr) -> Option<Self> {
        match (start, end) {
            (IpAddr::V4(start), IpAddr::V4(end)) if start <= end => Some(Self::V4(start, end)),
            (IpAddr::V6(start), IpAddr::V6(end)) if start <= end => Some(Self::V6(start, end)),
            _ => None,
        }
    }

    /// Creates a range that contains only `address`.
    pub fn from_address(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(address) => Self::V4(address, address),
            IpAddr::V6(address) => Self::V6(address, address),
        }
    }

    /// Creates a range that covers `network`.
    pub fn from_network(network: IpNet) -> Self {
        match network {
            IpNet::V4(network) => Self::V4(network.network(), network.broadcast()),
            IpNet::V6(network) => Self::V6(network.network(), network.broadcast()),
        }
    }

    /// Returns the smallest sorted list of CIDR prefixes that covers exactly this range.
    pub fn cidr_prefixes(&self) -> Vec<IpNet> {
        match *self {
            Self::V4(first, last) => Ipv4Subnets::new(first, last, 0).map(IpNet::V4).collect(),
            Self::V6(first, last) => Ipv6Subnets::new(first, last, 0).map(IpNet::V6).collect(),
        }
    }

    /// Formats the range as `any`, a single address, a CIDR prefix, or `first-last`.
    pub fn display_string(&self) -> String {
        match self.cidr_prefixes().as_slice() {
            _ if self.matches_all_addresses() => "any".to_owned(),
            [single] if self.start() == self.end() => single.addr().to_string(),
            [network] => network.to_string(),
            _ => format!("{}-{}", self.start(), self.end()),
        }
    }

    /// Returns the first address.
    pub fn start(&self) -> IpAddr {
        match self {
            Self::V4(start, _) => IpAddr::V4(*start),
            Self::V6(start, _) => IpAddr::V6(*start),
        }
    }

    /// Returns the last address.
    pub fn end(&self) -> IpAddr {
        match self {
            Self::V4(_, end) => IpAddr::V4(*end),
            Self::V6(_, end) => IpAddr::V6(*end),
        }
    }

    /// Returns whether this is an IPv4 range.
    pub fn is_ipv4(&self) -> bool {
        matches!(self, Self::V4(..))
    }

    /// Returns whether `address` is in the range.
    pub fn contains(&self, address: IpAddr) -> bool {
        match (self, address) {
            (Self::V4(start, end), IpAddr::V4(address)) => (start..=end).contains(&&address),
            (Self::V6(start, end), IpAddr::V6(address)) => (start..=end).contains(&&address),
            _ => false,
        }
    }

    /// Returns whether the range covers its entire address family.
    pub fn matches_all_addresses(&self) -> bool {
        matches!(*self, Self::ANY_V4 | Self::ANY_V6)
    }

    /// Returns whether the range contains any multicast address.
    pub fn overlaps_multicast(&self) -> bool {
        match self {
            Self::V4(first, last) => first.octets()[0] <= 239 && last.octets()[0] >= 224,
            Self::V6(_, last) => last.is_multicast(),
        }
    }

    /// Returns whether the two ranges overlap.
    pub fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::V4(first, last), Self::V4(from, to)) => first <= to && from <= last,
            (Self::V6(first, last), Self::V6(from, to)) => first <= to && from <= last,
            (Self::V4(..), Self::V6(..)) | (Self::V6(..), Self::V4(..)) => false,
        }
    }

    /// Returns the intersection of the two ranges, or `None` if they are disjoint.
    pub fn intersection(&self, other: &Self) -> Option<Self> {
        let start = self.start().max(other.start());
        let end = self.end().min(other.end());
        Self::new(start, end).filter(|_| self.overlaps(other))
    }

    /// Parses the start and end addresses, as IPv4 if `ipv4` is set and as IPv6 otherwise.
    pub(crate) fn parse(
        reader: &mut Reader<'_>,
        ipv4: bool,
        field: &'static str,
    ) -> Result<Self, ParseError> {
        let location = reader.field_location(field);
        let (start, end) = if ipv4 {
            (
                IpAddr::from(reader.read_array::<4>(field)?),
                IpAddr::from(reader.read_array::<4>(field)?),
            )
        } else {
            (
                IpAddr::from(reader.read_array::<16>(field)?),
                IpAddr::from(reader.read_array::<16>(field)?),
            )
        };
        Self::new(start, end)
            .ok_or_else(|| location.invalid_value_error("an address range with start <= end", 0_u8))
    }

    /// Encodes the start and end addresses.
    pub(crate) fn write(&self, writer: &mut Writer) {
        match self {
            Self::V4(start, end) => {
                writer.write_bytes(&start.octets());
                writer.write_bytes(&end.octets());
            }
            Self::V6(start, end) => {
                writer.write_bytes(&start.octets());
                writer.write_bytes(&end.octets());
            }
        }
    }
}

/// An inclusive port range. For ICMP, each 16-bit value holds the type and code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortRange {
    /// First port.
    pub start: u16,
    /// Last port.
    pub end: u16,
}

impl PortRange {
    /// The wildcard port range. It also matches packets without ports.
    pub const ANY: Self = Self { start: 0, end: u16::MAX };

    /// The OPAQUE range, which matches packets whose ports are not visible (RFC 7296 §3.13.1).
    pub const OPAQUE: Self = Self { start: u16::MAX, end: 0 };

    /// Creates a range that contains only `port`.
    pub fn from_port(port: u16) -> Self {
        Self { start: port, end: port }
    }

    /// Returns whether `port` is in the range.
    pub fn contains(&self, port: u16) -> bool {
        (self.start..=self.end).contains(&port)
    }

    /// Parses the start and end ports. Rejects a reversed range, except for the special OPAQUE
    /// range (65535 to 0).
    pub(crate) fn parse(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, ParseError> {
        let location = reader.field_location(field);
        let range = Self { start: reader.read_u16(field)?, end: reader.read_u16(field)? };
        if range.start > range.end && range != Self::OPAQUE {
            let expected = "a port range with start <= end";
            return Err(location.invalid_value_error(expected, range.start));
        }
        Ok(range)
    }

    /// Encodes the start and end ports.
    pub(crate) fn write(&self, writer: &mut Writer) {
        writer.write_u16(self.start);
        writer.write_u16(self.end);
    }
}

/// A traffic selector: the protocol, addresses and ports that a packet's source or destination must
/// match.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TrafficSelector {
    /// The IP protocol number, or 0 for any protocol.
    pub protocol: u8,
    /// The port range.
    pub ports: PortRange,
    /// The address range.
    pub addresses: AddressRange,
}

impl TrafficSelector {
    /// Creates a selector that matches `addresses` with any protocol and port.
    pub fn from_addresses(addresses: AddressRange) -> Self {
        Self { protocol: 0, ports: PortRange::ANY, addresses }
    }

    /// Parses one traffic selector.
    ///
    /// # Errors
    /// [`ParseError`] if the type is unknown, the length does not match the type, or a range's
    /// start exceeds its end.
    pub fn parse(reader: &mut Reader<'_>) -> Result<Self, ParseError> {
        let type_field = reader.field_location("traffic selector type");
        let (ipv4, length) = match TrafficSelectorType(reader.read_u8(type_field.name)?) {
            TrafficSelectorType::IPV4_ADDRESS_RANGE => (true, 16),
            TrafficSelectorType::IPV6_ADDRESS_RANGE => (false, 40),
            other => return Err(type_field.invalid_value_error("7 or 8", other.0)),
        };
        let protocol = reader.read_u8("traffic selector protocol")?;
        let field = reader.field_location("traffic selector");
        let found = usize::from(reader.read_u16("traffic selector length")?);
        if found != length {
            return Err(field.length_error("16 for IPv4 and 40 for IPv6", found));
        }
        let ports = PortRange::parse(reader, "traffic selector ports")?;
        let addresses = AddressRange::parse(reader, ipv4, "traffic selector addresses")?;
        Ok(Self { protocol, ports, addresses })
    }

    /// Writes the selector.
    pub fn write(&self, writer: &mut Writer) {
        let (selector_type, length) = if self.addresses.is_ipv4() {
            (TrafficSelectorType::IPV4_ADDRESS_RANGE, 16)
        } else {
            (TrafficSelectorType::IPV6_ADDRESS_RANGE, 40)
        };
        writer.write_u8(selector_type.0);
        writer.write_u8(self.protocol);
        writer.write_u16(length);
        self.ports.write(writer);
        self.addresses.write(writer);
    }
}

/// Maximum number of selectors in a TSi or TSr payload.
const MAX_TRAFFIC_SELECTORS: usize = 64;

/// Parses the body of a TSi or TSr payload (RFC 7296 §3.13).
pub(crate) fn parse_ts_payload(
    reader: &mut Reader<'_>,
) -> Result<Vec<TrafficSelector>, ParseError> {
    let count = usize::from(reader.read_u8("number of traffic selectors")?);
    reader.take("traffic selectors reserved", 3)?;
    if count > MAX_TRAFFIC_SELECTORS {
        return Err(reader
            .field_location("traffic selectors")
            .too_many_items_error(MAX_TRAFFIC_SELECTORS));
    }
    (0..count).map(|_| TrafficSelector::parse(reader)).collect()
}

/// Encodes the body of a TSi or TSr payload.
pub(crate) fn write_ts_payload(
    writer: &mut Writer,
    selectors: &[TrafficSelector],
) -> Result<(), WriteError> {
    let count = super::writer::length_to_u8("number of traffic selectors", selectors.len())?;
    writer.write_u8(count);
    writer.write_bytes(&[0; 3]);
    for selector in selectors {
        selector.write(writer);
    }
    Ok(())
}
