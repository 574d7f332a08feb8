//! The Internet checksum (RFC 1071) and its incremental update (RFC 1624).
//!
//! Sums are kept in native byte order, because the one's complement sum is independent of byte
//! order. Results are stored with `to_ne_bytes`.

/// Returns the unfolded sum of `bytes` as 16-bit words. An odd trailing byte is padded with zero.
#[inline]
pub fn sum(bytes: &[u8]) -> u64 {
    let (blocks, rest) = bytes.as_chunks::<64>();
    // Use wrapping addition, because overflow checks would prevent auto-vectorization. `whole` sums
    // the 64-bit words and may lose carries. `upper` sums only their high 32 bits and cannot
    // overflow. Combining the two afterwards recovers the lost carries.
    let mut whole = [0u64; 8];
    let mut upper = [0u64; 8];
    for block in blocks {
        let (words, _) = block.as_chunks::<8>();
        for ((whole, upper), word) in whole.iter_mut().zip(&mut upper).zip(words) {
            let word = u64::from_ne_bytes(*word);
            *whole = whole.wrapping_add(word);
            *upper = upper.wrapping_add(word >> 32);
        }
    }
    let [whole, upper] = [whole, upper].map(|lanes| lanes.into_iter().fold(0, u64::wrapping_add));
    let mut total = whole.wrapping_sub(upper << 32) + upper;
    let (words, rest) = rest.as_chunks::<4>();
    for word in words {
        total += u64::from(u32::from_ne_bytes(*word));
    }
    let (words, rest) = rest.as_chunks::<2>();
    for word in words {
        total += u64::from(u16::from_ne_bytes(*word));
    }
    if let [last] = rest {
        total += u64::from(u16::from_ne_bytes([*last, 0]));
    }
    total
}

/// Folds a sum to 16 bits, in native byte order.
#[inline]
pub fn fold(sum: u64) -> u16 {
    let sum = (sum & 0xffff_ffff) + (sum >> 32);
    let sum = (sum & 0xffff) + ((sum >> 16) & 0xffff) + (sum >> 32);
    let sum = (sum & 0xffff) + (sum >> 16);
    let sum = (sum & 0xffff) + (sum >> 16);
    sum as u16
}

/// Returns the pseudo-header sum. `addresses` holds the source and destination address as they
/// appear in the IP header.
#[inline]
pub fn pseudo_header_sum(addresses: &[u8], protocol: u8, length: usize) -> u64 {
    // Sum the length as two 16-bit words, because it can exceed 65,535.
    let length = length as u32;
    sum(addresses)
        + u64::from(u16::from(protocol).to_be())
        + u64::from(((length >> 16) as u16).to_be())
        + u64::from((length as u16).to_be())
}

/// Folds and complements `sum`, and returns the bytes for the checksum field.
#[inline]
pub fn finish(sum: u64) -> [u8; 2] {
    (!fold(sum)).to_ne_bytes()
}

/// Incrementally updates `checksum` after a 16-bit word has changed (RFC 1624 equation 3).
#[inline]
pub fn update(checksum: &mut [u8; 2], before: [u8; 2], after: [u8; 2]) {
    let sum = u64::from(!u16::from_ne_bytes(*checksum))
        + u64::from(!u16::from_ne_bytes(before))
        + u64::from(u16::from_ne_bytes(after));
    *checksum = finish(sum);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Computes the checksum word by word in network byte order (RFC 1071 §4.1).
    fn naive(bytes: &[u8]) -> u16 {
        let mut sum = 0u32;
        for pair in bytes.chunks(2) {
            sum += u32::from(u16::from_be_bytes([pair[0], *pair.get(1).unwrap_or(&0)]));
            sum = (sum & 0xffff) + (sum >> 16);
        }
        !(sum as u16)
    }

    #[test]
    fn example_of_rfc_1071_section_3() {
        let bytes = [0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7];
        assert_eq!(finish(sum(&bytes)), [0x22, 0x0d]);
    }

    proptest! {
        #[test]
        fn equals_the_word_by_word_sum(bytes in proptest::collection::vec(any::<u8>(), 0..700)) {
            prop_assert_eq!(finish(sum(&bytes)), naive(&bytes).to_be_bytes());
        }

        #[test]
        fn update_equals_a_fresh_sum(
            mut bytes in proptest::collection::vec(any::<u8>(), 4..80), word in any::<[u8; 2]>()
        ) {
            let mut checksum = finish(sum(&bytes));
            let before = [bytes[2], bytes[3]];
            bytes[2..4].copy_from_slice(&word);
            update(&mut checksum, before, word);
            // 0x0000 and 0xffff are the same number in one's complement.
            let fresh = finish(sum(&bytes));
            prop_assert!(checksum == fresh || (sum(&checksum).is_multiple_of(0xffff) && sum(&fresh).is_multiple_of(0xffff)));
        }
    }
}
