//! The 5-tuple that identifies a flow. Used to look up policy and to batch packets of the same
//! flow.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::header::{FragmentKind, Header};
use crate::ip::Family;
use std::net::IpAddr;

/// The 5-tuple of a flow. Addresses are stored as 128-bit integers, and `family` distinguishes IPv4
/// from IPv6.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flow {
    pub source: u128,
    pub destination: u128,
    /// Source and destination port, or 0 if the packet has no ports.
    pub ports: (u16, u16),
    /// Whether the packet contains ports.
    pub has_ports: bool,
    /// Whether this is a non-initial fragment, which has no upper-layer header.
    pub later_fragment: bool,
    /// Upper-layer protocol number.
    pub protocol: u8,
    pub family: Family,
}

pub fn address_to_u128(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u128::from(u32::from(address)),
        IpAddr::V6(address) => u128::from(address),
    }
}

impl Flow {
    /// Returns the flow key of a packet.
    #[inline]
    pub fn from_header(header: &Header) -> Self {
        Self {
            source: address_to_u128(header.source),
            destination: address_to_u128(header.destination),
            ports: header.ports.unwrap_or_default(),
            has_ports: header.ports.is_some(),
            later_fragment: header.fragment == FragmentKind::Later,
            protocol: header.protocol,
            family: header.family,
        }
    }

    pub fn is_multicast(&self) -> bool {
        match self.family {
            Family::V4 => self.destination >> 28 == 0xe,
            Family::V6 => self.destination >> 120 == 0xff,
        }
    }

    /// Returns a non-cryptographic hash of the flow, for caches and load distribution.
    #[inline]
    pub fn hash(&self) -> u64 {
        const HASH_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
        let mut state = 0u64;
        let mut mix =
            |value: u64| state = (state ^ value).wrapping_mul(HASH_MULTIPLIER).rotate_left(29);
        mix(self.source as u64);
        mix((self.source >> 64) as u64);
        mix(self.destination as u64);
        mix((self.destination >> 64) as u64);
        mix(u64::from(self.ports.0) << 32
            | u64::from(self.ports.1) << 16
            | u64::from(self.protocol) << 8
            | u64::from(self.has_ports) << 1
            | u64::from(self.later_fragment));
        (state ^ (state >> 32)).wrapping_mul(HASH_MULTIPLIER)
    }
}

/// Source and destination socket addresses for one direction of a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SocketPair {
    pub source: SocketAddr,
    pub destination: SocketAddr,
}

impl SocketPair {
    #[must_use]
    pub fn reversed(self) -> Self {
        Self { source: self.destination, destination: self.source }
    }
}
