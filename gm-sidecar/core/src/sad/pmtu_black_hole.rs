//! Detection of path MTU black holes: paths that drop large packets without sending an ICMP error.
//!
//! The only symptom is TCP retransmission. When a flow sends the same large segment three times in
//! a row, the member splits that segment into smaller ones. If they arrive, TCP goes back to
//! sending large segments. If the flow then stalls again, the member records the smaller size as
//! the path MTU.
//!
//! A temporary outage does not lower the MTU, because large segments get through after the outage.
//!
//! A healthy flow costs one lookup in a small table per packet.

use std::time::{Duration, Instant};

use crate::ip::Family;
use crate::ip::header::{FragmentKind, Header};

/// Minimum size in bytes of the packets and TCP payloads that black hole detection tracks. Packets
/// up to this size are assumed to fit every path.
pub(super) const LARGE_PACKET_THRESHOLD: usize = 1100;
/// Path MTUs to try, in order, when TCP keeps retransmitting a large segment. The first value
/// leaves room for a 1280-byte inner IPv6 packet.
const PMTU_PROBE_SIZES: [u16; 3] = [1376, 1280, 576];
/// Smallest probe size for IPv6 (RFC 8200 §5).
const IPV6_MIN_MTU: u16 = 1280;
/// Number of slots in the flow table. A power of two.
const FLOW_TABLE_SIZE: usize = 128;
/// Minimum TCP retransmission timeout (RTO). Earlier retransmissions are ignored, because they
/// repair isolated losses and do not indicate an MTU problem.
const MIN_RTO: Duration = Duration::from_millis(20);
/// How long a retransmitting TCP flow is protected from eviction by a hash collision in the flow
/// table.
const FLOW_EVICTION_DELAY: Duration = Duration::from_secs(4);

/// The black hole detector's decision for a TCP segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SegmentAction {
    SendWhole,
    /// Split the segment into outer packets of at most this many bytes.
    Split(u16),
    /// Record this outer packet size as the path MTU.
    LowerMtu(u16),
}

/// The TCP sequence number range of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TcpSequenceRange {
    /// Sequence number of the first payload byte.
    pub(super) start: u32,
    /// Sequence number following the last payload byte.
    pub(super) end: u32,
}

impl TcpSequenceRange {
    /// Parses the sequence number range of a TCP packet. Returns `None` if the packet is a fragment
    /// or truncated.
    #[inline]
    pub(super) fn parse(packet: &[u8], header: &Header) -> Option<Self> {
        let transport: &[u8; 13] = packet.get(header.header_length..)?.first_chunk()?;
        let headers = header.header_length + usize::from(transport[12] >> 4) * 4;
        let bytes = header.total_length.checked_sub(headers)?;
        let start = u32::from_be_bytes([transport[4], transport[5], transport[6], transport[7]]);
        (header.fragment == FragmentKind::Whole)
            .then(|| Self { start, end: start.wrapping_add(bytes as u32) })
    }
}

#[derive(Debug, Clone, Copy)]
struct TrackedFlow {
    flow: u64,
    /// Sequence number following the highest byte sent.
    next: u32,
    /// TCP sequence number at which the flow is stalled, taken from its latest retransmission.
    stalled_seq: u32,
    /// Number of times in a row that TCP has retransmitted the same segment.
    retransmissions: u8,
    /// Path MTU that was last tried for the retransmitted TCP segment, or 0 if the segment was not
    /// split.
    probe_size: u16,
    /// Size and time of the last successful path MTU probe.
    successful_probe: Option<(u16, Instant)>,
    /// Time of the flow's last large segment.
    last_sent: Instant,
    /// Estimated TCP retransmission timeout (RTO). This is the time that the flow was idle before
    /// its second retransmission.
    observed_rto: Duration,
}

pub(super) struct BlackHoleDetector(Box<[Option<TrackedFlow>; FLOW_TABLE_SIZE]>);

impl BlackHoleDetector {
    pub(super) fn new() -> Self {
        Self(Box::new([None; FLOW_TABLE_SIZE]))
    }

    /// Records a large TCP segment and decides whether to split it or lower the path MTU.
    ///
    /// `flow` is the flow's hash. `path` holds the address family and the current path MTU.
    #[inline]
    pub(super) fn track_tcp_segment(
        &mut self,
        flow: u64,
        segment: TcpSequenceRange,
        path: (Family, u16),
        now: Instant,
    ) -> SegmentAction {
        let slot = &mut self.0[flow as usize % FLOW_TABLE_SIZE];
        match slot {
            Some(tracked) if tracked.flow == flow && tracked.next == segment.start => {
                tracked.next = segment.end;
                tracked.retransmissions = 0;
                tracked.last_sent = now;
                SegmentAction::SendWhole
            }
            _ => track_tcp_segment_slow_path(slot, flow, segment, path, now),
        }
    }
}

/// Updates the path MTU black hole detector for a new TCP flow, a sequence gap or a retransmission.
#[cold]
fn track_tcp_segment_slow_path(
    slot: &mut Option<TrackedFlow>,
    flow: u64,
    segment: TcpSequenceRange,
    path: (Family, u16),
    now: Instant,
) -> SegmentAction {
    let Some(tracked) = slot.as_mut().filter(|tracked| tracked.flow == flow) else {
        let is_kept = |tracked: &TrackedFlow| {
            tracked.retransmissions > 0
                && now.saturating_duration_since(tracked.last_sent) < FLOW_EVICTION_DELAY
        };
        if !slot.as_ref().is_some_and(is_kept) {
            *slot = Some(TrackedFlow {
                flow,
                next: segment.end,
                stalled_seq: segment.start,
                retransmissions: 0,
                probe_size: 0,
                successful_probe: None,
                last_sent: now,
                observed_rto: Duration::ZERO,
            });
        }
        return SegmentAction::SendWhole;
    };
    let idle = now.saturating_duration_since(tracked.last_sent);
    tracked.last_sent = now;
    if !is_tcp_seq_before(segment.start, tracked.next) {
        tracked.next = segment.end;
        tracked.retransmissions = 0;
        return SegmentAction::SendWhole;
    }
    if is_tcp_seq_before(tracked.next, segment.end) {
        tracked.next = segment.end;
    }
    if tracked.probe_size != 0 && is_tcp_seq_before(tracked.stalled_seq, segment.start) {
        tracked.successful_probe = Some((tracked.probe_size, now));
        tracked.probe_size = 0;
    }
    if let Some((size, since)) = tracked.successful_probe {
        if now.saturating_duration_since(since) > tracked.observed_rto * 4 {
            tracked.successful_probe = None;
        } else if idle >= tracked.observed_rto / 4 {
            *slot = None;
            return SegmentAction::LowerMtu(size);
        }
    }
    if idle < MIN_RTO {
        return SegmentAction::SendWhole;
    }
    if tracked.stalled_seq != segment.start || tracked.retransmissions == 0 {
        (tracked.stalled_seq, tracked.retransmissions) = (segment.start, 1);
        return SegmentAction::SendWhole;
    }
    tracked.retransmissions = tracked.retransmissions.saturating_add(1);
    if tracked.retransmissions == 2 {
        tracked.observed_rto = idle;
    }
    tracked.probe_size = next_probe_size(tracked.probe_size, path);
    match tracked.probe_size {
        0 => SegmentAction::SendWhole,
        size => SegmentAction::Split(size),
    }
}

/// Returns the next smaller path MTU to probe. Returns 0 if no smaller size is left, which means
/// that the TCP segment is sent unsplit.
///
/// `tried` is the previous probe size. `outer` is the current path MTU.
fn next_probe_size(tried: u16, (family, outer): (Family, u16)) -> u16 {
    let min_size = match family {
        Family::V4 => 0,
        Family::V6 => IPV6_MIN_MTU,
    };
    let below = if tried == 0 { outer } else { tried };
    let fits = |size: &u16| *size < below && *size >= min_size;
    PMTU_PROBE_SIZES.into_iter().find(fits).unwrap_or(0)
}

/// Returns whether the first TCP sequence number precedes the second, allowing for wraparound
/// (RFC 9293 §3.4).
fn is_tcp_seq_before(left: u32, right: u32) -> bool {
    left.wrapping_sub(right).cast_signed() < 0
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATH: (Family, u16) = (Family::V4, 1500);
    const SIZE: u32 = 1400;

    /// A simulated TCP sender with Linux's timers, on a path with a 5 ms delay.
    struct Sender {
        stalls: BlackHoleDetector,
        now: Instant,
    }

    impl Sender {
        fn new() -> Self {
            let mut sender = Self { stalls: BlackHoleDetector::new(), now: Instant::now() };
            for number in 0..10 {
                assert_eq!(sender.send(0, number), SegmentAction::SendWhole);
            }
            sender
        }

        /// Advances the clock by `after` milliseconds and sends segment `number`.
        fn send(&mut self, after: u64, number: u32) -> SegmentAction {
            self.now += Duration::from_millis(after);
            // Start just before the sequence numbers wrap around.
            let start = (number * SIZE).wrapping_sub(3 * SIZE);
            let segment = TcpSequenceRange { start, end: start.wrapping_add(SIZE) };
            self.stalls.track_tcp_segment(7, segment, PATH, self.now)
        }
    }

    #[test]
    fn learns_mtu_of_black_hole_from_successful_probe() {
        let mut sender = Sender::new();
        assert_eq!(sender.send(15, 9), SegmentAction::SendWhole, "tail loss probe");
        assert_eq!(sender.send(200, 0), SegmentAction::SendWhole, "first timeout");
        assert_eq!(sender.send(400, 0), SegmentAction::Split(1376), "second");
        // The smaller segments arrive. TCP then sends new data first, to detect a spurious timeout.
        assert_eq!(sender.send(5, 10), SegmentAction::SendWhole);
        assert_eq!(sender.send(205, 1), SegmentAction::LowerMtu(1376));
    }

    #[test]
    fn cycles_through_probe_sizes() {
        let mut sender = Sender::new();
        sender.send(200, 0);
        let actions = [400, 800, 1600, 3200, 6400].map(|after| sender.send(after, 0));
        assert_eq!(
            actions,
            [
                SegmentAction::Split(1376),
                SegmentAction::Split(1280),
                SegmentAction::Split(576),
                SegmentAction::SendWhole,
                SegmentAction::Split(1376)
            ]
        );
        assert_eq!(next_probe_size(1280, (Family::V6, 1500)), 0);
        assert_eq!(next_probe_size(0, (Family::V6, 1376)), 1280);
    }

    #[test]
    fn outage_is_not_mistaken_for_black_hole() {
        let mut sender = Sender::new();
        sender.send(200, 0);
        assert_eq!(sender.send(400, 0), SegmentAction::Split(1376));
        // The outage ends: new data arrives, and the missing segments are retransmitted
        // immediately.
        assert_eq!(sender.send(5, 10), SegmentAction::SendWhole);
        for number in 1..10 {
            assert_eq!(sender.send(5, number), SegmentAction::SendWhole, "{number}");
        }
        for number in 11..1000 {
            assert_eq!(sender.send(5, number), SegmentAction::SendWhole, "{number}");
        }
        // A single timeout much later does not lower the MTU.
        assert_eq!(sender.send(200, 999), SegmentAction::SendWhole);
    }

    #[test]
    fn ignores_isolated_losses_and_keeps_slot_of_stalled_flow() {
        let mut sender = Sender::new();
        for number in 10..1000 {
            assert_eq!(sender.send(5, number), SegmentAction::SendWhole);
            assert_eq!(sender.send(5, number - 5), SegmentAction::SendWhole, "sent again");
        }
        for _ in 0..10 {
            assert_eq!(
                sender.send(0, 999),
                SegmentAction::SendWhole,
                "too fast for a retransmission timeout"
            );
        }
        sender.send(200, 990);
        let other = TcpSequenceRange { start: 0, end: 1 };
        let flow = 7 + FLOW_TABLE_SIZE as u64;
        assert_eq!(
            sender.stalls.track_tcp_segment(flow, other, PATH, sender.now),
            SegmentAction::SendWhole
        );
        assert_eq!(sender.send(400, 990), SegmentAction::Split(1376));
    }
}
