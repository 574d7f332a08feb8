//! Detection of path MTU black holes: paths that drop large packets without sending an ICMP error.
//!
//! The only symptom is TCP retransmission. When a flow sends the same large segment a third time in
//! a row, the segment is split into smaller segments. If these arrive, the sender continues with
//! further large segments. If it then stalls again, the smaller size is recorded as the path MTU.
//! An outage is not mistaken for a black hole, because large segments pass again once it ends.
//!
//! A healthy flow costs one lookup in a small table per packet.

use std::time::{Duration, Instant};

use crate::ip::Family;
use crate::ip::header::{Fragment, Header};

/// Size in bytes of a packet or TCP payload that every path is assumed to carry. Smaller packets
/// are not tracked.
pub(super) const LARGE: usize = 1100;
/// Outer packet sizes that are tried in turn for a stalled segment. The first size still fits a
/// 1280-byte inner IPv6 packet.
const SIZES: [u16; 3] = [1376, 1280, 576];
/// Smallest probe size for IPv6 (RFC 8200 §5).
const LEAST_V6: u16 = 1280;
/// Number of slots in the flow table. A power of two.
const FLOWS: usize = 128;
/// Minimum idle time for a retransmission to count as a timeout. Faster retransmissions repair
/// isolated losses and do not indicate an MTU problem.
const SOONEST_TIMER: Duration = Duration::from_millis(20);
/// How long a retransmitting flow is protected from losing its slot to another flow.
const KEPT: Duration = Duration::from_secs(4);

/// The black hole detector's decision for a TCP segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Advice {
    Whole,
    /// Split the segment into outer packets of at most this many bytes.
    InPieces(u16),
    /// Record this outer packet size as the path MTU.
    Learn(u16),
}

/// The TCP sequence number range of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Segment {
    /// Sequence number of the first payload byte.
    pub(super) start: u32,
    /// Sequence number following the last payload byte.
    pub(super) end: u32,
}

impl Segment {
    /// Parses the sequence number range of a TCP packet. Returns `None` if the packet is a fragment
    /// or truncated.
    #[inline]
    pub(super) fn read(packet: &[u8], header: &Header) -> Option<Self> {
        let transport: &[u8; 13] = packet.get(header.header_length..)?.first_chunk()?;
        let headers = header.header_length + usize::from(transport[12] >> 4) * 4;
        let octets = header.total_length.checked_sub(headers)?;
        let start = u32::from_be_bytes([transport[4], transport[5], transport[6], transport[7]]);
        (header.fragment == Fragment::Whole).then(|| Self {
            start,
            end: start.wrapping_add(octets as u32),
        })
    }
}

#[derive(Debug, Clone, Copy)]
struct Watched {
    flow: u64,
    /// Sequence number following the highest byte sent.
    next: u32,
    /// Sequence number of the most recently retransmitted segment.
    stuck: u32,
    /// Number of consecutive retransmissions of the stalled segment.
    repeats: u8,
    /// Outer packet size into which the stalled segment was last split, or 0 if it was sent whole.
    tried: u16,
    /// The probe size that reached the peer, and when that was observed.
    passed: Option<(u16, Instant)>,
    /// Time of the flow's last large segment.
    at: Instant,
    /// The flow's idle time before the second retransmission, which approximates its retransmission
    /// timeout.
    silence: Duration,
}

pub(super) struct Stalls(Box<[Option<Watched>; FLOWS]>);

impl Stalls {
    pub(super) fn new() -> Self {
        Self(Box::new([None; FLOWS]))
    }

    /// Records a large segment of the flow with hash `flow` and decides how to send it. `path`
    /// holds the address family and the current outer MTU.
    #[inline]
    pub(super) fn look(
        &mut self,
        flow: u64,
        segment: Segment,
        path: (Family, u16),
        now: Instant,
    ) -> Advice {
        let place = &mut self.0[flow as usize % FLOWS];
        match place {
            Some(known) if known.flow == flow && known.next == segment.start => {
                known.next = segment.end;
                known.repeats = 0;
                known.at = now;
                Advice::Whole
            }
            _ => unusual(place, flow, segment, path, now),
        }
    }
}

/// Handles a new flow, a sequence gap or a retransmission.
#[cold]
fn unusual(
    place: &mut Option<Watched>,
    flow: u64,
    segment: Segment,
    path: (Family, u16),
    now: Instant,
) -> Advice {
    let Some(known) = place.as_mut().filter(|known| known.flow == flow) else {
        let is_kept =
            |known: &Watched| known.repeats > 0 && now.saturating_duration_since(known.at) < KEPT;
        if !place.as_ref().is_some_and(is_kept) {
            *place = Some(Watched {
                flow,
                next: segment.end,
                stuck: segment.start,
                repeats: 0,
                tried: 0,
                passed: None,
                at: now,
                silence: Duration::ZERO,
            });
        }
        return Advice::Whole;
    };
    let silence = now.saturating_duration_since(known.at);
    known.at = now;
    if !is_before(segment.start, known.next) {
        known.next = segment.end;
        known.repeats = 0;
        return Advice::Whole;
    }
    if is_before(known.next, segment.end) {
        known.next = segment.end;
    }
    if known.tried != 0 && is_before(known.stuck, segment.start) {
        known.passed = Some((known.tried, now));
        known.tried = 0;
    }
    if let Some((size, since)) = known.passed {
        if now.saturating_duration_since(since) > known.silence * 4 {
            known.passed = None;
        } else if silence >= known.silence / 4 {
            *place = None;
            return Advice::Learn(size);
        }
    }
    if silence < SOONEST_TIMER {
        return Advice::Whole;
    }
    if known.stuck != segment.start || known.repeats == 0 {
        (known.stuck, known.repeats) = (segment.start, 1);
        return Advice::Whole;
    }
    known.repeats = known.repeats.saturating_add(1);
    if known.repeats == 2 {
        known.silence = silence;
    }
    known.tried = next_size(known.tried, path);
    match known.tried {
        0 => Advice::Whole,
        size => Advice::InPieces(size),
    }
}

/// Returns the next probe size below `tried` and the path MTU. After the last size, returns 0 to
/// send the segment whole.
fn next_size(tried: u16, (family, outer): (Family, u16)) -> u16 {
    let least = match family {
        Family::V4 => 0,
        Family::V6 => LEAST_V6,
    };
    let below = if tried == 0 { outer } else { tried };
    let fits = |size: &u16| *size < below && *size >= least;
    SIZES.into_iter().find(fits).unwrap_or(0)
}

/// Returns whether the first TCP sequence number precedes the second, allowing for wraparound
/// (RFC 9293 §3.4).
fn is_before(one: u32, other: u32) -> bool {
    one.wrapping_sub(other).cast_signed() < 0
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATH: (Family, u16) = (Family::V4, 1500);
    const SIZE: u32 = 1400;

    /// A simulated TCP sender with Linux's timers, on a path with a 5 ms delay.
    struct Sender {
        stalls: Stalls,
        now: Instant,
    }

    impl Sender {
        fn new() -> Self {
            let mut sender = Self {
                stalls: Stalls::new(),
                now: Instant::now(),
            };
            for number in 0..10 {
                assert_eq!(sender.send(0, number), Advice::Whole);
            }
            sender
        }

        /// Advances the clock by `after` milliseconds and sends segment `number`.
        fn send(&mut self, after: u64, number: u32) -> Advice {
            self.now += Duration::from_millis(after);
            // Start just before the sequence numbers wrap around.
            let start = (number * SIZE).wrapping_sub(3 * SIZE);
            let segment = Segment {
                start,
                end: start.wrapping_add(SIZE),
            };
            self.stalls.look(7, segment, PATH, self.now)
        }
    }

    #[test]
    fn a_path_that_swallows_large_segments_gets_the_size_of_the_pieces_that_pass() {
        let mut sender = Sender::new();
        assert_eq!(sender.send(15, 9), Advice::Whole, "tail loss probe");
        assert_eq!(sender.send(200, 0), Advice::Whole, "first timeout");
        assert_eq!(sender.send(400, 0), Advice::InPieces(1376), "second");
        // The smaller segments arrive. TCP then sends new data first, to detect a spurious timeout.
        assert_eq!(sender.send(5, 10), Advice::Whole);
        assert_eq!(sender.send(205, 1), Advice::Learn(1376));
    }

    #[test]
    fn smaller_sizes_are_tried_where_the_first_does_not_pass_and_then_the_whole_again() {
        let mut sender = Sender::new();
        sender.send(200, 0);
        let advice = [400, 800, 1600, 3200, 6400].map(|after| sender.send(after, 0));
        assert_eq!(
            advice,
            [
                Advice::InPieces(1376),
                Advice::InPieces(1280),
                Advice::InPieces(576),
                Advice::Whole,
                Advice::InPieces(1376)
            ]
        );
        assert_eq!(next_size(1280, (Family::V6, 1500)), 0);
        assert_eq!(next_size(0, (Family::V6, 1376)), 1280);
    }

    #[test]
    fn an_outage_is_not_taken_for_a_path_that_swallows_large_segments() {
        let mut sender = Sender::new();
        sender.send(200, 0);
        assert_eq!(sender.send(400, 0), Advice::InPieces(1376));
        // The outage ends: new data arrives, and the missing segments are retransmitted
        // immediately.
        assert_eq!(sender.send(5, 10), Advice::Whole);
        for number in 1..10 {
            assert_eq!(sender.send(5, number), Advice::Whole, "{number}");
        }
        for number in 11..1000 {
            assert_eq!(sender.send(5, number), Advice::Whole, "{number}");
        }
        // A single timeout much later does not lower the MTU.
        assert_eq!(sender.send(200, 999), Advice::Whole);
    }

    #[test]
    fn single_losses_change_nothing_and_a_stuck_flow_keeps_its_place() {
        let mut sender = Sender::new();
        for number in 10..1000 {
            assert_eq!(sender.send(5, number), Advice::Whole);
            assert_eq!(sender.send(5, number - 5), Advice::Whole, "sent again");
        }
        for _ in 0..10 {
            assert_eq!(
                sender.send(0, 999),
                Advice::Whole,
                "too fast for a retransmission timeout"
            );
        }
        sender.send(200, 990);
        let other = Segment { start: 0, end: 1 };
        let flow = 7 + FLOWS as u64;
        assert_eq!(
            sender.stalls.look(flow, other, PATH, sender.now),
            Advice::Whole
        );
        assert_eq!(sender.send(400, 990), Advice::InPieces(1376));
    }
}
