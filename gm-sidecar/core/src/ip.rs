//! Parsing and rewriting of IP packets for the packet path.
//!
//! All functions work on borrowed bytes, never allocate, and treat their input as untrusted.

pub mod checksum;
pub mod coalesce;
pub mod ecn;
pub mod flow;
pub mod fragment;
pub mod header;
pub mod icmp;
pub mod link_control;
pub mod mss;
pub mod segmentation;
pub mod virtio;

use std::net::IpAddr;

/// All IPv4 multicast addresses (RFC 5771 §3).
pub const IPV4_MULTICAST: ipnet::IpNet =
    ipnet::IpNet::new_assert(IpAddr::V4(std::net::Ipv4Addr::new(224, 0, 0, 0)), 4);

use gikev2::wire::AddressRange;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    pub fn from_address(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }

    pub fn address_range(self) -> AddressRange {
        match self {
            Self::V4 => AddressRange::ANY_V4,
            Self::V6 => AddressRange::ANY_V6,
        }
    }
}

/// IP protocol numbers used by the packet path.
pub mod protocol {
    /// ICMP for IPv4.
    pub const ICMP: u8 = 1;
    /// IPv4 in a tunnel.
    pub const IPV4: u8 = 4;
    /// TCP.
    pub const TCP: u8 = 6;
    /// UDP.
    pub const UDP: u8 = 17;
    /// IPv6 in a tunnel.
    pub const IPV6: u8 = 41;
    /// ESP.
    pub const ESP: u8 = 50;
    /// ICMP for IPv6.
    pub const ICMPV6: u8 = 58;
    /// No Next Header. In ESP, this value marks a dummy packet.
    pub const NO_NEXT_HEADER: u8 = 59;
    /// SCTP.
    pub const SCTP: u8 = 132;
    /// An experimental protocol number (RFC 3692). getvpn uses it as the ESP Next Header value when
    /// the payload starts with an anti-replay timestamp header (IP-D3P).
    pub const TIMESTAMP_HEADER: u8 = 253;
}
