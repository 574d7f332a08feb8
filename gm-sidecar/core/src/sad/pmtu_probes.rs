//! Path MTU discovery for traffic that does not set the DF flag.
//!
//! Routers fragment such ESP packets silently. A receiving gateway can reassemble the fragments
//! only if it uses conntrack. The member therefore sets DF on an occasional packet, which makes the
//! router return an ICMP error. Once the member knows the path MTU, it fragments packets before
//! encrypting them.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use crate::ip::flow::address_to_u128;

/// Interval between probes to one destination. If routers send no ICMP errors, one packet per
/// interval is lost.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Size of the hash table that stores each destination's last probe time. Must be a power of two.
/// If two active destinations share a slot, all their packets are sent as path MTU probes.
const PROBE_TABLE_SIZE: usize = 64;

/// The time of the last path MTU probe for each destination.
pub(super) struct PmtuProbes(Box<[Option<(u128, Instant)>; PROBE_TABLE_SIZE]>);

impl PmtuProbes {
    pub(super) fn new() -> Self {
        Self(Box::new([None; PROBE_TABLE_SIZE]))
    }

    /// Returns whether it is time to probe the path MTU to `destination`. If so, restarts that
    /// destination's probe interval.
    pub(super) fn try_start_probe(&mut self, destination: IpAddr, now: Instant) -> bool {
        if destination.is_multicast() {
            // Never probe a multicast destination, because routers send no ICMP errors for IPv4
            // multicast.
            return false;
        }
        let number = address_to_u128(destination);
        let slot = &mut self.0[number as usize % PROBE_TABLE_SIZE];
        let recently_probed = slot.is_some_and(|(known, since)| {
            known == number && now.saturating_duration_since(since) < PROBE_INTERVAL
        });
        if !recently_probed {
            *slot = Some((number, now));
        }
        !recently_probed
    }
}
