//! The explicit IV: Sender-ID, then the sender's own counter (RFC 6054 §3, RFC 9838 §2.5).

use crate::esp::SenderId;

/// The split of the 64-bit IV into Sender-ID and counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IvFormat {
    sender_id_bits: u32,
}

impl IvFormat {
    /// Creates an IV format. Returns `None` unless `sender_id_bits` is between 1 and 32.
    pub const fn new(sender_id_bits: u8) -> Option<Self> {
        if sender_id_bits >= 1 && sender_id_bits <= 32 {
            Some(Self { sender_id_bits: sender_id_bits as u32 })
        } else {
            None
        }
    }

    /// Returns whether `sender` fits in the Sender-ID field.
    pub const fn can_encode_sender_id(self, sender: SenderId) -> bool {
        (sender.0 as u64) < 1 << self.sender_id_bits
    }

    /// Returns the width of the counter in bits.
    pub const fn counter_bits(self) -> u32 {
        64 - self.sender_id_bits
    }

    pub const fn max_counter(self) -> u64 {
        u64::MAX >> self.sender_id_bits
    }

    /// Encodes a Sender-ID and a counter as an IV.
    #[inline]
    pub const fn encode_iv(self, sender: SenderId, counter: u64) -> [u8; 8] {
        ((sender.0 as u64) << self.counter_bits() | counter & self.max_counter()).to_be_bytes()
    }

    /// Splits an IV into Sender-ID and counter.
    #[inline]
    pub const fn decode_iv(self, iv: [u8; 8]) -> (SenderId, u64) {
        let iv = u64::from_be_bytes(iv);
        (SenderId((iv >> self.counter_bits()) as u32), iv & self.max_counter())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn twelve_bit_iv_matches_reference_example() {
        let format = IvFormat::new(12).expect("12 bits");
        assert_eq!(format.encode_iv(SenderId(5), 1), [0x00, 0x50, 0, 0, 0, 0, 0, 1]);
        assert_eq!(format.decode_iv([0x00, 0x50, 0, 0, 0, 0, 0, 1]), (SenderId(5), 1));
    }

    #[test]
    fn every_width_keeps_sender_and_counter_apart() {
        for bits in [1, 8, 12, 16, 24, 32] {
            let format = IvFormat::new(bits).expect("a width");
            let sender = SenderId((u64::MAX >> (64 - u32::from(bits))) as u32);
            assert!(format.can_encode_sender_id(sender));
            let iv = format.encode_iv(sender, format.max_counter());
            assert_eq!(iv, [0xff; 8]);
            assert_eq!(format.decode_iv(iv), (sender, format.max_counter()));
            assert!(bits == 32 || !format.can_encode_sender_id(SenderId(sender.0 + 1)));
        }
        assert!(IvFormat::new(0).is_none() && IvFormat::new(33).is_none());
    }
}
