//! The source and destination fields of SA KEK and SA TEK payloads (RFC 6407 §5.3 and §5.5.1). Each
//! field holds an address range and a port.

use std::net::IpAddr;

use gikev2::wire::reader::Reader;
use gikev2::wire::writer::Writer;
use gikev2::wire::{AddressRange, ParseError};

/// The ISAKMP ID types ID_IPV4_ADDR, ID_IPV4_ADDR_SUBNET and ID_IPV4_ADDR_RANGE, followed by the
/// length of an IPv4 address in bytes.
const IPV4_ID_TYPES: ([u8; 3], usize) = ([1, 4, 7], 4);
const IPV6_ID_TYPES: ([u8; 3], usize) = ([5, 6, 8], 16);

/// An address range and a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Endpoint {
    /// Address range of the endpoint.
    pub addresses: AddressRange,
    /// Port number, or 0 for any port.
    pub port: u16,
}

impl Endpoint {
    /// Creates an endpoint with a single address.
    pub fn from_single_address(address: IpAddr, port: u16) -> Self {
        Self { addresses: AddressRange::from_address(address), port }
    }

    /// Parses the ID type, port, length and identification data.
    pub(super) fn parse(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, ParseError> {
        let location = reader.field_location(field);
        let id_type = reader.read_u8(field)?;
        let port = reader.read_u16(field)?;
        let length = usize::from(reader.read_u8(field)?);
        let data = reader.take(field, length)?;
        let addresses = [IPV4_ID_TYPES, IPV6_ID_TYPES].into_iter().find_map(
            |([single, subnet, range], size)| {
                let first = parse_address(data.get(..size)?)?;
                let second = parse_address(data.get(size..)?);
                match (id_type, second) {
                    (found, None) if found == single && length == size => {
                        Some(AddressRange::from_address(first))
                    }
                    (found, Some(mask)) if found == subnet => subnet_range(first, mask),
                    (found, Some(last)) if found == range => AddressRange::new(first, last),
                    _ => None,
                }
            },
        );
        let expected = "an address (1, 5), a subnet with a contiguous mask (4, 6), or a range (7, 8), with the matching length";
        let addresses = addresses.ok_or(location.invalid_value_error(expected, id_type))?;
        Ok(Self { addresses, port })
    }

    /// Writes the ID type, port, length and identification data. A subnet is written as address and
    /// mask rather than as a range, because routers support only that form.
    pub(super) fn write(&self, writer: &mut Writer) {
        let start = self.addresses.start();
        let end = self.addresses.end();
        let ([single, subnet, range], size) =
            if start.is_ipv4() { IPV4_ID_TYPES } else { IPV6_ID_TYPES };
        let (id_type, second) = match subnet_mask(self.addresses) {
            _ if start == end => (single, None),
            Some(mask) => (subnet, Some(mask)),
            None => (range, Some(end)),
        };
        writer.write_u8(id_type);
        writer.write_u16(self.port);
        writer.write_u8(if second.is_some() { 2 * size } else { size } as u8);
        for address in [Some(start), second].into_iter().flatten() {
            match address {
                IpAddr::V4(address) => writer.write_bytes(&address.octets()),
                IpAddr::V6(address) => writer.write_bytes(&address.octets()),
            }
        }
    }
}

fn parse_address(bytes: &[u8]) -> Option<IpAddr> {
    let ipv4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    ipv4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// Returns the address range of the subnet `address`/`mask`, or `None` if the mask is not
/// contiguous.
fn subnet_range(address: IpAddr, mask: IpAddr) -> Option<AddressRange> {
    let range = match (address, mask) {
        (IpAddr::V4(address), IpAddr::V4(mask)) => {
            AddressRange::V4(address & mask, address | !mask)
        }
        (IpAddr::V6(address), IpAddr::V6(mask)) => {
            AddressRange::V6(address & mask, address | !mask)
        }
        _ => return None,
    };
    (self::subnet_mask(range) == Some(mask)).then_some(range)
}

/// Returns the subnet mask of `range`, or `None` if the range is not a subnet.
fn subnet_mask(range: AddressRange) -> Option<IpAddr> {
    /// Returns whether the range that starts at `first` is a CIDR block. `host_mask` (the inverted
    /// netmask) must have the form `0…01…1`, and those bits must be zero in `first`.
    fn is_aligned_subnet(host_mask: u128, first: u128) -> bool {
        host_mask & host_mask.wrapping_add(1) == 0 && first & host_mask == 0
    }
    match range {
        AddressRange::V4(first, last) => {
            let host_mask = first.to_bits() ^ last.to_bits();
            is_aligned_subnet(host_mask.into(), first.to_bits().into())
                .then(|| IpAddr::from((!host_mask).to_be_bytes()))
        }
        AddressRange::V6(first, last) => {
            let host_mask = first.to_bits() ^ last.to_bits();
            is_aligned_subnet(host_mask, first.to_bits())
                .then(|| IpAddr::from((!host_mask).to_be_bytes()))
        }
    }
}
