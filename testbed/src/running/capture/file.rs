//! Writes captured packets as a pcapng file (IETF draft-ietf-opsawg-pcapng), for tshark and
//! Wireshark.

use std::io::{self, Write};
use std::time::Duration;

/// The pcap link type for Ethernet.
const LINKTYPE_ETHERNET: u16 = 1;

/// A streaming pcapng writer.
pub struct PcapngWriter<W: Write> {
    out: W,
}

impl<W: Write> PcapngWriter<W> {
    /// Writes the section header and one interface description block per entry of `interfaces`.
    /// Interface IDs follow that order.
    pub fn new(out: W, interfaces: &[String]) -> io::Result<Self> {
        let mut file = Self { out };
        let mut section = Vec::new();
        section.extend(0x1a2b_3c4d_u32.to_le_bytes()); // byte-order magic
        section.extend([1, 0, 0, 0]); // version 1.0
        section.extend((-1_i64).to_le_bytes()); // section length: unspecified
        file.write_block(0x0a0d_0d0a, &section)?;
        for name in interfaces {
            let mut body = Vec::new();
            body.extend(LINKTYPE_ETHERNET.to_le_bytes());
            body.extend([0; 2]);
            body.extend(0_u32.to_le_bytes()); // snap length: unlimited
            push_option(&mut body, 2, name.as_bytes()); // if_name
            push_option(&mut body, 9, &[9]); // if_tsresol: nanoseconds
            push_option(&mut body, 0, &[]);
            file.write_block(1, &body)?;
        }
        Ok(file)
    }

    /// Writes a frame that was captured on the given pcapng interface ID.
    pub fn write_packet(&mut self, interface: u32, time: Duration, frame: &[u8]) -> io::Result<()> {
        let nanoseconds = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let [high, low] = [nanoseconds >> 32, nanoseconds & 0xffff_ffff]
            .map(|half| u32::try_from(half).unwrap_or(u32::MAX));
        let length = u32::try_from(frame.len()).unwrap_or(u32::MAX);
        let mut body = Vec::with_capacity(frame.len().saturating_add(24));
        for value in [interface, high, low, length, length] {
            body.extend(value.to_le_bytes());
        }
        body.extend(frame);
        self.write_block(6, &body)
    }

    pub fn finish(mut self) -> io::Result<()> {
        self.out.flush()
    }

    fn write_block(&mut self, kind: u32, body: &[u8]) -> io::Result<()> {
        let padding = body.len().wrapping_neg() % 4;
        let total = body.len().saturating_add(padding).saturating_add(12);
        let total =
            u32::try_from(total).map_err(|_| io::Error::from(io::ErrorKind::InvalidData))?;
        self.out.write_all(&kind.to_le_bytes())?;
        self.out.write_all(&total.to_le_bytes())?;
        self.out.write_all(body)?;
        self.out.write_all(&[0; 3][..padding])?;
        self.out.write_all(&total.to_le_bytes())
    }
}

fn push_option(body: &mut Vec<u8>, code: u16, value: &[u8]) {
    let length = u16::try_from(value.len()).unwrap_or(u16::MAX);
    body.extend(code.to_le_bytes());
    body.extend(length.to_le_bytes());
    body.extend(value);
    let padding = value.len().wrapping_neg() % 4;
    body.extend(std::iter::repeat_n(0, padding));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_block_is_padded_and_carries_its_length_at_both_ends() {
        let mut out = Vec::new();
        let mut file = PcapngWriter::new(&mut out, &["m-1".to_owned()]).expect("memory");
        file.write_packet(0, Duration::from_nanos(5), b"12345").expect("memory");
        file.finish().expect("memory");
        let mut rest = out.as_slice();
        let mut kinds = Vec::new();
        while !rest.is_empty() {
            let word = |at: usize| u32::from_le_bytes(rest[at..at + 4].try_into().expect("four"));
            let total = usize::try_from(word(4)).expect("small");
            assert_eq!(total % 4, 0);
            assert_eq!(word(total - 4), word(4));
            kinds.push(word(0));
            rest = &rest[total..];
        }
        assert_eq!(kinds, [0x0a0d_0d0a, 1, 6]);
    }
}
