//! Detection of the messages that the kernel sends to a link's routers.

use super::header::Header;
use super::protocol;
use crate::ip::Family;

/// Returns whether the packet is an IGMP (RFC 9776) or MLD (RFC 9777) message, or a router
/// solicitation.
pub fn is_link_control(packet: &[u8], header: &Header) -> bool {
    const IGMP: u8 = 2;
    const MLD_TYPES: [u8; 4] = [130, 131, 132, 143];
    const ROUTER_SOLICITATION: u8 = 133;
    match (header.family, header.protocol) {
        (Family::V4, IGMP) => true,
        (Family::V6, protocol::ICMPV6) => packet
            .get(header.header_length)
            .is_some_and(|kind| *kind == ROUTER_SOLICITATION || MLD_TYPES.contains(kind)),
        _ => false,
    }
}
