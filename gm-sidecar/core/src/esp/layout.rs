//! Field offsets and size overhead of ESP packets.

use super::{aead::ICV_LEN, timestamp_header};
use crate::esp::Encapsulation;
use crate::ip::Family;
use crate::ip::protocol;

/// Combined length of SPI, sequence number and IV.
pub const ESP_HEADER_LEN: usize = 16;
/// Combined length of the Pad Length and Next Header fields.
const ESP_TRAILER_LEN: usize = 2;
const UDP_HEADER_LEN: usize = 8;

/// The ESP packet layout of an SA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EspLayout {
    /// Whether an anti-replay timestamp header precedes the inner packet.
    pub delay_header: bool,
}

/// Returns the ESP Next Header value for the inner packet's IP version.
pub const fn next_header(inner: Family) -> u8 {
    match inner {
        Family::V4 => protocol::IPV4,
        Family::V6 => protocol::IPV6,
    }
}

impl EspLayout {
    /// Returns the offset of the inner packet within the ESP packet.
    #[inline]
    pub const fn inner_packet_offset(self) -> usize {
        if self.delay_header {
            ESP_HEADER_LEN + timestamp_header::HEADER_LEN
        } else {
            ESP_HEADER_LEN
        }
    }

    /// Returns the padding length that aligns payload, padding and trailer to 4 bytes
    /// (RFC 4303 §2.4).
    #[inline]
    pub const fn padding_length(self, inner_len: usize) -> usize {
        // The anti-replay timestamp header does not affect the padding, because its length (12
        // bytes) is a multiple of 4.
        (4 - (inner_len + ESP_TRAILER_LEN) % 4) % 4
    }

    /// Returns the length of the ESP packet that encapsulates `inner_len` bytes.
    #[inline]
    pub const fn esp_packet_length(self, inner_len: usize) -> usize {
        self.inner_packet_offset()
            + inner_len
            + self.padding_length(inner_len)
            + ESP_TRAILER_LEN
            + ICV_LEN
    }

    /// Returns the length of the largest inner packet that fits in `mtu` bytes after encapsulation.
    pub const fn max_inner_len(
        self,
        mtu: usize,
        family: Family,
        encapsulation: Encapsulation,
    ) -> usize {
        let outer_headers = match family {
            Family::V4 => 20,
            Family::V6 => 40,
        } + match encapsulation {
            Encapsulation::Udp => UDP_HEADER_LEN,
            Encapsulation::Raw => 0,
        };
        let ciphertext_len =
            mtu.saturating_sub(outer_headers + self.inner_packet_offset() + ICV_LEN);
        // Round the ciphertext length down to a multiple of 4, then subtract the 2-byte trailer.
        (ciphertext_len / 4 * 4).saturating_sub(ESP_TRAILER_LEN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn max_inner_len_is_exact(
            outer in 576usize..9000, delay_header: bool, v6: bool, raw: bool
        ) {
            let layout = EspLayout { delay_header };
            let family = if v6 { Family::V6 } else { Family::V4 };
            let encapsulation = if raw { Encapsulation::Raw } else { Encapsulation::Udp };
            let outer_headers = if v6 { 40 } else { 20 } + if raw { 0 } else { 8 };
            let inner = layout.max_inner_len(outer, family, encapsulation);
            prop_assert!(outer_headers + layout.esp_packet_length(inner) <= outer);
            prop_assert!(outer_headers + layout.esp_packet_length(inner + 1) > outer);
        }
    }
}
