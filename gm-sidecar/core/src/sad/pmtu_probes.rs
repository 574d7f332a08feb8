//! Path MTU discovery for traffic that does not set the DF flag.
//!
//! Routers silently fragment an oversized ESP packet that lacks DF. Some firewalls drop the
//! fragments, and so do older getvpn gateways. To avoid ESP fragments, the member must learn the
//! path MTU. It sets DF on an occasional packet. If that packet is too large, a router drops it and
//! reports the MTU by ICMP. The member then fragments packets before encrypting them.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use crate::ip::flow::address_to_u128;

/// Minimum interval between path MTU probes to destinations in the same hash bucket.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// At most one in this many large packets becomes a path MTU probe. This limits packet loss if
/// routers drop the probes without sending ICMP errors.
const MIN_PACKETS_PER_PMTU_PROBE: u8 = 31;
const BUCKET_COUNT: usize = 64;

/// Rate limiter for path MTU probes. Destinations that share a bucket also share its limit.
pub(super) struct PmtuProbeLimiter(Box<[Bucket; BUCKET_COUNT]>);

#[derive(Clone, Copy, Default)]
struct Bucket {
    packets: u8,
    last_probe: Option<Instant>,
}

impl PmtuProbeLimiter {
    pub(super) fn new() -> Self {
        Self(Box::new([Bucket::default(); BUCKET_COUNT]))
    }

    /// Counts a large packet to `destination`, and returns whether to use it as a probe.
    pub(super) fn try_start_probe(&mut self, destination: IpAddr, now: Instant) -> bool {
        // Routers send no ICMP errors for IPv4 multicast.
        if destination.is_multicast() {
            return false;
        }
        let bucket = &mut self.0[address_to_u128(destination) as usize % BUCKET_COUNT];
        bucket.packets = bucket.packets.saturating_add(1);
        let is_due = bucket.packets >= MIN_PACKETS_PER_PMTU_PROBE
            && bucket
                .last_probe
                .is_none_or(|last| now.saturating_duration_since(last) >= PROBE_INTERVAL);
        if is_due {
            *bucket = Bucket { packets: 0, last_probe: Some(now) };
        }
        is_due
    }
}
