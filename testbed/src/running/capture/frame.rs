//! Minimal Ethernet frame parser that extracts IP addresses, protocol, ports and payload.

use std::net::IpAddr;

use etherparse::{EtherType, IpNumber, Ipv6ExtensionSlice, LaxIpSlice, LaxIpv6Slice};

/// Length of an Ethernet header without VLAN tags.
pub(super) const ETHERNET_HEADER_LEN: usize = 14;

/// IANA IP protocol numbers.
pub mod protocol {
    pub const ICMP: u8 = 1;
    pub const IGMP: u8 = 2;
    pub const TCP: u8 = 6;
    pub const UDP: u8 = 17;
    pub const ESP: u8 = 50;
    pub const ICMPV6: u8 = 58;
}

/// One IP packet inside a frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Packet<'a> {
    pub source: IpAddr,
    pub destination: IpAddr,
    /// Protocol of the payload, after any IPv6 extension headers.
    pub protocol: u8,
    /// Whether this is a non-initial fragment, which has no ports.
    pub later_fragment: bool,
    /// The bytes after the IP headers, without link-layer padding.
    pub payload: &'a [u8],
    /// Offset of `payload` in the frame.
    pub payload_offset: usize,
}

impl<'a> Packet<'a> {
    /// Parses an IPv4 or IPv6 packet from an Ethernet frame. Returns `None` for non-IP or malformed
    /// frames.
    ///
    /// The payload extends to the end of the frame if the packet is truncated or its IP length
    /// field is 0. Oversized GSO packets set that field to 0. AH and ESP headers count as payload.
    pub fn parse(frame: &'a [u8]) -> Option<Self> {
        let (ip, _) = LaxIpSlice::from_slice(frame.get(ETHERNET_HEADER_LEN..)?).ok()?;
        // This parser and etherparse can disagree on where the IP payload starts. For example, this
        // parser treats AH as payload, but etherparse treats it as a header. `start` is this
        // parser's payload offset in the IP packet. `skipped` is etherparse's offset, which is
        // needed to find the end of the packet.
        let (protocol, later_fragment, start, skipped) =
            match (EtherType(read_be_u16(frame, 12)?), &ip) {
                (EtherType::IPV4, LaxIpSlice::Ipv4(ip)) => {
                    let header = ip.header();
                    let later_fragment = header.fragments_offset().value() != 0;
                    let start = header.slice().len();
                    let authentication = ip.extensions().auth.map_or(0, |it| it.slice().len());
                    (header.protocol(), later_fragment, start, start + authentication)
                }
                (EtherType::IPV6, LaxIpSlice::Ipv6(ip)) => {
                    let (protocol, later_fragment, start) = skip_extension_headers(ip)?;
                    let skipped = ip.header().slice().len() + ip.extensions().slice().len();
                    (protocol, later_fragment, start, skipped)
                }
                _ => return None,
            };
        let payload_offset = ETHERNET_HEADER_LEN + start;
        let end = ETHERNET_HEADER_LEN + skipped + ip.payload().payload.len();
        Some(Self {
            source: ip.source_addr(),
            destination: ip.destination_addr(),
            protocol: protocol.0,
            later_fragment,
            payload: frame.get(payload_offset..end)?,
            payload_offset,
        })
    }

    /// Returns the source and destination port of a TCP or UDP packet.
    pub fn ports(&self) -> Option<(u16, u16)> {
        let has_ports = matches!(self.protocol, protocol::TCP | protocol::UDP);
        if !has_ports || self.later_fragment {
            return None;
        }
        Some((read_be_u16(self.payload, 0)?, read_be_u16(self.payload, 2)?))
    }

    /// Returns the payload of a UDP datagram.
    pub fn udp_payload(&self) -> Option<&'a [u8]> {
        if self.protocol != protocol::UDP || self.later_fragment {
            return None;
        }
        self.payload.get(8..)
    }
}

/// Skips the IPv6 extension headers.
///
/// Returns a tuple: the payload protocol, whether the packet is a non-initial fragment, and the
/// payload offset. Returns `None` if a header is malformed.
fn skip_extension_headers(ip: &LaxIpv6Slice<'_>) -> Option<(IpNumber, bool, usize)> {
    use Ipv6ExtensionSlice::{Authentication, DestinationOptions, Fragment, HopByHop, Routing};
    let mut next = ip.header().next_header();
    let mut start = ip.header().slice().len();
    for extension in ip.extensions().clone() {
        match extension {
            HopByHop(header) | Routing(header) | DestinationOptions(header) => {
                (next, start) = (header.next_header(), start + header.slice().len());
            }
            Fragment(header) => {
                (next, start) = (header.next_header(), start + header.slice().len());
                // Stop parsing at a non-initial fragment. Its remaining bytes are data, even if
                // they look like a header (RFC 8200 §4.5).
                if header.fragment_offset().value() != 0 {
                    return Some((next, true, start));
                }
            }
            Authentication(_) => break,
        }
    }
    // Reject the packet if an IPv6 extension header was left unparsed: hop-by-hop (0), routing
    // (43), fragment (44) or destination options (60). See RFC 8200 §4.
    let has_unparsed_header = matches!(next.0, 0 | 43 | 44 | 60);
    (!has_unparsed_header).then_some((next, false, start))
}

pub(super) fn read_be_u16(bytes: &[u8], offset: usize) -> Option<u16> {
    let pair = bytes.get(offset..offset.checked_add(2)?)?;
    Some(u16::from_be_bytes(pair.try_into().ok()?))
}

#[cfg(test)]
pub(super) mod samples {
    //! Test frames, built byte by byte according to RFC 791, RFC 768 and RFC 8200.

    /// Builds an Ethernet frame with an IPv4 packet from 10.1.`from`.2 to 10.1.`to`.2.
    pub(crate) fn ipv4(from: u8, to: u8, protocol: u8, payload: &[u8]) -> Vec<u8> {
        let mut frame = vec![0; 12];
        frame.extend([0x08, 0x00, 0x45, 0]);
        frame.extend(u16::try_from(20 + payload.len()).unwrap_or(0).to_be_bytes());
        frame.extend([0, 0, 0x40, 0, 64, protocol, 0, 0]);
        frame.extend([10, 1, from, 2, 10, 1, to, 2]);
        frame.extend(payload);
        frame
    }

    pub(crate) fn udp(source: u16, destination: u16, payload: &[u8]) -> Vec<u8> {
        let mut datagram = source.to_be_bytes().to_vec();
        datagram.extend(destination.to_be_bytes());
        datagram.extend(u16::try_from(8 + payload.len()).unwrap_or(0).to_be_bytes());
        datagram.extend([0, 0]);
        datagram.extend(payload);
        datagram
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excludes_link_layer_padding_from_payload() {
        let mut frame = samples::ipv4(1, 2, protocol::UDP, &samples::udp(7, 9, b"abc"));
        frame.extend([0; 20]);
        let packet = Packet::parse(&frame).expect("IPv4");
        assert_eq!(packet.ports(), Some((7, 9)));
        assert_eq!(packet.udp_payload(), Some(b"abc".as_slice()));
    }

    #[test]
    fn rejects_truncated_headers() {
        let frame = samples::ipv4(1, 2, protocol::UDP, &samples::udp(7, 9, b""));
        for length in 0..34 {
            assert_eq!(Packet::parse(&frame[..length]), None, "length {length}");
        }
    }

    #[test]
    fn finds_ports_after_ipv6_extension_header() {
        let mut frame = vec![0; 12];
        frame.extend([0x86, 0xdd, 0x60, 0, 0, 0, 0, 16, 60, 64]);
        frame.extend([0xfd; 32]);
        frame.extend([17, 0, 1, 4, 0, 0, 0, 0]); // destination options
        frame.extend(samples::udp(848, 848, b""));
        let packet = Packet::parse(&frame).expect("IPv6");
        assert_eq!(packet.protocol, protocol::UDP);
        assert_eq!(packet.ports(), Some((848, 848)));
    }

    fn ipv6(next: u8, payload: &[u8]) -> Vec<u8> {
        let length = u8::try_from(payload.len()).expect("short");
        let header = [0x86, 0xdd, 0x60, 0, 0, 0, 0, length, next, 64];
        [&[0; 12][..], &header, &[0xfd; 32], payload].concat()
    }

    #[test]
    fn payload_extends_to_frame_end_if_truncated_or_length_is_zero() {
        let datagram = samples::udp(7, 9, b"abc");
        let ipv4 = samples::ipv4(1, 2, protocol::UDP, &datagram);
        for (mut frame, length_field) in [(ipv4, 17), (ipv6(protocol::UDP, &datagram), 19)] {
            let truncated = Packet::parse(&frame[..frame.len() - 1]).expect("IP");
            assert_eq!(truncated.udp_payload(), Some(b"ab".as_slice()));
            frame[length_field] = 0;
            assert_eq!(Packet::parse(&frame).expect("IP").payload, datagram);
        }
        assert_eq!(Packet::parse(&ipv6(60, &[17, 1, 0, 0, 0, 0, 0, 0])), None);
    }

    #[test]
    fn a_later_fragment_has_neither_ports_nor_further_headers() {
        let data = [17, 0, 1, 4, 0, 0, 0, 0];
        let mut ipv4 = samples::ipv4(1, 2, protocol::UDP, &data);
        ipv4[21] = 1;
        let fragment = |next| ipv6(44, &[[next, 0, 0, 8, 0, 0, 0, 1], data].concat());
        for (frame, protocol) in [(ipv4, 17), (fragment(17), 17), (fragment(60), 60)] {
            let packet = Packet::parse(&frame).expect("IP");
            assert!(packet.later_fragment);
            assert_eq!((packet.protocol, packet.ports()), (protocol, None));
            assert_eq!(packet.payload, data);
        }
    }

    #[test]
    fn an_authentication_header_is_payload() {
        let payload = [&[17, 1][..], &[0; 10], &samples::udp(848, 848, b"")].concat();
        for frame in [samples::ipv4(1, 2, 51, &payload), ipv6(51, &payload)] {
            let packet = Packet::parse(&frame).expect("IP");
            assert_eq!((packet.protocol, packet.payload), (51, payload.as_slice()));
        }
    }
}
