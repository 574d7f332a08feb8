//! IP header parsing, done once per packet.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::protocol;
use crate::ip::Family;

/// The parsed fields of an IPv4 or IPv6 header and any extension headers. Holds only the fields
/// that packet processing needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    pub family: Family,
    pub source: IpAddr,
    pub destination: IpAddr,
    /// Differentiated services code point and ECN field.
    pub traffic_class: u8,
    /// Time to live or hop limit.
    pub hop_limit: u8,
    /// Upper-layer protocol number.
    pub protocol: u8,
    /// Offset of the upper-layer header in bytes.
    pub header_length: usize,
    /// Packet length in bytes according to the IP header.
    pub total_length: usize,
    /// Whether the packet is unfragmented, a first fragment or a later fragment.
    pub fragment: FragmentKind,
    /// The IPv4 Don't Fragment (DF) flag. Always `true` for IPv6.
    pub dont_fragment: bool,
    /// Source and destination port, if present in the packet.
    pub ports: Option<(u16, u16)>,
}

/// Whether a packet is a fragment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FragmentKind {
    Whole,
    /// The first fragment, which contains the upper-layer header.
    First,
    /// A non-initial fragment, which has no upper-layer header.
    Later,
}

/// Error for a malformed or unsupported IP packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a well-formed IP packet")]
pub struct MalformedPacket;

/// Length of an IPv4 header without options.
pub const IPV4_HEADER_LEN: usize = 20;
/// Length of an IPv6 header without extension headers.
pub const IPV6_HEADER_LEN: usize = 40;
/// Maximum number of IPv6 extension headers. Packets with more are rejected.
const MAX_EXTENSION_HEADERS: usize = 8;

impl Header {
    /// Parses the IP header of `packet`. Trailing padding is allowed. Fails if the packet is
    /// truncated, has inconsistent lengths, or has too many extension headers.
    #[inline]
    pub fn parse(packet: &[u8]) -> Result<Self, MalformedPacket> {
        match packet.first().map(|first| first >> 4) {
            Some(4) => parse_v4(packet),
            Some(6) => parse_v6(packet),
            _ => Err(MalformedPacket),
        }
    }

    /// Returns whether the destination is a multicast address.
    pub fn is_multicast(&self) -> bool {
        self.destination.is_multicast()
    }
}

/// Reads a big-endian `u16` at offset `at`.
#[inline]
pub(crate) fn read_u16(packet: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(*packet.get(at..)?.first_chunk()?))
}

fn parse_ports(
    protocol: u8,
    fragment: FragmentKind,
    packet: &[u8],
    at: usize,
) -> Option<(u16, u16)> {
    const DCCP: u8 = 33;
    const UDP_LITE: u8 = 136;
    match (fragment, protocol) {
        (FragmentKind::Later, _) => None,
        (_, protocol::TCP | protocol::UDP | DCCP | protocol::SCTP | UDP_LITE) => {
            Some((read_u16(packet, at)?, read_u16(packet, at.checked_add(2)?)?))
        }
        _ => None,
    }
}

fn parse_v4(packet: &[u8]) -> Result<Header, MalformedPacket> {
    let fixed: &[u8; IPV4_HEADER_LEN] = packet.first_chunk().ok_or(MalformedPacket)?;
    let header_length = usize::from(fixed[0] & 0x0f) * 4;
    let total_length = usize::from(u16::from_be_bytes([fixed[2], fixed[3]]));
    if header_length < IPV4_HEADER_LEN
        || total_length < header_length
        || total_length > packet.len()
    {
        return Err(MalformedPacket);
    }
    let packet = &packet[..total_length];
    let flags = u16::from_be_bytes([fixed[6], fixed[7]]);
    let fragment = match (flags & 0x1fff, flags & 0x2000) {
        (0, 0) => FragmentKind::Whole,
        (0, _) => FragmentKind::First,
        _ => FragmentKind::Later,
    };
    let protocol = fixed[9];
    Ok(Header {
        family: Family::V4,
        source: Ipv4Addr::new(fixed[12], fixed[13], fixed[14], fixed[15]).into(),
        destination: Ipv4Addr::new(fixed[16], fixed[17], fixed[18], fixed[19]).into(),
        traffic_class: fixed[1],
        hop_limit: fixed[8],
        protocol,
        header_length,
        total_length,
        fragment,
        dont_fragment: flags & 0x4000 != 0,
        ports: parse_ports(protocol, fragment, packet, header_length),
    })
}

fn parse_v6(packet: &[u8]) -> Result<Header, MalformedPacket> {
    const NEXT_HEADER_HOP_BY_HOP: u8 = 0;
    const NEXT_HEADER_ROUTING: u8 = 43;
    const NEXT_HEADER_FRAGMENT: u8 = 44;
    const NEXT_HEADER_DESTINATION_OPTIONS: u8 = 60;

    let fixed: &[u8; IPV6_HEADER_LEN] = packet.first_chunk().ok_or(MalformedPacket)?;
    let total_length = IPV6_HEADER_LEN + usize::from(u16::from_be_bytes([fixed[4], fixed[5]]));
    let packet = packet.get(..total_length).ok_or(MalformedPacket)?;
    let mut protocol = fixed[6];
    let mut at = IPV6_HEADER_LEN;
    let mut fragment = FragmentKind::Whole;
    let mut extensions = 0;
    while fragment != FragmentKind::Later {
        let length = match protocol {
            NEXT_HEADER_HOP_BY_HOP | NEXT_HEADER_ROUTING | NEXT_HEADER_DESTINATION_OPTIONS => {
                8 + 8 * usize::from(*packet.get(at + 1).ok_or(MalformedPacket)?)
            }
            NEXT_HEADER_FRAGMENT => {
                let offset = read_u16(packet, at + 2).ok_or(MalformedPacket)?;
                fragment = match (offset & 0xfff8, offset & 1) {
                    (0, 0) => fragment,
                    (0, _) => FragmentKind::First,
                    _ => FragmentKind::Later,
                };
                8
            }
            _ => break,
        };
        extensions += 1;
        if at + length > packet.len() || extensions > MAX_EXTENSION_HEADERS {
            return Err(MalformedPacket);
        }
        protocol = packet[at];
        at += length;
    }
    let address = |at: usize| -> IpAddr {
        let mut bytes = [0; 16];
        bytes.copy_from_slice(&fixed[at..at + 16]);
        Ipv6Addr::from(bytes).into()
    };
    Ok(Header {
        family: Family::V6,
        source: address(8),
        destination: address(24),
        traffic_class: (fixed[0] << 4) | (fixed[1] >> 4),
        hop_limit: fixed[7],
        protocol,
        header_length: at,
        total_length,
        fragment,
        dont_fragment: true,
        ports: parse_ports(protocol, fragment, packet, at),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn v4(tail: &[u8]) -> Vec<u8> {
        let mut packet = hex::decode("4588002012344000401100000a0000010a000002").expect("hex");
        packet.extend_from_slice(tail);
        packet
    }

    #[test]
    fn ipv4_udp_header_is_read() {
        let header = Header::parse(&v4(&[0x13, 0x88, 0x13, 0x89, 0, 12, 0, 0, 1, 2, 3, 4]))
            .expect("well formed");
        assert_eq!(header.family, Family::V4);
        assert_eq!(header.source, IpAddr::from([10, 0, 0, 1]));
        assert_eq!(header.traffic_class, 0x88);
        assert_eq!(header.ports, Some((5000, 5001)));
        assert!(header.dont_fragment);
        assert_eq!((header.header_length, header.total_length), (20, 32));
    }

    #[test]
    fn non_initial_fragment_has_no_ports() {
        let mut packet = v4(&[0; 12]);
        packet[6..8].copy_from_slice(&[0x00, 0x10]);
        let header = Header::parse(&packet).expect("well formed");
        assert_eq!((header.fragment, header.ports), (FragmentKind::Later, None));
    }

    #[test]
    fn ipv6_extension_headers_are_walked() {
        let mut packet = vec![0x6b, 0x80, 0, 0, 0, 8 + 8 + 8, 0, 64];
        packet.extend([0xfd; 32]);
        packet.extend([44, 0, 0, 0, 0, 0, 0, 0]); // Hop-by-Hop, next header Fragment
        packet.extend([17, 0, 0, 1, 0, 0, 0, 9]); // first fragment of UDP
        packet.extend([0, 53, 0, 54, 0, 8, 0, 0]);
        let header = Header::parse(&packet).expect("well formed");
        assert_eq!(header.protocol, protocol::UDP);
        assert_eq!(header.fragment, FragmentKind::First);
        assert_eq!(header.header_length, 56);
        assert_eq!(header.traffic_class, 0xb8);
        assert_eq!(header.ports, Some((53, 54)));
    }

    proptest! {
        #[test]
        fn parsed_lengths_stay_within_buffer(mut packet in proptest::collection::vec(any::<u8>(), 0..200), v6: bool) {
            if let Some(first) = packet.first_mut() {
                *first = if v6 { 0x60 } else { 0x45 + (*first & 3) };
            }
            if let Ok(header) = Header::parse(&packet) {
                prop_assert!(header.header_length <= header.total_length);
                prop_assert!(header.total_length <= packet.len());
            }
        }
    }
}
