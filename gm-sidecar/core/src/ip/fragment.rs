//! IPv4 fragmentation before encryption (RFC 791 §3.2).
//!
//! Each fragment is encrypted as a separate ESP packet. Fragmenting an ESP packet instead would be
//! unreliable, because its fragments could be routed to different group members.

use super::checksum;
use super::header::{Header, IPV4_HEADER_LEN, MalformedPacket};

const MORE_FRAGMENTS: u16 = 0x2000;
const FRAGMENT_OFFSET_MASK: u16 = 0x1fff;
/// The "copied" flag of an IPv4 option type: the option is repeated in every fragment.
const IP_OPTION_COPIED_FLAG: u8 = 0x80;

/// An IPv4 packet split into fragments.
#[derive(Debug)]
pub struct Fragments<'a> {
    packet: &'a [u8],
    header_length: usize,
    /// Header for non-initial fragments. It contains only the options with the "copied" flag.
    later_header: [u8; 60],
    later_header_length: usize,
    first_payload: usize,
    later_payload: usize,
}

impl<'a> Fragments<'a> {
    /// Splits an IPv4 packet into fragments of at most `mtu` bytes. Fails if the packet is
    /// malformed or has DF set, or if `mtu` leaves no space for payload.
    pub fn new(packet: &'a [u8], header: &Header, mtu: usize) -> Result<Self, MalformedPacket> {
        let length = header.header_length;
        if header.dont_fragment || !(IPV4_HEADER_LEN..=60).contains(&length) {
            return Err(MalformedPacket);
        }
        let packet = packet.get(..header.total_length).ok_or(MalformedPacket)?;
        let mut later = [0; 60];
        later[..IPV4_HEADER_LEN].copy_from_slice(&packet[..IPV4_HEADER_LEN]);
        let options = packet.get(IPV4_HEADER_LEN..length).ok_or(MalformedPacket)?;
        let later_length =
            IPV4_HEADER_LEN + copy_ipv4_options(options, &mut later[IPV4_HEADER_LEN..])?;
        later[0] = 0x40 | (later_length / 4) as u8;
        let round_down_to_8 = |space: usize| space / 8 * 8;
        let first_payload = round_down_to_8(mtu.saturating_sub(length));
        let later_payload = round_down_to_8(mtu.saturating_sub(later_length));
        if first_payload == 0 || later_payload == 0 {
            return Err(MalformedPacket);
        }
        Ok(Self {
            packet,
            header_length: length,
            later_header: later,
            later_header_length: later_length,
            first_payload,
            later_payload,
        })
    }

    /// Returns the number of fragments, which is 1 if the packet fits the MTU.
    pub fn fragment_count(&self) -> usize {
        let payload = self.packet.len() - self.header_length;
        1 + payload.saturating_sub(self.first_payload).div_ceil(self.later_payload)
    }

    fn payload_range(&self, index: usize) -> std::ops::Range<usize> {
        let end = self.packet.len();
        let start = match index {
            0 => self.header_length,
            _ => self.header_length + self.first_payload + (index - 1) * self.later_payload,
        };
        let size = if index == 0 { self.first_payload } else { self.later_payload };
        start.min(end)..(start + size).min(end)
    }

    /// Returns the length in bytes of fragment `index` (zero-based).
    pub fn fragment_length(&self, index: usize) -> usize {
        self.payload_range(index).len()
            + if index == 0 { self.header_length } else { self.later_header_length }
    }

    /// Writes the fragment with the given index into `out`.
    ///
    /// # Panics
    /// Panics unless `out` is exactly [`Self::fragment_length`] bytes long.
    pub fn write_fragment(&self, index: usize, out: &mut [u8]) {
        assert_eq!(
            out.len(),
            self.fragment_length(index),
            "buffer length must equal the fragment length"
        );
        let header = if index == 0 {
            &self.packet[..self.header_length]
        } else {
            &self.later_header[..self.later_header_length]
        };
        let range = self.payload_range(index);
        let length = out.len() as u16;
        let (head, payload) = out.split_at_mut(header.len());
        head.copy_from_slice(header);
        payload.copy_from_slice(&self.packet[range.clone()]);
        head[2..4].copy_from_slice(&length.to_be_bytes());
        // The original packet may itself be a fragment. Add its offset to each new fragment's
        // offset, and copy its More Fragments flag to the last new fragment.
        let flags_and_offset = u16::from_be_bytes([self.packet[6], self.packet[7]]);
        let offset = (flags_and_offset & FRAGMENT_OFFSET_MASK)
            + ((range.start - self.header_length) / 8) as u16;
        let more = if range.end < self.packet.len() {
            MORE_FRAGMENTS
        } else {
            flags_and_offset & MORE_FRAGMENTS
        };
        head[6..8].copy_from_slice(&(offset & FRAGMENT_OFFSET_MASK | more).to_be_bytes());
        head[10..12].fill(0);
        let sum = checksum::finish(checksum::sum(head));
        head[10..12].copy_from_slice(&sum);
    }
}

/// Writes the IPv4 options that every fragment must repeat. Returns the number of bytes written to
/// `out`, rounded up to a multiple of 4.
fn copy_ipv4_options(options: &[u8], out: &mut [u8]) -> Result<usize, MalformedPacket> {
    let mut from = 0;
    let mut to = 0;
    while let Some(&kind) = options.get(from) {
        let length = match kind {
            0 => break,
            1 => 1,
            _ => usize::from(*options.get(from + 1).ok_or(MalformedPacket)?),
        };
        let option =
            options.get(from..from + length).filter(|_| length > 0).ok_or(MalformedPacket)?;
        if kind & IP_OPTION_COPIED_FLAG != 0 {
            out.get_mut(to..to + length).ok_or(MalformedPacket)?.copy_from_slice(option);
            to += length;
        }
        from += length;
    }
    Ok(to.next_multiple_of(4))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn packet(options: &[u8], flags: u16, payload: usize) -> Vec<u8> {
        let mut packet = hex::decode("4500000077770000401100000a0000010a000002").expect("hex");
        packet[0] = 0x40 | ((20 + options.len()) / 4) as u8;
        packet[6..8].copy_from_slice(&flags.to_be_bytes());
        packet.extend(options);
        packet.extend((0..payload).map(|n| n as u8));
        let length = packet.len() as u16;
        packet[2..4].copy_from_slice(&length.to_be_bytes());
        packet
    }

    /// Validates and reassembles fragments (RFC 791 §3.2).
    fn reassemble(fragments: &[Vec<u8>], mtu: usize) -> (Vec<u8>, u16, bool) {
        let mut payload = Vec::new();
        let mut first = None;
        let mut more = true;
        for fragment in fragments {
            assert!(fragment.len() <= mtu);
            let header = Header::parse(fragment).expect("well formed");
            assert_eq!(header.total_length, fragment.len());
            assert_eq!(checksum::fold(checksum::sum(&fragment[..header.header_length])), 0xffff);
            assert!(more, "nothing follows the last fragment");
            let flags_and_offset = u16::from_be_bytes([fragment[6], fragment[7]]);
            let base = *first.get_or_insert(flags_and_offset & FRAGMENT_OFFSET_MASK);
            assert_eq!(
                usize::from((flags_and_offset & FRAGMENT_OFFSET_MASK) - base) * 8,
                payload.len()
            );
            payload.extend(&fragment[header.header_length..]);
            more = flags_and_offset & MORE_FRAGMENTS != 0;
        }
        (payload, first.unwrap_or(0), more)
    }

    fn fragment_packet(packet: &[u8], mtu: usize) -> Vec<Vec<u8>> {
        let header = Header::parse(packet).expect("well formed");
        let fragments = Fragments::new(packet, &header, mtu).expect("packet can be fragmented");
        (0..fragments.fragment_count())
            .map(|index| {
                let mut out = vec![0; fragments.fragment_length(index)];
                fragments.write_fragment(index, &mut out);
                out
            })
            .collect()
    }

    proptest! {
        #[test]
        fn fragments_reassemble_to_the_packet(
            payload in 1usize..5000, mtu in 68usize..1600, offset in 0u16..2000, more: bool, options in 0usize..3
        ) {
            // The cases are no options, Record Route (not copied), and Loose Source Route (copied)
            // plus Record Route.
            let options: &[u8] = [&[][..], &[7, 7, 4, 0, 0, 0, 0, 0], &[131, 7, 4, 10, 0, 0, 9, 1, 7, 3, 4, 0]][options];
            let flags = offset | if more { MORE_FRAGMENTS } else { 0 };
            let packet = packet(options, flags, payload);
            let fragments = fragment_packet(&packet, mtu);
            let (reassembled, first, still_more) = reassemble(&fragments, mtu);
            prop_assert_eq!(&reassembled[..], &packet[20 + options.len()..]);
            prop_assert_eq!((first, still_more), (offset, more));
        }
    }

    #[test]
    fn only_copied_options_are_repeated() {
        let fragments = fragment_packet(&packet(&[7, 3, 4, 131, 3, 4, 0, 0], 0, 400), 200);
        assert_eq!(fragments[0][20..28], [7, 3, 4, 131, 3, 4, 0, 0]);
        assert_eq!(fragments[1][0], 0x46);
        assert_eq!(fragments[1][20..24], [131, 3, 4, 0]);
    }

    #[test]
    fn rejects_packet_with_df_set() {
        let packet = packet(&[], 0x4000, 400);
        let header = Header::parse(&packet).expect("well formed");
        assert!(Fragments::new(&packet, &header, 200).is_err());
    }
}
