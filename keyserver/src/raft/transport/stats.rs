//! Per-peer message and byte counters of the Raft transport.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use runtime::lock;

/// Numbers of messages and bytes exchanged with one peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrafficStats {
    pub messages_sent: u64,
    pub messages_received: u64,
    pub bytes_sent: u64,
    pub bytes_received: u64,
}

/// Message and byte counters for one peer.
#[derive(Debug, Default)]
pub(crate) struct TrafficCounter(Mutex<TrafficStats>);

impl TrafficCounter {
    /// Records a sent message of the given size.
    pub(crate) fn record_sent(&self, bytes: usize) {
        let mut stats = lock(&self.0);
        stats.messages_sent += 1;
        stats.bytes_sent += bytes as u64;
    }

    /// Records a received message of the given size.
    pub(crate) fn record_received(&self, bytes: usize) {
        let mut stats = lock(&self.0);
        stats.messages_received += 1;
        stats.bytes_received += bytes as u64;
    }
}

/// Traffic counters by peer address, covering both incoming and outgoing connections. Clones share
/// the counters.
#[derive(Clone, Debug, Default)]
pub struct TrafficCounters {
    by_address: Arc<Mutex<HashMap<String, Arc<TrafficCounter>>>>,
}

impl TrafficCounters {
    /// Returns the traffic exchanged with the peer at `address` since this process started.
    pub fn stats(&self, address: &str) -> TrafficStats {
        let counters = lock(&self.by_address);
        let counter = counters.get(address);
        counter.map(|counter| *lock(&counter.0)).unwrap_or_default()
    }

    /// Returns the counter for the peer at `address`, creating it if necessary.
    pub(crate) fn get_or_create_counter(&self, address: &str) -> Arc<TrafficCounter> {
        let mut counters = lock(&self.by_address);
        counters.entry(address.to_owned()).or_default().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_traffic_per_peer() {
        let counters = TrafficCounters::default();
        counters.get_or_create_counter("ks-1:9443").record_sent(10);
        counters.clone().get_or_create_counter("ks-1:9443").record_sent(5);
        counters.get_or_create_counter("ks-1:9443").record_received(7);
        let stats = TrafficStats {
            messages_sent: 2,
            messages_received: 1,
            bytes_sent: 15,
            bytes_received: 7,
        };
        assert_eq!(counters.stats("ks-1:9443"), stats);
        assert_eq!(counters.stats("ks-2:9443"), TrafficStats::default());
    }
}
