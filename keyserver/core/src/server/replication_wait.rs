//! Delays committed rekeys until they are replicated. Members receive a new key once all reachable
//! key servers have it, not just the majority that committed it.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crds::policy::GroupPolicy;
use gikev2::{Entropy, Transmit};

use super::KeyServer;

/// Maximum time that a rekey waits for replication. The wait is also capped at a fraction of the
/// activation delay.
///
/// A slow or failed key server must not hold up a rekey. Senders switch keys after the activation
/// delay, whether or not all receivers have the new keys.
const PATIENCE: Duration = Duration::from_millis(250);
const PART_OF_ACTIVATION_DELAY: u32 = 4;

/// One group's rekeys that are waiting for replication, oldest first.
#[derive(Debug, Default)]
pub(super) struct HeldBack {
    rekeys: VecDeque<Held>,
}

/// A committed rekey that is waiting for replication.
#[derive(Debug)]
pub(super) struct Held {
    /// Per-group sequence number of the rekey.
    pub(super) number: u64,
    /// Datagrams that notify the members that the rekey excludes.
    pub(super) told: Vec<Transmit>,
    /// A Raft log index at or after the rekey's entry.
    index: u64,
    until: Instant,
}

impl HeldBack {
    /// Queues rekey `number` until all reachable key servers have the log up to `index`.
    pub(super) fn add(
        &mut self,
        now: Instant,
        number: u64,
        index: u64,
        policy: &GroupPolicy,
        told: Vec<Transmit>,
    ) {
        let activation = Duration::from_millis(policy.activation_delay_ms.into());
        self.rekeys.push_back(Held {
            number,
            told,
            index,
            until: now + PATIENCE.min(activation / PART_OF_ACTIVATION_DELAY),
        });
    }

    /// Removes and returns the oldest rekey if it is replicated or its wait has timed out.
    pub(super) fn next(&mut self, now: Instant, replicated: u64) -> Option<Held> {
        self.rekeys
            .pop_front_if(|held| held.index <= replicated || held.until <= now)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rekeys.is_empty()
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.rekeys.front().map(|held| held.until)
    }
}

impl KeyServer {
    /// Returns the log index that all other reachable key servers must have before the next rekey
    /// is sent, or `None` if no rekey is waiting. Call [`Self::handle_replicated`] as soon as they
    /// reach that index.
    pub fn awaits_replication(&self) -> Option<u64> {
        let held = self.work.values().flat_map(|work| &work.held.rekeys);
        let indexes = held.map(|held| held.index);
        indexes.filter(|index| *index > self.replicated).min()
    }

    /// Records that all other reachable key servers have the log up to `index`.
    pub fn handle_replicated(&mut self, now: Instant, index: u64, entropy: &mut dyn Entropy) {
        self.replicated = self.replicated.max(index);
        self.advance(now, entropy);
    }
}
