//! Queue of the members that a unicast rekey still has to reach, ordered by their next transmission
//! time.
//!
//! Finding the next member takes O(log n) time. This matters because every acknowledgement allows
//! one more datagram to be sent, and a large group sends thousands of acknowledgements per second.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Divisor for the fast retransmission delay: `delay = acknowledgement timeout / divisor`.
const FAST_RETRANSMIT_DELAY_DIVISOR: u32 = 8;

/// Longest queue that is scanned for members that have left the group.
///
/// The scan keeps departed members from delaying the end of a rekey delivery. In a longer queue, a
/// departed member is removed only when its next transmission is due.
const MAX_QUEUE_LEN_TO_SCAN: usize = 64;

/// Retransmission state for one member.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RetransmitState {
    attempts: u32,
    /// Whether the fast retransmission of the current attempt has been sent.
    fast_retransmitted: bool,
    /// Whether the member's acknowledgement is overdue. Set by the first fast retransmission.
    ack_overdue: bool,
    due: Option<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct RecipientQueue {
    progress: BTreeMap<u64, RetransmitState>,
    /// Registration IDs ordered by their next transmission time, with first transmissions at the
    /// front. Excludes members that are blocked by an earlier rekey.
    queue: BTreeSet<(Option<Instant>, u64)>,
}

/// The next delivery action for a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeliveryStep {
    /// Send the rekey, either to start an attempt or as the attempt's fast retransmission.
    Transmit { fast_retransmit: bool },
    /// Stop sending, because all attempts are exhausted.
    GiveUp,
}

impl RecipientQueue {
    /// Adds a member. A `blocked` member is not scheduled until [`Self::unblock`] is called.
    pub(super) fn insert(&mut self, registration_id: u64, blocked: bool) {
        self.progress
            .insert(registration_id, RetransmitState::default());
        if !blocked {
            self.queue.insert((None, registration_id));
        }
    }

    /// Schedules a member that was blocked by an earlier rekey.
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

    /// Returns whether the member is still pending, including if it is blocked.
    pub(super) fn contains(&self, registration_id: u64) -> bool {
        self.progress.contains_key(&registration_id)
    }

    /// Returns whether the member is pending and its acknowledgement is overdue.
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
        let limit = if self.progress.len() <= MAX_QUEUE_LEN_TO_SCAN {
            MAX_QUEUE_LEN_TO_SCAN
        } else {
            0
        };
        self.progress.keys().copied().take(limit)
    }

    /// Returns the first member whose transmission is due at `now`, if any.
    pub(super) fn peek_due(&self, now: Instant) -> Option<u64> {
        let (due, registration_id) = self.queue.first()?;
        due.is_none_or(|due| due <= now).then_some(*registration_id)
    }

    /// Returns the time of the next transmission. If that time has passed, returns `next_batch_at`
    /// instead.
    pub(super) fn next_due(&self, now: Instant, next_batch_at: Instant) -> Option<Instant> {
        let (due, _) = self.queue.first()?;
        Some(due.filter(|due| *due > now).unwrap_or(next_batch_at))
    }

    /// Decides whether to send the rekey to a member or to give up. Get the registration ID from
    /// [`Self::peek_due`].
    pub(super) fn next_step(
        &self,
        registration_id: u64,
        acknowledges: bool,
        max_attempts: u32,
    ) -> DeliveryStep {
        let progress = self.progress.get(&registration_id);
        let progress = progress.copied().unwrap_or_default();
        let fast_retransmit = acknowledges && progress.attempts > 0 && !progress.fast_retransmitted;
        if !fast_retransmit && progress.attempts >= max_attempts {
            DeliveryStep::GiveUp
        } else {
            DeliveryStep::Transmit { fast_retransmit }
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
