//! Path MTU probing: periodically sets DF on a packet that could otherwise be fragmented.
//!
//! Routers fragment packets silently, and only the destination host reassembles them. A gateway
//! that decrypts for hosts behind it sees reassembled packets only if it uses conntrack. Setting DF
//! on an occasional large packet makes the router return an ICMP error, so that later packets are
//! fragmented before they are sealed.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use crate::ip::flow::address_to_u128;

/// Interval between probes to one destination. If routers send no ICMP errors, one packet per
/// interval is lost.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Number of slots in the destination table, a power of two. If two active destinations collide,
/// each of their packets becomes a probe.
const DESTINATION_SLOTS: usize = 64;

/// The time of the last path MTU probe for each destination.
pub(super) struct PmtuProbes(Box<[Option<(u128, Instant)>; DESTINATION_SLOTS]>);

impl PmtuProbes {
    pub(super) fn new() -> Self {
        Self(Box::new([None; DESTINATION_SLOTS]))
    }

    /// Returns whether the current packet to `destination` should be a probe, and records the probe
    /// if so.
    pub(super) fn is_due(&mut self, destination: IpAddr, now: Instant) -> bool {
        if destination.is_multicast() {
            // Routers send no ICMP errors for IPv4 multicast.
            return false;
        }
        let number = address_to_u128(destination);
        let slot = &mut self.0[number as usize % DESTINATION_SLOTS];
        let recently_probed = slot.is_some_and(|(known, since)| {
            known == number && now.saturating_duration_since(since) < PROBE_INTERVAL
        });
        if !recently_probed {
            *slot = Some((number, now));
        }
        !recently_probed
    }
}
