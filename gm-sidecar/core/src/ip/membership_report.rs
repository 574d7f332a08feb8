//! Detection of multicast membership messages (IGMP and MLD).

use super::header::Header;
use super::protocol;
use crate::ip::Family;

/// Returns whether the packet is an IGMP (RFC 9776) or MLD (RFC 9777) message.
pub fn is_membership_report(packet: &[u8], header: &Header) -> bool {
    const IGMP: u8 = 2;
    const MLD_V1_TYPES: [u8; 3] = [130, 131, 132];
    const MLD_V2_REPORT: u8 = 143;
    match (header.family, header.protocol) {
        (Family::V4, IGMP) => true,
        (Family::V6, protocol::ICMPV6) => packet
            .get(header.header_length)
            .is_some_and(|kind| *kind == MLD_V2_REPORT || MLD_V1_TYPES.contains(kind)),
        _ => false,
    }
}
