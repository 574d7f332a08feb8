//! Outer IP header fields of a received ESP packet.

use std::net::IpAddr;

use crate::esp::Encapsulation;
use crate::ip::Family;

/// The fields of a received packet's outer headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OuterHeader {
    pub source: IpAddr,
    pub destination: IpAddr,
    pub traffic_class: u8,
    pub encapsulation: Encapsulation,
}

impl OuterHeader {
    pub(super) fn family(&self) -> Family {
        match self.destination {
            IpAddr::V4(_) => Family::V4,
            IpAddr::V6(_) => Family::V6,
        }
    }
}
