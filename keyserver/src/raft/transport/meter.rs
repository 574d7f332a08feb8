//! Counts what key servers say to each other.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use runtime::lock;

/// Messages between this key server and another one, and their octets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Exchanged {
    pub messages_sent: u64,
    pub messages_received: u64,
    pub octets_sent: u64,
    pub octets_received: u64,
}

/// Counts the messages of one peer.
#[derive(Debug, Default)]
pub(crate) struct Meter(Mutex<Exchanged>);

impl Meter {
    /// A message of so many octets went out.
    pub(crate) fn sent(&self, octets: usize) {
        let mut exchanged = lock(&self.0);
        exchanged.messages_sent += 1;
        exchanged.octets_sent += octets as u64;
    }

    /// A message of so many octets came in.
    pub(crate) fn received(&self, octets: usize) {
        let mut exchanged = lock(&self.0);
        exchanged.messages_received += 1;
        exchanged.octets_received += octets as u64;
    }
}

/// Counts the messages of every peer by its address, whoever of the two connected; clones share it.
#[derive(Clone, Debug, Default)]
pub struct Meters {
    by_address: Arc<Mutex<HashMap<String, Arc<Meter>>>>,
}

impl Meters {
    /// What was exchanged with the key server at `address` since this one started.
    pub fn exchanged(&self, address: &str) -> Exchanged {
        let meters = lock(&self.by_address);
        let meter = meters.get(address);
        meter.map(|meter| *lock(&meter.0)).unwrap_or_default()
    }

    /// What counts the messages of the key server at `address`.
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
