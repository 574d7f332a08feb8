//! Queue of the members that a unicast rekey still has to reach, ordered by their next transmission
//! time.
//!
//! Each acknowledgement lets the key server send one more datagram, so it looks up the next member.
//! A large group sends thousands of acknowledgements per second, so the lookup must be fast. It
//! takes O(log n) time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Divisor for the fast retransmission delay: `delay = acknowledgement timeout / divisor`.
const FAST_RETRANSMIT_DELAY_DIVISOR: u32 = 8;

/// Maximum length of a queue that is scanned for members that have left the group.
///
/// The scan is an optimization that lets delivery finish sooner. In a longer queue, a member that
/// has left is removed when its next transmission is due.
const MAX_QUEUE_LEN_TO_SCAN: usize = 64;

/// Retransmission state for one member.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RetransmitState {
    attempts: u32,
    /// Whether the last datagram was a fast retransmission. That is an extra copy of the rekey,
    /// sent before the acknowledgement timeout.
    fast_retransmitted: bool,
    /// Whether the member's acknowledgement is overdue. Set by the first fast retransmission.
    ack_overdue: bool,
    due: Option<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct RecipientQueue {
    progress: BTreeMap<u64, RetransmitState>,
    /// Entries of `(next transmission time, registration ID)`, earliest first. The time is `None`,
    /// which sorts first, until the rekey is first sent to the member. A member is added once
    /// delivery of its earlier rekeys has finished.
    queue: BTreeSet<(Option<Instant>, u64)>,
}

/// The next delivery action for a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeliveryAction {
    /// Send the rekey. `fast_retransmit` marks an early extra copy, which does not count as a new
    /// attempt.
    Transmit { fast_retransmit: bool },
    /// Stop sending, because all attempts are exhausted.
    GiveUp,
}

impl RecipientQueue {
    /// Adds a recipient. If `blocked` is true, the rekey is not sent to this recipient until
    /// [`Self::unblock`] is called.
    pub(super) fn insert(&mut self, registration_id: u64, blocked: bool) {
        self.progress.insert(registration_id, RetransmitState::default());
        if !blocked {
            self.queue.insert((None, registration_id));
        }
    }

    /// Allows sending this rekey to a member. Call this once delivery of the member's earlier
    /// rekeys has finished.
    pub(super) fn unblock(&mut self, registration_id: u64) {
        if let Some(progress) = self.progress.get(&registration_id) {
            self.queue.insert((progress.due, registration_id));
        }
    }

    /// Removes a member and returns whether it was present.
    pub(super) fn remove(&mut self, registration_id: u64) -> bool {
        let Some(progress) = self.progress.remove(&registration_id) else {
            return false;
        };
        self.queue.remove(&(progress.due, registration_id));
        true
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = u64> + use<> {
        self.queue.clear();
        std::mem::take(&mut self.progress).into_keys()
    }

    /// Returns whether delivery of the rekey to this member is unfinished. This includes a delivery
    /// that has not started.
    pub(super) fn contains(&self, registration_id: u64) -> bool {
        self.progress.contains_key(&registration_id)
    }

    /// Returns whether this member's acknowledgement of the rekey is overdue.
    pub(super) fn is_ack_overdue(&self, registration_id: u64) -> bool {
        let progress = self.progress.get(&registration_id);
        progress.is_some_and(|progress| progress.ack_overdue)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.progress.is_empty()
    }

    /// Returns the queued registration IDs, so that the caller can remove members that have left.
    /// Returns nothing if the queue is longer than `MAX_QUEUE_LEN_TO_SCAN`.
    pub(super) fn pending_ids_if_queue_is_short(&self) -> impl Iterator<Item = u64> + '_ {
        let limit =
            if self.progress.len() <= MAX_QUEUE_LEN_TO_SCAN { MAX_QUEUE_LEN_TO_SCAN } else { 0 };
        self.progress.keys().copied().take(limit)
    }

    /// Returns the first member whose transmission is due at `now`, if any.
    pub(super) fn peek_due(&self, now: Instant) -> Option<u64> {
        let (due, registration_id) = self.queue.first()?;
        due.is_none_or(|due| due <= now).then_some(*registration_id)
    }

    /// Returns the time at which the next rekey datagram is due. An overdue datagram is postponed
    /// to `next_batch_at`.
    pub(super) fn next_transmission_time(
        &self,
        now: Instant,
        next_batch_at: Instant,
    ) -> Option<Instant> {
        let (due, _) = self.queue.first()?;
        Some(due.filter(|due| *due > now).unwrap_or(next_batch_at))
    }

    /// Decides whether to send the rekey to a member or to give up. `registration_id` should come
    /// from [`Self::peek_due`].
    pub(super) fn next_delivery_action(
        &self,
        registration_id: u64,
        acknowledges: bool,
        max_attempts: u32,
    ) -> DeliveryAction {
        let progress = self.progress.get(&registration_id);
        let progress = progress.copied().unwrap_or_default();
        let fast_retransmit = acknowledges && progress.attempts > 0 && !progress.fast_retransmitted;
        if !fast_retransmit && progress.attempts >= max_attempts {
            DeliveryAction::GiveUp
        } else {
            DeliveryAction::Transmit { fast_retransmit }
        }
    }

    /// Records that the rekey was sent to a member, and sets the member's retransmission timer.
    /// `timeout` is the acknowledgement timeout.
    pub(super) fn record_sent(
        &mut self,
        now: Instant,
        registration_id: u64,
        fast_retransmit: bool,
        acknowledges: bool,
        timeout: Duration,
    ) {
        if let Some(progress) = self.progress.get_mut(&registration_id) {
            self.queue.remove(&(progress.due, registration_id));
            progress.record_sent(now, fast_retransmit, acknowledges, timeout);
            self.queue.insert((progress.due, registration_id));
        }
    }
}

impl RetransmitState {
    fn record_sent(
        &mut self,
        now: Instant,
        fast_retransmit: bool,
        acknowledges: bool,
        timeout: Duration,
    ) {
        let fast_retransmit_delay = timeout / FAST_RETRANSMIT_DELAY_DIVISOR;
        self.fast_retransmitted = fast_retransmit;
        self.ack_overdue |= fast_retransmit;
        self.attempts += u32::from(!fast_retransmit);
        self.due = Some(match (fast_retransmit, acknowledges) {
            (true, _) => now + timeout.saturating_sub(fast_retransmit_delay),
            (false, true) => now + fast_retransmit_delay,
            (false, false) => now + timeout,
        });
    }
}
