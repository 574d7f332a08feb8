//! Accounting for the results of sending bursts.

use std::sync::Arc;
use std::time::Instant;

use super::burst::Burst;
use super::{Carrier, PathMtu, Sent};
use crate::drop_reason::{DropCounters, DropReason};

/// Send and drop counters, and the learned path MTUs.
pub(super) struct Ledger {
    pub(super) drops: Arc<DropCounters>,
    pub(super) paths: PathMtu,
    pub(super) sent_packets: u64,
    pub(super) sent_octets: u64,
}

impl Ledger {
    pub(super) fn new(drops: Arc<DropCounters>) -> Self {
        Self {
            drops,
            paths: PathMtu::default(),
            sent_packets: 0,
            sent_octets: 0,
        }
    }

    /// Sends a burst and records the result.
    pub(super) fn send(&mut self, burst: &mut Burst, now: Instant, carrier: &mut dyn Carrier) {
        let Some(route) = burst.route() else { return };
        match carrier.send(route, burst.octets(), burst.segment()) {
            Sent::Yes => {
                self.sent_packets += burst.count();
                self.sent_octets += burst.inner_octets();
            }
            Sent::Refused => self.drops.add(DropReason::SendFailed, burst.count()),
            Sent::TooBig(octets) => {
                self.drops.add(DropReason::TooBig, burst.count());
                self.paths.learn(route.destination, octets, now);
            }
        }
    }
}
