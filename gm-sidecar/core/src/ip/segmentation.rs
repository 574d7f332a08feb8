//! Software segmentation of GSO packets read from the TUN device.
//!
//! Each segment is written directly into the caller's encryption buffer, so it is copied only once.

use super::checksum;
use super::header::{FragmentKind, Header, MalformedPacket};
use super::protocol;
use super::virtio::{GsoType, VirtioHeader};
use crate::ip::Family;

const TCP_HEADER_LEN: usize = 20;
const UDP_HEADER_LEN: usize = 8;
const TCP_FIN: u8 = 0x01;
const TCP_PSH: u8 = 0x08;
const TCP_CWR: u8 = 0x80;
const TCP_CHECKSUM_OFFSET: usize = 16;
const UDP_CHECKSUM_OFFSET: usize = 6;

/// A GSO packet split into segments.
#[derive(Debug, Clone, Copy)]
pub struct Segments<'a> {
    packet: &'a [u8],
    family: Family,
    tcp: bool,
    transport: usize,
    headers: usize,
    payload_per_segment: usize,
}

impl<'a> Segments<'a> {
    /// Splits a GSO packet into segments. Reduces the TCP segment size if needed to fit `mtu`,
    /// which applies before encryption. Never resizes UDP datagrams. Fails if the headers are
    /// truncated or inconsistent.
    pub fn new(
        packet: &'a [u8],
        header: &Header,
        virtio: &VirtioHeader,
        mtu: usize,
    ) -> Result<Self, MalformedPacket> {
        let transport = header.header_length;
        let (tcp, family) = match virtio.segmentation {
            GsoType::TcpV4 => (true, Family::V4),
            GsoType::TcpV6 => (true, Family::V6),
            GsoType::Udp => (false, header.family),
            GsoType::None => return Err(MalformedPacket),
        };
        let expected = if tcp { protocol::TCP } else { protocol::UDP };
        if family != header.family
            || header.protocol != expected
            || header.total_length != packet.len()
        {
            return Err(MalformedPacket);
        }
        let rest = packet.get(transport..).ok_or(MalformedPacket)?;
        let transport_length = if tcp {
            let length = usize::from(rest.get(12).ok_or(MalformedPacket)? >> 4) * 4;
            if length < TCP_HEADER_LEN {
                return Err(MalformedPacket);
            }
            length
        } else {
            UDP_HEADER_LEN
        };
        let headers = transport + transport_length;
        let mut payload_per_segment = usize::from(virtio.segment_size);
        if tcp {
            payload_per_segment = payload_per_segment.min(mtu.saturating_sub(headers));
        }
        if packet.len() <= headers || payload_per_segment == 0 {
            return Err(MalformedPacket);
        }
        Ok(Self { packet, family, tcp, transport, headers, payload_per_segment })
    }

    /// Splits a non-GSO TCP segment that exceeds `mtu`, as if it were a GSO packet.
    ///
    /// Returns `None` for other protocols, fragments and signed segments (RFC 2385, RFC 5925). Also
    /// returns `None` if the checksum is bad, because recomputing it would hide the corruption.
    pub fn from_oversized_tcp(packet: &'a [u8], header: &Header, mtu: usize) -> Option<Self> {
        if header.protocol != protocol::TCP || header.fragment != FragmentKind::Whole {
            return None;
        }
        let segmentation = match header.family {
            Family::V4 => GsoType::TcpV4,
            Family::V6 => GsoType::TcpV6,
        };
        let virtio =
            VirtioHeader { segmentation, segment_size: u16::MAX, ..VirtioHeader::NO_OFFLOAD };
        let segments = Self::new(packet, header, &virtio, mtu).ok()?;
        let addresses = match header.family {
            Family::V4 => packet.get(12..20)?,
            Family::V6 => packet.get(8..40)?,
        };
        let transport = packet.get(header.header_length..)?;
        let options = packet.get(header.header_length + TCP_HEADER_LEN..segments.headers)?;
        let pseudo = checksum::pseudo_header_sum(addresses, protocol::TCP, transport.len());
        let checksum_ok = checksum::fold(pseudo + checksum::sum(transport)) == u16::MAX;
        (checksum_ok && !has_tcp_auth_option(options)).then_some(segments)
    }

    /// Returns the number of segments, which is at least 1.
    pub fn segment_count(&self) -> usize {
        (self.packet.len() - self.headers).div_ceil(self.payload_per_segment)
    }

    /// Returns the length in bytes of segment `index` (zero-based).
    pub fn segment_length(&self, index: usize) -> usize {
        let payload = self.packet.len() - self.headers;
        let before = (index * self.payload_per_segment).min(payload);
        self.headers + self.payload_per_segment.min(payload - before)
    }

    /// Writes the segment with the given index into `out`.
    ///
    /// # Panics
    /// Panics unless `out` is exactly [`Self::segment_length`] bytes long.
    #[inline]
    pub fn write_segment(&self, index: usize, out: &mut [u8]) {
        let length = self.segment_length(index);
        assert_eq!(out.len(), length, "buffer length must equal the segment length");
        let skip = index * self.payload_per_segment;
        let (headers, payload) = out.split_at_mut(self.headers);
        headers.copy_from_slice(&self.packet[..self.headers]);
        payload.copy_from_slice(&self.packet[self.headers + skip..][..payload.len()]);
        let last = self.headers + skip + payload.len() == self.packet.len();

        let (network, transport) = headers.split_at_mut(self.transport);
        let transport_length = length - self.transport;
        let pseudo = match self.family {
            Family::V4 => {
                network[2..4].copy_from_slice(&(length as u16).to_be_bytes());
                let id = u16::from_be_bytes([network[4], network[5]]).wrapping_add(index as u16);
                network[4..6].copy_from_slice(&id.to_be_bytes());
                network[10..12].fill(0);
                let sum = checksum::finish(checksum::sum(network));
                network[10..12].copy_from_slice(&sum);
                &network[12..20]
            }
            Family::V6 => {
                network[4..6].copy_from_slice(&((length - 40) as u16).to_be_bytes());
                &network[8..40]
            }
        };
        let (number, checksum_at) = if self.tcp {
            let sequence =
                u32::from_be_bytes([transport[4], transport[5], transport[6], transport[7]]);
            transport[4..8].copy_from_slice(&sequence.wrapping_add(skip as u32).to_be_bytes());
            if !last {
                transport[13] &= !(TCP_FIN | TCP_PSH);
            }
            if index > 0 {
                transport[13] &= !TCP_CWR;
            }
            (protocol::TCP, TCP_CHECKSUM_OFFSET)
        } else {
            transport[4..6].copy_from_slice(&(transport_length as u16).to_be_bytes());
            (protocol::UDP, UDP_CHECKSUM_OFFSET)
        };
        transport[checksum_at..checksum_at + 2].fill(0);
        let mut sum = checksum::finish(
            checksum::pseudo_header_sum(pseudo, number, transport_length)
                + checksum::sum(transport)
                + checksum::sum(payload),
        );
        if !self.tcp && sum == [0, 0] {
            sum = [0xff, 0xff]; // Send 0xffff, because 0 means "no UDP checksum" (RFC 768).
        }
        transport[checksum_at..checksum_at + 2].copy_from_slice(&sum);
    }
}

/// Returns whether the TCP options include TCP-MD5 or TCP-AO. Also returns true for malformed
/// options.
fn has_tcp_auth_option(mut options: &[u8]) -> bool {
    const OPTION_END: u8 = 0;
    const OPTION_NOP: u8 = 1;
    const OPTION_TCP_MD5: u8 = 19;
    const OPTION_TCP_AO: u8 = 29;
    while let Some((&kind, rest)) = options.split_first() {
        options = match kind {
            OPTION_END => return false,
            OPTION_NOP => rest,
            OPTION_TCP_MD5 | OPTION_TCP_AO => return true,
            _ => match rest.first().and_then(|length| options.get(usize::from(*length)..)) {
                Some(after) if after.len() < options.len() => after,
                _ => return true,
            },
        };
    }
    false
}

/// Completes the offloaded transport checksum of a non-GSO packet. Fails if the offsets in the
/// virtio header are out of bounds.
pub fn complete_checksum(packet: &mut [u8], virtio: &VirtioHeader) -> Result<(), MalformedPacket> {
    if !virtio.needs_checksum {
        return Ok(());
    }
    let start = usize::from(virtio.checksum_start);
    let at = start + usize::from(virtio.checksum_offset);
    if start < 20 || at + 2 > packet.len() {
        return Err(MalformedPacket);
    }
    let mut sum = checksum::finish(checksum::sum(&packet[start..]));
    if sum == [0, 0] && usize::from(virtio.checksum_offset) == UDP_CHECKSUM_OFFSET {
        sum = [0xff, 0xff];
    }
    packet[at..at + 2].copy_from_slice(&sum);
    Ok(())
}
