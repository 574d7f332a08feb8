//! Rate-limited ICMP "packet too big" errors for senders of oversized packets.

use std::time::{Duration, Instant};

use super::Carrier;
use crate::ip::Family;
use crate::ip::header::Header;
use crate::ip::icmp;

/// The IPv6 minimum MTU (RFC 8200 §5). Inner packets up to this size are always carried, regardless
/// of path MTU and ESP overhead.
pub(super) const IPV6_ALWAYS: usize = 1280;
/// Maximum number of ICMP errors per [`RATE_LIMIT_INTERVAL`].
const ANSWERS: u32 = 100;
const PERIOD: Duration = Duration::from_secs(1);

/// Rate limiter and scratch buffer for ICMP errors.
pub(super) struct Answers {
    since: Option<Instant>,
    count: u32,
    room: Box<[u8; icmp::MAX_LENGTH]>,
}

impl Answers {
    pub(super) fn new() -> Self {
        Self {
            since: None,
            count: 0,
            room: Box::new([0; icmp::MAX_LENGTH]),
        }
    }

    /// Reports the inner `mtu` to the sender of `packet` in an ICMP error, unless the rate limit is
    /// exceeded.
    pub(super) fn too_big(
        &mut self,
        packet: &[u8],
        header: &Header,
        largest: usize,
        now: Instant,
        carrier: &mut dyn Carrier,
    ) {
        let period_is_over = |since| now.saturating_duration_since(since) >= PERIOD;
        if self.since.is_none_or(period_is_over) {
            (self.since, self.count) = (Some(now), 0);
        }
        self.count += 1;
        let largest = match header.family {
            Family::V4 => largest,
            Family::V6 => largest.max(IPV6_ALWAYS),
        };
        if self.count <= ANSWERS
            && let Some(length) = icmp::too_big(packet, header, largest, &mut self.room)
        {
            carrier.reply(&self.room[..length]);
        }
    }
}
