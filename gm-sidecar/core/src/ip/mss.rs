//! TCP MSS clamping, so that segments fit the MTU after encryption.

use super::checksum;
use super::header::{FragmentKind, Header};
use super::protocol;
use crate::ip::Family;

const TCP_SYN: u8 = 0x02;
const OPTION_END: u8 = 0;
const OPTION_NOP: u8 = 1;
const OPTION_MSS: u8 = 2;
/// The option kind of the TCP Authentication Option (RFC 5925). Its MAC covers other TCP options,
/// including the MSS.
const OPTION_TCP_AO: u8 = 29;
/// Length of the TCP timestamp option in bytes, including padding. MSS rounding assumes that every
/// data segment carries this option.
const TIMESTAMP_OPTION_LEN: u16 = 12;
/// Payload size alignment for full-size TCP segments, in bytes. The MSS is rounded down so that the
/// payload size is a multiple of this value.
///
/// Other sizes can make the kernel's memory copies 15 times slower on AMD Zen 3. The slowdown
/// occurs when the destination page offset exceeds the source page offset by a few bytes.
const PAYLOAD_ALIGNMENT: u16 = 8;
/// Lower bound for the clamped MSS. RFC 9293 requires IPv4 hosts to accept 536 bytes.
const MIN_MSS: u16 = 536;

/// Clamps the MSS option of a TCP SYN to fit `mtu`. Also rounds the MSS down, because the kernel
/// copies aligned payloads faster. Returns whether the packet changed.
///
/// Updates the TCP checksum. The checksum must not be partial (offloaded).
pub fn clamp_mss(packet: &mut [u8], header: &Header, mtu: usize) -> bool {
    if header.protocol != protocol::TCP || header.fragment != FragmentKind::Whole {
        return false;
    }
    let network = match header.family {
        Family::V4 => 20,
        Family::V6 => 40,
    };
    let limit = u16::try_from(mtu.saturating_sub(network + 20)).unwrap_or(u16::MAX).max(MIN_MSS);
    let Some(transport) = packet.get_mut(header.header_length..header.total_length) else {
        return false;
    };
    let Some(&[.., offset, flags]) = transport.first_chunk::<14>() else {
        return false;
    };
    if flags & TCP_SYN == 0 {
        return false;
    }
    let end = (usize::from(offset >> 4) * 4).min(transport.len());
    let mut at = 20;
    let mut segment_size = None;
    let mut authenticated = false;
    while at < end && transport[at] != OPTION_END {
        if transport[at] == OPTION_NOP {
            at += 1;
            continue;
        }
        let length = transport.get(at + 1).map_or(0, |length| usize::from(*length));
        if length < 2 || at + length > end {
            break;
        }
        match transport[at] {
            OPTION_MSS if length == 4 => segment_size = segment_size.or(Some(at + 2)),
            OPTION_TCP_AO => authenticated = true,
            _ => {}
        }
        at += length;
    }
    segment_size.is_some_and(|at| clamp_mss_option(transport, at, limit, !authenticated))
}

fn clamp_mss_option(transport: &mut [u8], at: usize, limit: u16, round: bool) -> bool {
    let before = [transport[at], transport[at + 1]];
    let mut limit = limit.min(u16::from_be_bytes(before));
    if round && limit > MIN_MSS {
        limit = (limit - (limit - TIMESTAMP_OPTION_LEN) % PAYLOAD_ALIGNMENT).max(MIN_MSS);
    }
    if limit == u16::from_be_bytes(before) {
        return false;
    }
    let after = limit.to_be_bytes();
    transport[at..at + 2].copy_from_slice(&after);
    // At an odd offset, the MSS field straddles two 16-bit checksum words. The checksum update then
    // needs the old and new values byte-swapped.
    let (before, after) = if at.is_multiple_of(2) {
        (before, after)
    } else {
        ([before[1], before[0]], [after[1], after[0]])
    };
    let mut sum = [transport[16], transport[17]];
    checksum::update(&mut sum, before, after);
    transport[16..18].copy_from_slice(&sum);
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds an IPv4 SYN with the given options and a valid checksum.
    fn syn(options: &[u8]) -> Vec<u8> {
        assert_eq!(options.len() % 4, 0);
        let mut packet = hex::decode("4500000000004000400600000a0000010a000002").expect("hex");
        packet.extend([0x30, 0x39, 0, 80, 0, 0, 0, 1, 0, 0, 0, 0]);
        packet.extend([(((20 + options.len()) / 4) << 4) as u8, TCP_SYN, 0xff, 0xff, 0, 0, 0, 0]);
        packet.extend(options);
        let length = packet.len() as u16;
        packet[2..4].copy_from_slice(&length.to_be_bytes());
        let pseudo = checksum::pseudo_header_sum(&packet[12..20], 6, packet.len() - 20);
        let sum = checksum::finish(pseudo + checksum::sum(&packet[20..]));
        packet[36..38].copy_from_slice(&sum);
        packet
    }

    fn has_valid_checksum(packet: &[u8]) -> bool {
        let pseudo = checksum::pseudo_header_sum(&packet[12..20], 6, packet.len() - 20);
        checksum::fold(pseudo + checksum::sum(&packet[20..])) == 0xffff
    }

    fn clamp_options(options: &[u8], mtu: usize) -> (bool, Vec<u8>) {
        let mut packet = syn(options);
        let header = Header::parse(&packet).expect("well formed");
        let changed = clamp_mss(&mut packet, &header, mtu);
        assert!(has_valid_checksum(&packet));
        (changed, packet[40..].to_vec())
    }

    #[test]
    fn lowers_large_mss_and_updates_checksum() {
        assert_eq!(clamp_options(&[2, 4, 0x05, 0xb4], 1420), (true, vec![2, 4, 0x05, 0x64]));
        // A single NOP puts the MSS option at an odd offset.
        assert_eq!(
            clamp_options(&[1, 2, 4, 0x05, 0xb4, 1, 1, 0], 1420),
            (true, vec![1, 2, 4, 0x05, 0x64, 1, 1, 0])
        );
    }

    #[test]
    fn ignores_small_mss_and_malformed_options() {
        assert!(!clamp_options(&[2, 4, 0x05, 0x04], 1420).0);
        assert!(!clamp_options(&[3, 0, 2, 4], 1420).0, "a zero-length option stops parsing");
        assert!(
            !clamp_options(&[3, 200, 2, 4], 1420).0,
            "an option that overruns the header stops parsing"
        );
        assert!(!clamp_options(&[], 1420).0);
    }

    #[test]
    fn the_payload_of_a_full_segment_is_rounded_unless_the_options_are_authenticated() {
        let [announced, rounded] =
            [1386_u16, 1380].map(|size| [[2, 4], size.to_be_bytes()].concat());
        assert_eq!(clamp_options(&announced, 1426), (true, rounded));
        let authenticated = [&announced[..], &[OPTION_TCP_AO, 4, 0, 0]].concat();
        assert!(!clamp_options(&authenticated, 1426).0);
        assert!(!clamp_options(&[2, 4, 0x02, 0x18], 1426).0, "536 is the minimum");
    }

    #[test]
    fn packets_that_are_not_syn_are_left_alone() {
        let mut packet = syn(&[2, 4, 0x05, 0xb4]);
        packet[33] = 0x10;
        let header = Header::parse(&packet).expect("well formed");
        assert!(!clamp_mss(&mut packet, &header, 1420));
    }
}
