//! The virtio-net header that a TUN device prepends to each packet (virtio 1.2 §5.1.6), in native
//! byte order.

/// Length of the virtio-net header in bytes.
pub const HEADER_LEN: usize = 10;

/// Length of the Ethernet header of a packet that was redirected from an interface. Its first byte
/// is zero, unlike that of an IP header.
pub const ETHERNET_HEADER_LEN: usize = 14;

/// The flag for a partial checksum (`VIRTIO_NET_HDR_F_NEEDS_CSUM`). The field at
/// `checksum_start + checksum_offset` then covers only the pseudo-header.
const NEEDS_CHECKSUM: u8 = 1;
/// The ECN flag in the GSO type field (`VIRTIO_NET_HDR_GSO_ECN`).
const GSO_ECN: u8 = 0x80;

/// The GSO type of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GsoType {
    None,
    /// TCP over IPv4.
    TcpV4,
    /// TCP over IPv6.
    TcpV6,
    /// UDP datagrams of equal size, over IPv4 or IPv6.
    Udp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VirtioHeader {
    /// Whether the transport checksum is partial and must be completed.
    pub needs_checksum: bool,
    pub segmentation: GsoType,
    /// Header length of a GSO packet in bytes. This is only a hint: the packet's own headers are
    /// authoritative.
    pub header_length: u16,
    /// Payload bytes per segment.
    pub segment_size: u16,
    /// Offset of the transport header.
    pub checksum_start: u16,
    /// Offset of the checksum field within the transport header.
    pub checksum_offset: u16,
}

impl VirtioHeader {
    /// The header for a non-GSO packet with a complete checksum.
    pub const NO_OFFLOAD: Self = Self {
        needs_checksum: false,
        segmentation: GsoType::None,
        header_length: 0,
        segment_size: 0,
        checksum_start: 0,
        checksum_offset: 0,
    };

    /// Parses the header. Returns `None` for an unsupported GSO type.
    pub fn parse(bytes: &[u8; HEADER_LEN]) -> Option<Self> {
        let word = |at: usize| u16::from_ne_bytes([bytes[at], bytes[at + 1]]);
        Some(Self {
            needs_checksum: bytes[0] & NEEDS_CHECKSUM != 0,
            segmentation: match bytes[1] & !GSO_ECN {
                0 => GsoType::None,
                1 => GsoType::TcpV4,
                4 => GsoType::TcpV6,
                5 => GsoType::Udp,
                _ => return None,
            },
            header_length: word(2),
            segment_size: word(4),
            checksum_start: word(6),
            checksum_offset: word(8),
        })
    }

    /// Serializes the header.
    pub fn encode(&self) -> [u8; HEADER_LEN] {
        let [h0, h1] = self.header_length.to_ne_bytes();
        let [s0, s1] = self.segment_size.to_ne_bytes();
        let [c0, c1] = self.checksum_start.to_ne_bytes();
        let [o0, o1] = self.checksum_offset.to_ne_bytes();
        let segmentation = match self.segmentation {
            GsoType::None => 0,
            GsoType::TcpV4 => 1,
            GsoType::TcpV6 => 4,
            GsoType::Udp => 5,
        };
        [
            if self.needs_checksum { NEEDS_CHECKSUM } else { 0 },
            segmentation,
            h0,
            h1,
            s0,
            s1,
            c0,
            c1,
            o0,
            o1,
        ]
    }
}

/// Returns the offset of the IP packet in a read from the TUN device.
#[inline]
pub fn packet_offset(read: &[u8]) -> usize {
    match read.get(HEADER_LEN) {
        Some(0) => HEADER_LEN + ETHERNET_HEADER_LEN,
        _ => HEADER_LEN,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_round_trips() {
        let header = VirtioHeader {
            needs_checksum: true,
            segmentation: GsoType::TcpV6,
            header_length: 72,
            segment_size: 1348,
            checksum_start: 40,
            checksum_offset: 16,
        };
        assert_eq!(VirtioHeader::parse(&header.encode()), Some(header));
        assert_eq!(VirtioHeader::parse(&[0; HEADER_LEN]), Some(VirtioHeader::NO_OFFLOAD));
        assert_eq!(
            VirtioHeader::parse(&[0, 3, 0, 0, 0, 0, 0, 0, 0, 0]),
            None,
            "UFO is unsupported"
        );
    }
}
