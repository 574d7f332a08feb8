//! Path MTU probing: periodically sets DF on a packet that could otherwise be fragmented.
//!
//! Routers fragment packets silently, and normally only the destination host reassembles them. A
//! decrypting gateway reassembles them only if it uses conntrack. With DF set, the router returns
//! an ICMP error instead. The member then knows the path MTU and fragments later packets before
//! encrypting them.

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

    /// Returns whether a path MTU probe to `destination` is due. If so, records that a probe was
    /// sent.
    pub(super) fn try_start_probe(&mut self, destination: IpAddr, now: Instant) -> bool {
        if destination.is_multicast() {
            // Never probe a multicast destination, because routers send no ICMP errors for IPv4
            // multicast.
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
