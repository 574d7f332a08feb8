//! Delays committed rekeys until they are replicated. Members receive a new key once all reachable
//! key servers have it, not just the majority that committed it.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crds_base::policy::GroupPolicy;
use gikev2::{Entropy, Transmit};

use super::KeyServer;

/// Maximum time that a rekey waits for replication.
///
/// Senders switch keys after the activation delay, even if some receivers lack the new keys. A slow
/// or failed key server must therefore not hold up a rekey. For the same reason, the wait is also
/// capped at a fraction of the activation delay.
const REPLICATION_TIMEOUT: Duration = Duration::from_millis(250);
const REPLICATION_TIMEOUT_DIVISOR: u32 = 4;

/// One group's rekeys that are waiting for replication, oldest first.
#[derive(Debug, Default)]
pub(super) struct ReplicationQueue {
    rekeys: VecDeque<QueuedRekey>,
}

/// A committed rekey that is waiting for replication.
#[derive(Debug)]
pub(super) struct QueuedRekey {
    /// Per-group sequence number of the rekey.
    pub(super) number: u64,
    /// Datagrams that tell excluded members about their removal from the group.
    pub(super) exclusion_notices: Vec<Transmit>,
    /// The Raft log index that must be replicated before the rekey is sent. It is at least the
    /// index of the rekey's own entry.
    index: u64,
    deadline: Instant,
}

impl ReplicationQueue {
    /// Queues the rekey with the given sequence number. The rekey waits until all reachable key
    /// servers have replicated the Raft log up to `index`.
    pub(super) fn push(
        &mut self,
        now: Instant,
        number: u64,
        index: u64,
        policy: &GroupPolicy,
        exclusion_notices: Vec<Transmit>,
    ) {
        let activation = Duration::from_millis(policy.activation_delay_ms.into());
        self.rekeys.push_back(QueuedRekey {
            number,
            exclusion_notices,
            index,
            deadline: now + REPLICATION_TIMEOUT.min(activation / REPLICATION_TIMEOUT_DIVISOR),
        });
    }

    /// Removes and returns the oldest rekey if it is replicated or its wait has timed out.
    pub(super) fn pop_ready(&mut self, now: Instant, replicated_index: u64) -> Option<QueuedRekey> {
        self.rekeys
            .pop_front_if(|queued| queued.index <= replicated_index || queued.deadline <= now)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rekeys.is_empty()
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.rekeys.front().map(|queued| queued.deadline)
    }
}

impl KeyServer {
    /// Returns the Raft log index that must be replicated before the next rekey is sent. Returns
    /// `None` if no rekey is waiting.
    ///
    /// Call [`Self::update_replicated_index`] as soon as all other reachable key servers have this
    /// index.
    pub fn pending_replication_index(&self) -> Option<u64> {
        let queued = self.work.values().flat_map(|work| &work.awaiting_replication.rekeys);
        let indexes = queued.map(|queued| queued.index);
        indexes.filter(|index| *index > self.replicated_index).min()
    }

    /// Records that all other reachable key servers have the log up to `index`.
    pub fn update_replicated_index(&mut self, now: Instant, index: u64, entropy: &mut dyn Entropy) {
        self.replicated_index = self.replicated_index.max(index);
        self.run_pending_work(now, entropy);
    }
}
