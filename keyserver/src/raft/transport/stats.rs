//! Per-peer message and byte counters of the Raft transport.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use runtime::lock;

/// Numbers of messages and bytes exchanged with one peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Exchanged {
    pub messages_sent: u64,
    pub messages_received: u64,
    pub octets_sent: u64,
    pub octets_received: u64,
}

/// Message and byte counters for one peer.
#[derive(Debug, Default)]
pub(crate) struct Meter(Mutex<Exchanged>);

impl Meter {
    /// Records a sent message of the given size.
    pub(crate) fn sent(&self, octets: usize) {
        let mut exchanged = lock(&self.0);
        exchanged.messages_sent += 1;
        exchanged.octets_sent += octets as u64;
    }

    /// Records a received message of the given size.
    pub(crate) fn received(&self, octets: usize) {
        let mut exchanged = lock(&self.0);
        exchanged.messages_received += 1;
        exchanged.octets_received += octets as u64;
    }
}

/// Traffic counters by peer address, covering both incoming and outgoing connections. Clones share
/// the counters.
#[derive(Clone, Debug, Default)]
pub struct Meters {
    by_address: Arc<Mutex<HashMap<String, Arc<Meter>>>>,
}

impl Meters {
    /// Returns the traffic exchanged with the peer at `address` since this process started.
    pub fn exchanged(&self, address: &str) -> Exchanged {
        let meters = lock(&self.by_address);
        let meter = meters.get(address);
        meter.map(|meter| *lock(&meter.0)).unwrap_or_default()
    }

    /// Returns the counter for the peer at `address`, creating it if necessary.
    pub(crate) fn of(&self, address: &str) -> Arc<Meter> {
        let mut meters = lock(&self.by_address);
        meters.entry(address.to_owned()).or_default().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_add_up_for_each_peer_alone() {
        let meters = Meters::default();
        meters.of("ks-1:9443").sent(10);
        meters.clone().of("ks-1:9443").sent(5);
        meters.of("ks-1:9443").received(7);
        let exchanged = Exchanged {
            messages_sent: 2,
            messages_received: 1,
            octets_sent: 15,
            octets_received: 7,
        };
        assert_eq!(meters.exchanged("ks-1:9443"), exchanged);
        assert_eq!(meters.exchanged("ks-2:9443"), Exchanged::default());
    }
}
