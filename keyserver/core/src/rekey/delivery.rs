//! Delivery of committed rekeys by the primary: batching, acknowledgements and retransmission.
//!
//! Delivery state is not replicated. A new primary restarts every delivery that is not recorded as
//! finished and resends the same bytes. Members that already have the rekey acknowledge it again.
//!
//! Each member receives rekeys in order. Message IDs must increase, so a member would reject an
//! older rekey that arrived after a newer rekey.
//!
//! Each attempt consists of a transmission and, if no acknowledgement arrives, a fast
//! retransmission shortly afterwards. A single lost datagram must not cost a full acknowledgement
//! timeout, because senders switch keys in the meantime.

mod queue;

use std::time::{Duration, Instant};

use crds_base::policy::{RekeyPolicy, RekeyTransport};

use crate::state::group::Group;
use crate::state::membership::Member;
use crate::state::sent_rekeys::SentRekey;
use queue::{DeliveryAction, RecipientQueue};

/// Interval between batches of unicast rekey messages. Between batches, the key server may send one
/// extra message for each acknowledgement that it receives.
const BATCH_INTERVAL: Duration = Duration::from_millis(50);

/// The destination of a rekey transmission: one member or the multicast group.
pub enum Recipient<'a> {
    Member(&'a Member),
    Group,
}

/// Delivery state of one group's outstanding rekeys.
#[derive(Debug, Default)]
pub struct RekeyDelivery {
    rekeys: Vec<PendingRekey>,
    batch_started_at: Option<Instant>,
    sent_in_batch: u32,
    due: Option<Instant>,
}

/// The result of a finished rekey delivery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliveryReport {
    pub number: u64,
    /// Registration IDs of members that support acknowledgements but sent none. Some of these
    /// members may have re-registered since.
    pub unacknowledged: Vec<u64>,
}

#[derive(Debug)]
struct PendingRekey {
    number: u64,
    mode: DeliveryMode,
    acknowledged: u32,
    unacknowledged: Vec<u64>,
}

#[derive(Debug)]
enum DeliveryMode {
    Unicast(RecipientQueue),
    Multicast { copies_left: u32, due: Instant },
}

impl RekeyDelivery {
    /// Starts delivering a rekey.
    pub fn start_delivery(&mut self, now: Instant, sent: &SentRekey, group: &Group) {
        if self.rekeys.iter().any(|rekey| rekey.number == sent.number) {
            return;
        }
        let mode = match sent.transport {
            RekeyTransport::Unicast => {
                let mut queue = RecipientQueue::default();
                for member in group.members.iter().filter(|it| sent.has_recipient(it)) {
                    let id = member.registration_id;
                    let blocked =
                        member.acknowledges && self.rekeys.iter().any(|it| it.is_pending_for(id));
                    queue.insert(id, blocked);
                }
                DeliveryMode::Unicast(queue)
            }
            RekeyTransport::Multicast { .. } => DeliveryMode::Multicast {
                copies_left: 1 + u32::from(group.policy.rekey.retransmit_attempts),
                due: now,
            },
        };
        self.rekeys.push(PendingRekey {
            number: sent.number,
            mode,
            acknowledged: 0,
            unacknowledged: Vec::new(),
        });
        self.due = Some(now);
    }

    /// Drops all pending deliveries. Call this when the key server stops being the primary (Raft
    /// leader).
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Returns whether no rekey is being delivered.
    pub fn is_idle(&self) -> bool {
        self.rekeys.is_empty()
    }

    /// Returns the number of acknowledgements received for a rekey. Returns `None` unless the rekey
    /// is currently being delivered.
    pub fn acknowledged_count(&self, number: u64) -> Option<u32> {
        self.rekeys.iter().find(|rekey| rekey.number == number).map(|rekey| rekey.acknowledged)
    }

    /// Records a member's acknowledgement of a rekey. Returns `false` for a duplicate or unexpected
    /// acknowledgement.
    pub fn handle_acknowledgement(
        &mut self,
        now: Instant,
        number: u64,
        registration_id: u64,
    ) -> bool {
        let Some(index) = self.rekeys.iter().position(|rekey| rekey.number == number) else {
            return false;
        };
        let rekey = &mut self.rekeys[index];
        let is_new = match &mut rekey.mode {
            DeliveryMode::Unicast(queue) => queue.remove(registration_id),
            DeliveryMode::Multicast { .. } => true,
        };
        if is_new {
            rekey.acknowledged += 1;
            self.unblock_next_rekey(index, registration_id);
            self.sent_in_batch = self.sent_in_batch.saturating_sub(1);
            self.due = Some(now);
        }
        is_new
    }

    /// Stops sending pending rekeys to a member that has re-registered. `registration_id` is the
    /// member's old ID. If an acknowledgement was already overdue, the rekey is still reported as
    /// unacknowledged.
    pub fn handle_reregistration(&mut self, now: Instant, registration_id: u64) {
        let mut missed = false;
        for rekey in &mut self.rekeys {
            let DeliveryMode::Unicast(queue) = &mut rekey.mode else {
                continue;
            };
            // The key server sends a member's rekeys one at a time, in order. If one
            // acknowledgement is overdue, the later rekeys were never sent to that member. Count
            // them as missed too.
            missed |= queue.is_ack_overdue(registration_id);
            if queue.remove(registration_id) {
                if missed {
                    rekey.unacknowledged.push(registration_id);
                }
                self.due = Some(now);
            }
        }
    }

    /// Passes all due transmissions to `send` and returns the deliveries that have finished.
    pub fn handle_timeout(
        &mut self,
        now: Instant,
        group: &Group,
        send: &mut dyn FnMut(Recipient<'_>, &SentRekey),
    ) -> Vec<DeliveryReport> {
        if self.due.is_none_or(|due| due > now) {
            return Vec::new();
        }
        if self
            .batch_started_at
            .is_none_or(|began| now.saturating_duration_since(began) >= BATCH_INTERVAL)
        {
            self.batch_started_at = Some(now);
            self.sent_in_batch = 0;
        }
        for index in 0..self.rekeys.len() {
            let number = self.rekeys[index].number;
            let removed = match group.sent.get(number).filter(|sent| !sent.delivered) {
                Some(sent) => self.send_due_transmissions(now, index, sent, group, send),
                // Stop delivering this rekey. Either it was dropped from the history of sent
                // rekeys, or another key server has already delivered it.
                None => self.rekeys[index].abandon(),
            };
            removed.into_iter().for_each(|id| self.unblock_next_rekey(index, id));
        }
        let mut finished = Vec::new();
        self.rekeys.retain_mut(|rekey| {
            let is_finished = match &rekey.mode {
                DeliveryMode::Unicast(queue) => queue.is_empty(),
                DeliveryMode::Multicast { copies_left, .. } => *copies_left == 0,
            };
            if is_finished {
                finished.push(DeliveryReport {
                    number: rekey.number,
                    unacknowledged: std::mem::take(&mut rekey.unacknowledged),
                });
            }
            !is_finished
        });
        self.due = self.next_transmission_time(now);
        finished
    }

    /// Returns the deadline for the next call to [`Self::handle_timeout`].
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.due
    }

    /// Sends the due transmissions of one rekey. Returns the registration IDs of the members that
    /// were removed from its queue.
    fn send_due_transmissions(
        &mut self,
        now: Instant,
        index: usize,
        sent: &SentRekey,
        group: &Group,
        send: &mut dyn FnMut(Recipient<'_>, &SentRekey),
    ) -> Vec<u64> {
        let policy = &group.policy.rekey;
        let rekey = &mut self.rekeys[index];
        let mut removed = Vec::new();
        let queue = match &mut rekey.mode {
            DeliveryMode::Multicast { copies_left, due } => {
                if *due <= now && *copies_left > 0 {
                    send(Recipient::Group, sent);
                    *copies_left -= 1;
                    *due = now + Duration::from_millis(u64::from(policy.retransmit_period_ms));
                }
                return removed;
            }
            DeliveryMode::Unicast(queue) => queue,
        };
        removed.extend(
            queue.pending_ids_if_queue_is_short().filter(|id| group.members.get(*id).is_none()),
        );
        removed.iter().for_each(|id| _ = queue.remove(*id));
        let attempts = u32::from(policy.retransmit_attempts) + 1;
        while let Some(id) = queue.peek_due(now) {
            let Some(member) = group.members.get(id) else {
                queue.remove(id);
                removed.push(id);
                continue;
            };
            match queue.next_delivery_action(id, member.acknowledges, attempts) {
                DeliveryAction::GiveUp => {
                    if member.acknowledges {
                        rekey.unacknowledged.push(id);
                    }
                    queue.remove(id);
                    removed.push(id);
                }
                DeliveryAction::Transmit { .. } if self.sent_in_batch >= policy.batch_size => break,
                DeliveryAction::Transmit { fast_retransmit } => {
                    self.sent_in_batch += 1;
                    let timeout = acknowledgement_timeout(policy);
                    queue.record_sent(now, id, fast_retransmit, member.acknowledges, timeout);
                    send(Recipient::Member(member), sent);
                }
            }
        }
        removed
    }

    /// Unblocks a member's next rekey. Call this when the delivery of `self.rekeys[index]` to that
    /// member has finished.
    ///
    /// Each member must receive rekeys in order. The next rekey therefore stays blocked if an older
    /// rekey is still pending for the member.
    fn unblock_next_rekey(&mut self, index: usize, registration_id: u64) {
        let mut pending = self
            .rekeys
            .iter_mut()
            .enumerate()
            .filter(|(_, rekey)| rekey.is_pending_for(registration_id));
        if let Some((next, rekey)) = pending.next()
            && next > index
            && let DeliveryMode::Unicast(queue) = &mut rekey.mode
        {
            queue.unblock(registration_id);
        }
    }

    fn next_transmission_time(&self, now: Instant) -> Option<Instant> {
        // Compute when the next batch of unicast rekeys may start. Overdue transmissions wait until
        // then.
        let next_batch = self.batch_started_at.map_or(now, |began| began + BATCH_INTERVAL).max(now);
        let due_time = |rekey: &PendingRekey| match &rekey.mode {
            DeliveryMode::Multicast { due, .. } => Some(*due),
            DeliveryMode::Unicast(queue) => queue.next_transmission_time(now, next_batch),
        };
        self.rekeys.iter().filter_map(due_time).min()
    }
}

impl PendingRekey {
    fn is_pending_for(&self, registration_id: u64) -> bool {
        matches!(&self.mode, DeliveryMode::Unicast(queue) if queue.contains(registration_id))
    }

    /// Cancels the delivery and returns the registration IDs that were still pending.
    fn abandon(&mut self) -> Vec<u64> {
        match std::mem::replace(&mut self.mode, DeliveryMode::Unicast(RecipientQueue::default())) {
            DeliveryMode::Unicast(mut queue) => queue.drain().collect(),
            DeliveryMode::Multicast { .. } => Vec::new(),
        }
    }
}

fn acknowledgement_timeout(policy: &RekeyPolicy) -> Duration {
    Duration::from_millis(u64::from(policy.acknowledgement_timeout_ms))
}

#[cfg(test)]
mod tests;
