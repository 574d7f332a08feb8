//! Field offsets and size overhead of ESP packets.

use super::{aead::ICV, delay};
use crate::esp::Encapsulation;
use crate::ip::Family;
use crate::ip::protocol;

/// Combined length of SPI, sequence number and IV.
pub const HEADER: usize = 16;
/// Combined length of the Pad Length and Next Header fields.
const TRAILER: usize = 2;
const UDP: usize = 8;

/// The ESP packet layout of an SA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    /// Whether a pseudotime header comes before the inner packet.
    pub delay_header: bool,
}

/// Returns the ESP Next Header value for the inner packet's IP version.
pub const fn next_header(inner: Family) -> u8 {
    match inner {
        Family::V4 => protocol::IPV4,
        Family::V6 => protocol::IPV6,
    }
}

impl Layout {
    /// Returns the offset of the inner packet within the ESP packet.
    #[inline]
    pub const fn inner_offset(self) -> usize {
        if self.delay_header {
            HEADER + delay::LENGTH
        } else {
            HEADER
        }
    }

    /// Returns the padding length that aligns payload, padding and trailer to 4 bytes
    /// (RFC 4303 §2.4).
    #[inline]
    pub const fn padding(self, inner: usize) -> usize {
        // The 12-byte pseudotime header does not affect alignment.
        (4 - (inner + TRAILER) % 4) % 4
    }

    /// Returns the ESP packet length for an inner packet of `inner` bytes.
    #[inline]
    pub const fn sealed_length(self, inner: usize) -> usize {
        self.inner_offset() + inner + self.padding(inner) + TRAILER + ICV
    }

    /// Returns the maximum inner packet length for an outer packet of at most `outer` bytes.
    pub const fn largest_inner(
        self,
        outer: usize,
        family: Family,
        encapsulation: Encapsulation,
    ) -> usize {
        let around = match family {
            Family::V4 => 20,
            Family::V6 => 40,
        } + match encapsulation {
            Encapsulation::Udp => UDP,
            Encapsulation::Raw => 0,
        };
        let text = outer.saturating_sub(around + self.inner_offset() + ICV);
        // The ciphertext is a multiple of 4 bytes and includes the 2-byte trailer.
        (text / 4 * 4).saturating_sub(TRAILER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn largest_inner_packet_fits_and_one_octet_more_does_not(
            outer in 576usize..9000, delay_header: bool, v6: bool, raw: bool
        ) {
            let layout = Layout { delay_header };
            let family = if v6 { Family::V6 } else { Family::V4 };
            let encapsulation = if raw { Encapsulation::Raw } else { Encapsulation::Udp };
            let around = if v6 { 40 } else { 20 } + if raw { 0 } else { 8 };
            let inner = layout.largest_inner(outer, family, encapsulation);
            prop_assert!(around + layout.sealed_length(inner) <= outer);
            prop_assert!(around + layout.sealed_length(inner + 1) > outer);
        }
    }
}
