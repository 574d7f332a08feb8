//! Parsing and validation of ICMP errors about oversized ESP packets. These are "fragmentation
//! needed" (RFC 1191 §4) and "packet too big" (RFC 8201 §4).
//!
//! Routers send these errors to the ESP packet's source address. Gateways preserve the original
//! source address, so the error goes to a host behind the gateway. That host cannot interpret an
//! error about ESP.
//!
//! ICMP errors are unauthenticated. The member checks that the quoted SPI, Sender-ID and addresses
//! match its own traffic (RFC 4301 §8.2.1). An on-path attacker can still forge an error, but
//! cannot lower the path MTU below a fixed minimum ([`super::PathMtuCache`]).

use std::net::IpAddr;

use super::InstalledDataPlane;
use crate::esp::Encapsulation;
use crate::esp::Spi;
use crate::ip::Family;
use crate::ip::flow::address_to_u128;
use crate::ip::header::{FragmentKind, Header, IPV4_HEADER_LEN, IPV6_HEADER_LEN, read_u16};
use crate::ip::{checksum, protocol};

const ICMP_HEADER_LEN: usize = 8;
const UDP_HEADER_LEN: usize = 8;
/// Common MTUs, used when a router does not report the next-hop MTU (RFC 1191 §7).
const MTU_PLATEAUS: [u16; 6] = [8166, 4352, 2002, 1492, 1006, 576];

/// An ICMP "packet too big" error that quotes an ESP packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IcmpPacketTooBig {
    /// Outer source address of the ESP packet that caused the ICMP error.
    pub source: IpAddr,
    pub destination: IpAddr,
    pub encapsulation: Encapsulation,
    pub spi: Spi,
    /// The IV of the quoted ESP packet, or `None` if the ICMP error truncated it.
    pub iv: Option<[u8; 8]>,
    /// The next-hop MTU in bytes.
    pub mtu: u16,
}

impl IcmpPacketTooBig {
    /// Parses an IP packet as an ICMP "packet too big" error. Returns `None` if the packet is of
    /// another type, is corrupt, or is too short to contain the original packet's SPI.
    pub fn parse(packet: &[u8]) -> Option<Self> {
        let header = Header::parse(packet).ok()?;
        let body = packet.get(header.header_length..header.total_length)?;
        let (kind, quoted) = body.split_first_chunk::<ICMP_HEADER_LEN>()?;
        if header.fragment != FragmentKind::Whole {
            return None;
        }
        let (pseudo, quote, mtu) = match (header.family, header.protocol, kind) {
            (Family::V4, protocol::ICMP, &[3, 4, .., high, low]) => {
                (0, parse_quoted_ipv4_packet(quoted)?, u16::from_be_bytes([high, low]))
            }
            (Family::V6, protocol::ICMPV6, &[2, 0, _, _, a, b, c, d]) => {
                let addresses = packet.get(8..IPV6_HEADER_LEN)?;
                let pseudo = checksum::pseudo_header_sum(addresses, protocol::ICMPV6, body.len());
                let mtu = u32::from_be_bytes([a, b, c, d]);
                (pseudo, parse_quoted_ipv6_packet(quoted)?, u16::try_from(mtu).ok()?)
            }
            _ => return None,
        };
        if checksum::fold(pseudo + checksum::sum(body)) != u16::MAX {
            return None;
        }
        let mtu = match mtu {
            0 => *MTU_PLATEAUS.iter().find(|size| **size < quote.length)?,
            mtu => mtu,
        };
        // Ignore the ICMP error as bogus if the original packet fits the reported MTU.
        if mtu >= quote.length {
            return None;
        }
        let (encapsulation, esp) = match quote.protocol {
            protocol::ESP => (Encapsulation::Raw, quote.payload),
            protocol::UDP => (Encapsulation::Udp, quote.payload.get(UDP_HEADER_LEN..)?),
            _ => return None,
        };
        Some(Self {
            source: quote.source,
            destination: quote.destination,
            encapsulation,
            spi: Spi(u32::from_be_bytes(*esp.first_chunk()?)),
            iv: esp.get(8..).and_then(|iv| iv.first_chunk()).copied(),
            mtu,
        })
    }

    /// Returns whether this member could have sent the packet that caused the ICMP error.
    pub fn matches_own_traffic(&self, installed: &InstalledDataPlane) -> bool {
        let family = Family::from_address(self.destination);
        let source = address_to_u128(self.source);
        let destination = address_to_u128(self.destination);
        installed.find_by_spi(self.spi).iter().any(|sa| {
            let ours = |iv| sa.senders.iter().any(|(own, _)| *own == sa.iv.decode_iv(iv).0);
            sa.family == family
                && sa.encapsulation == self.encapsulation
                && self.iv.map_or(!sa.senders.is_empty(), ours)
                && installed.access_list().has_encrypt_rule_for_addresses(
                    family,
                    source,
                    destination,
                    sa.group,
                )
        })
    }
}

/// The possibly truncated packet quoted in an ICMP error.
struct QuotedPacket<'a> {
    source: IpAddr,
    destination: IpAddr,
    protocol: u8,
    /// Length of the original packet in bytes.
    length: u16,
    payload: &'a [u8],
}

fn parse_quoted_ipv4_packet(packet: &[u8]) -> Option<QuotedPacket<'_>> {
    let fixed: &[u8; IPV4_HEADER_LEN] = packet.first_chunk()?;
    let later_fragment = read_u16(packet, 6)? & 0x1fff != 0;
    if fixed[0] >> 4 != 4 || later_fragment {
        return None;
    }
    let address = |at: usize| Some(IpAddr::from(*fixed.get(at..)?.first_chunk::<4>()?));
    Some(QuotedPacket {
        source: address(12)?,
        destination: address(16)?,
        protocol: fixed[9],
        length: read_u16(packet, 2)?,
        payload: packet.get(usize::from(fixed[0] & 0x0f) * 4..)?,
    })
}

fn parse_quoted_ipv6_packet(packet: &[u8]) -> Option<QuotedPacket<'_>> {
    let (fixed, payload) = packet.split_first_chunk::<IPV6_HEADER_LEN>()?;
    if fixed[0] >> 4 != 6 {
        return None;
    }
    let address = |at: usize| Some(IpAddr::from(*fixed.get(at..)?.first_chunk::<16>()?));
    Some(QuotedPacket {
        source: address(8)?,
        destination: address(24)?,
        protocol: fixed[6],
        length: read_u16(packet, 4)?.checked_add(IPV6_HEADER_LEN as u16)?,
        payload,
    })
}
