//! Rate-limited ICMP "packet too big" errors for senders of oversized packets.

use std::time::{Duration, Instant};

use super::PacketSink;
use crate::ip::Family;
use crate::ip::header::Header;
use crate::ip::icmp;

/// The IPv6 minimum MTU (RFC 8200 §5). Inner packets up to this size are never rejected as too big,
/// whatever the path MTU and ESP overhead.
pub(super) const IPV6_MIN_MTU: usize = 1280;
/// Maximum number of ICMP errors per [`RATE_LIMIT_INTERVAL`].
const MAX_ERRORS_PER_INTERVAL: u32 = 100;
const RATE_LIMIT_INTERVAL: Duration = Duration::from_secs(1);

/// Rate limiter and scratch buffer for ICMP errors.
pub(super) struct IcmpRateLimiter {
    interval_start: Option<Instant>,
    count: u32,
    buffer: Box<[u8; icmp::MAX_ERROR_LEN]>,
}

impl IcmpRateLimiter {
    pub(super) fn new() -> Self {
        Self { interval_start: None, count: 0, buffer: Box::new([0; icmp::MAX_ERROR_LEN]) }
    }

    /// Sends a rate-limited ICMP "packet too big" error to the source of `packet`. `mtu` is the
    /// maximum packet size before encryption.
    pub(super) fn send_packet_too_big(
        &mut self,
        packet: &[u8],
        header: &Header,
        mtu: usize,
        now: Instant,
        sink: &mut dyn PacketSink,
    ) {
        let interval_elapsed = |since| now.saturating_duration_since(since) >= RATE_LIMIT_INTERVAL;
        if self.interval_start.is_none_or(interval_elapsed) {
            (self.interval_start, self.count) = (Some(now), 0);
        }
        self.count += 1;
        let mtu = match header.family {
            Family::V4 => mtu,
            Family::V6 => mtu.max(IPV6_MIN_MTU),
        };
        if self.count <= MAX_ERRORS_PER_INTERVAL
            && let Some(length) = icmp::write_packet_too_big(packet, header, mtu, &mut self.buffer)
        {
            sink.reply(&self.buffer[..length]);
        }
    }
}
