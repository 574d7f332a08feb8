//! The timestamp header for time-based anti-replay, carried inside the ESP payload.
//!
//! The format is IP-D3P (IP Delivery Delay Detection Protocol) with a private type. The timestamp
//! is the group clock (pseudotime) in milliseconds.
//!
//! ```text
//! next header (1 byte: 4 or 41) | type 129 | length 12 (2 bytes) | timestamp (8 bytes)
//! ```

use std::time::Duration;

/// Length of the anti-replay timestamp header in bytes.
pub const HEADER_LEN: usize = 12;
/// The Type field of the anti-replay timestamp header (IP-D3P). This private-use value denotes
/// milliseconds on the group's shared clock.
const TIMESTAMP_TYPE: u8 = 129;

/// Encodes the anti-replay timestamp header.
#[inline]
pub fn encode(next_header: u8, milliseconds: u64) -> [u8; HEADER_LEN] {
    let t = milliseconds.to_be_bytes();
    [
        next_header,
        TIMESTAMP_TYPE,
        0,
        HEADER_LEN as u8,
        t[0],
        t[1],
        t[2],
        t[3],
        t[4],
        t[5],
        t[6],
        t[7],
    ]
}

/// Parses the anti-replay timestamp header. Returns the Next Header value and the timestamp, or
/// `None` if the type or length is wrong.
#[inline]
pub fn parse(bytes: &[u8; HEADER_LEN]) -> Option<(u8, u64)> {
    let [next_header, TIMESTAMP_TYPE, 0, length, t @ ..] = bytes else {
        return None;
    };
    (usize::from(*length) == HEADER_LEN).then_some((*next_header, u64::from_be_bytes(*t)))
}

/// Returns whether a packet's timestamp is within `window` of the current time. `sent` and `now`
/// are group clock values in milliseconds.
#[inline]
pub fn is_within_time_window(sent: u64, now: u64, window: Duration) -> bool {
    u128::from(sent.abs_diff(now)) <= window.as_millis()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::esp::layout::next_header;
    use crate::ip::Family;

    #[test]
    fn window_bounds_are_inclusive() {
        let window = Duration::from_millis(5000);
        let now = 1_000_000;
        assert!(is_within_time_window(now - 5000, now, window));
        assert!(!is_within_time_window(now - 5001, now, window));
        assert!(is_within_time_window(now + 5000, now, window));
        assert!(!is_within_time_window(now + 5001, now, window));
        assert!(
            is_within_time_window(0, 5000, window) && !is_within_time_window(u64::MAX, 0, window)
        );
    }

    #[test]
    fn header_matches_wire_format() {
        let bytes = encode(next_header(Family::V4), 0x0102_0304_0506_0708);
        assert_eq!(bytes, [4, 129, 0, 12, 1, 2, 3, 4, 5, 6, 7, 8]);
        assert_eq!(parse(&bytes), Some((4, 0x0102_0304_0506_0708)));
        assert_eq!(encode(next_header(Family::V6), 0)[0], 41);
        for (at, wrong) in [(1, 1), (2, 1), (3, 16)] {
            let mut bytes = bytes;
            bytes[at] = wrong;
            assert_eq!(parse(&bytes), None);
        }
    }
}
