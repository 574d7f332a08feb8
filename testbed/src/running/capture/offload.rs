//! Splits a UDP GSO packet into its individual datagrams.
//!
//! A packet socket receives the unsegmented packet and the segment size (`struct virtio_net_hdr`).
//! On a physical link, each segment would be a separate packet.

use super::frame::{ETHERNET_HEADER_LEN, Packet, protocol};

/// Length of the `struct virtio_net_hdr` that precedes each frame.
pub(super) const VNET_HEADER_LEN: usize = 10;
/// The `gso_type` for UDP segmentation (`VIRTIO_NET_HDR_GSO_UDP_L4`).
const GSO_UDP_L4: u8 = 5;
const UDP_HEADER_LEN: usize = 8;

/// Calls `sink` once for each segment of a UDP GSO packet. Other frames, including TCP GSO packets,
/// are not split.
///
/// The input must start with a `virtio_net_hdr`.
pub(super) fn split_udp_gso(captured: &[u8], mut sink: impl FnMut(&[u8])) {
    let Some((header, frame)) = captured.split_at_checked(VNET_HEADER_LEN) else {
        return;
    };
    let size = header
        .get(4..6)
        .and_then(|bytes| bytes.try_into().ok())
        .map_or(0, |bytes| usize::from(u16::from_ne_bytes(bytes)));
    if header.get(1) != Some(&GSO_UDP_L4) || size == 0 {
        return sink(frame);
    }
    let Some(packet) = Packet::parse(frame).filter(|packet| packet.protocol == protocol::UDP)
    else {
        return sink(frame);
    };
    let start = packet.payload_offset.saturating_add(UDP_HEADER_LEN);
    let (Some(headers), Some(payload)) = (frame.get(..start), frame.get(start..)) else {
        return sink(frame);
    };
    for segment in payload.chunks(size) {
        let mut out = headers.to_vec();
        out.extend_from_slice(segment);
        update_length_fields(&mut out, packet.payload_offset);
        sink(&out);
    }
}

/// Updates the IP and UDP length fields to match the frame's size.
fn update_length_fields(frame: &mut [u8], udp: usize) {
    let length = |from: usize| u16::try_from(frame.len().saturating_sub(from)).unwrap_or(u16::MAX);
    let ipv4_total = length(ETHERNET_HEADER_LEN);
    let ipv6_payload = length(ETHERNET_HEADER_LEN.saturating_add(40));
    let datagram = length(udp);
    let is_ipv4 = frame.get(ETHERNET_HEADER_LEN).is_some_and(|first| first >> 4 == 4);
    let (offset, value) = if is_ipv4 {
        (ETHERNET_HEADER_LEN.saturating_add(2), ipv4_total)
    } else {
        (ETHERNET_HEADER_LEN.saturating_add(4), ipv6_payload)
    };
    for (offset, value) in [(offset, value), (udp.saturating_add(4), datagram)] {
        let field = offset..offset.saturating_add(2);
        if let Some(field) = frame.get_mut(field) {
            field.copy_from_slice(&value.to_be_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::frame::samples::{ipv4, udp};
    use super::*;

    fn with_header(kind: u8, size: u16, frame: &[u8]) -> Vec<u8> {
        let mut captured = vec![0, kind, 0, 0];
        captured.extend(size.to_ne_bytes());
        captured.extend([0; 4]);
        captured.extend(frame);
        captured
    }

    fn payloads(captured: &[u8]) -> Vec<Vec<u8>> {
        let mut found = Vec::new();
        split_udp_gso(captured, |frame| {
            let packet = Packet::parse(frame).expect("IPv4");
            found.push(packet.udp_payload().expect("UDP").to_vec());
        });
        found
    }

    #[test]
    fn splits_udp_gso_packet_into_datagrams() {
        let frame = ipv4(1, 2, protocol::UDP, &udp(4500, 4500, b"aaaabbbbcc"));
        let found = payloads(&with_header(GSO_UDP_L4, 4, &frame));
        assert_eq!(found, [b"aaaa".to_vec(), b"bbbb".to_vec(), b"cc".to_vec()]);
    }

    #[test]
    fn an_ordinary_packet_passes_unchanged() {
        let frame = ipv4(1, 2, protocol::UDP, &udp(4500, 4500, b"aaaa"));
        assert_eq!(payloads(&with_header(0, 0, &frame)), [b"aaaa".to_vec()]);
        split_udp_gso(&[0; 9], |_| panic!("too short for a frame"));
    }
}
