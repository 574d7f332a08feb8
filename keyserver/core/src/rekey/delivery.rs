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

use crds::policy::{RekeyPolicy, RekeyTransport};

use crate::state::group::Group;
use crate::state::membership::Member;
use crate::state::sent_rekeys::SentRekey;
use queue::{Step, Waiting};

/// Delay before the next batch is sent while the previous batch is unacknowledged.
const BATCH_PAUSE: Duration = Duration::from_millis(50);

/// The destination of a rekey transmission: one member or the multicast group.
pub enum Recipient<'a> {
    Member(&'a Member),
    Group,
}

/// Delivery state of one group's outstanding rekeys.
#[derive(Debug, Default)]
pub struct Delivery {
    rekeys: Vec<OneRekey>,
    batch_began: Option<Instant>,
    sent_in_batch: u32,
    due: Option<Instant>,
}

/// The result of a finished rekey delivery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finished {
    pub number: u64,
    /// Registration IDs of members that support acknowledgements but sent none. Some of these
    /// members may have re-registered since.
    pub silent: Vec<u64>,
}

#[derive(Debug)]
struct OneRekey {
    number: u64,
    mode: Mode,
    acknowledged: u32,
    silent: Vec<u64>,
}

#[derive(Debug)]
enum Mode {
    Unicast(Waiting),
    Multicast { copies_left: u32, due: Instant },
}

impl Delivery {
    /// Starts delivering a rekey.
    pub fn begin(&mut self, now: Instant, sent: &SentRekey, group: &Group) {
        if self.rekeys.iter().any(|rekey| rekey.number == sent.number) {
            return;
        }
        let mode = match sent.transport {
            RekeyTransport::Unicast => {
                let mut waiting = Waiting::default();
                for member in group.members.iter().filter(|it| sent.addresses(it)) {
                    let id = member.registration_id;
                    let held = member.acknowledges && self.rekeys.iter().any(|it| it.waits_for(id));
                    waiting.add(id, held);
                }
                Mode::Unicast(waiting)
            }
            RekeyTransport::Multicast { .. } => Mode::Multicast {
                copies_left: 1 + u32::from(group.policy.rekey.retransmit_attempts),
                due: now,
            },
        };
        self.rekeys.push(OneRekey {
            number: sent.number,
            mode,
            acknowledged: 0,
            silent: Vec::new(),
        });
        self.due = Some(now);
    }

    /// Drops all pending deliveries, for use when this key server stops being the primary.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Returns whether no rekey is being delivered.
    pub fn is_idle(&self) -> bool {
        self.rekeys.is_empty()
    }

    /// Returns how many members have acknowledged rekey `number`, or `None` if that rekey is not
    /// being delivered.
    pub fn acknowledged(&self, number: u64) -> Option<u32> {
        self.rekeys
            .iter()
            .find(|rekey| rekey.number == number)
            .map(|rekey| rekey.acknowledged)
    }

    /// Records a member's acknowledgement of rekey `number`. Returns `false` if the acknowledgement
    /// is a duplicate or unexpected.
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
        let news = match &mut rekey.mode {
            Mode::Unicast(waiting) => waiting.remove(registration_id),
            Mode::Multicast { .. } => true,
        };
        if news {
            rekey.acknowledged += 1;
            self.release(index, registration_id);
            self.sent_in_batch = self.sent_in_batch.saturating_sub(1);
            self.due = Some(now);
        }
        news
    }

    /// Stops waiting for the old registration of a member that re-registered. Rekeys whose
    /// acknowledgement was already overdue count as missed.
    pub fn handle_replaced(&mut self, now: Instant, registration_id: u64) {
        let mut missed = false;
        for rekey in &mut self.rekeys {
            let Mode::Unicast(waiting) = &mut rekey.mode else {
                continue;
            };
            // Later rekeys are queued behind the first overdue rekey, so they count as missed too.
            missed |= waiting.is_late(registration_id);
            if waiting.remove(registration_id) {
                if missed {
                    rekey.silent.push(registration_id);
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
    ) -> Vec<Finished> {
        if self.due.is_none_or(|due| due > now) {
            return Vec::new();
        }
        if self
            .batch_began
            .is_none_or(|began| now.saturating_duration_since(began) >= BATCH_PAUSE)
        {
            self.batch_began = Some(now);
            self.sent_in_batch = 0;
        }
        for index in 0..self.rekeys.len() {
            let number = self.rekeys[index].number;
            let gone = match group.sent.get(number).filter(|sent| !sent.delivered) {
                Some(sent) => self.send_one(now, index, sent, group, send),
                // The rekey was dropped in favour of newer rekeys, or another primary finished
                // delivering it.
                None => self.rekeys[index].abandon(),
            };
            gone.into_iter().for_each(|id| self.release(index, id));
        }
        let mut finished = Vec::new();
        self.rekeys.retain_mut(|rekey| {
            let over = match &rekey.mode {
                Mode::Unicast(waiting) => waiting.is_empty(),
                Mode::Multicast { copies_left, .. } => *copies_left == 0,
            };
            if over {
                finished.push(Finished {
                    number: rekey.number,
                    silent: std::mem::take(&mut rekey.silent),
                });
            }
            !over
        });
        self.due = self.next_due(now);
        finished
    }

    /// Returns when [`Self::handle_timeout`] must be called next.
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.due
    }

    /// Sends the due transmissions of one rekey. Returns the registration IDs of the members that
    /// were removed from its queue.
    fn send_one(
        &mut self,
        now: Instant,
        index: usize,
        sent: &SentRekey,
        group: &Group,
        send: &mut dyn FnMut(Recipient<'_>, &SentRekey),
    ) -> Vec<u64> {
        let policy = &group.policy.rekey;
        let rekey = &mut self.rekeys[index];
        let mut gone = Vec::new();
        let waiting = match &mut rekey.mode {
            Mode::Multicast { copies_left, due } => {
                if *due <= now && *copies_left > 0 {
                    send(Recipient::Group, sent);
                    *copies_left -= 1;
                    *due = now + Duration::from_millis(u64::from(policy.retransmit_period_ms));
                }
                return gone;
            }
            Mode::Unicast(waiting) => waiting,
        };
        gone.extend(waiting.few().filter(|id| group.members.get(*id).is_none()));
        gone.iter().for_each(|id| _ = waiting.remove(*id));
        let attempts = u32::from(policy.retransmit_attempts) + 1;
        while let Some(id) = waiting.due(now) {
            let Some(member) = group.members.get(id) else {
                waiting.remove(id);
                gone.push(id);
                continue;
            };
            match waiting.step(id, member.acknowledges, attempts) {
                Step::GiveUp => {
                    if member.acknowledges {
                        rekey.silent.push(id);
                    }
                    waiting.remove(id);
                    gone.push(id);
                }
                Step::Copy { .. } if self.sent_in_batch >= policy.batch_size => break,
                Step::Copy { hurry } => {
                    self.sent_in_batch += 1;
                    let timeout = acknowledgement_timeout(policy);
                    waiting.sent(now, id, hurry, member.acknowledges, timeout);
                    send(Recipient::Member(member), sent);
                }
            }
        }
        gone
    }

    /// Unblocks a member's next rekey after the member was removed from the queue of the rekey at
    /// `index`. Does nothing if an earlier rekey is still pending for that member.
    fn release(&mut self, index: usize, registration_id: u64) {
        let mut waits = self
            .rekeys
            .iter_mut()
            .enumerate()
            .filter(|(_, rekey)| rekey.waits_for(registration_id));
        if let Some((next, rekey)) = waits.next()
            && next > index
            && let Mode::Unicast(waiting) = &mut rekey.mode
        {
            waiting.release(registration_id);
        }
    }

    fn next_due(&self, now: Instant) -> Option<Instant> {
        // Overdue transmissions wait for the next batch.
        let next_batch = self
            .batch_began
            .map_or(now, |began| began + BATCH_PAUSE)
            .max(now);
        let of = |rekey: &OneRekey| match &rekey.mode {
            Mode::Multicast { due, .. } => Some(*due),
            Mode::Unicast(waiting) => waiting.next_due(now, next_batch),
        };
        self.rekeys.iter().filter_map(of).min()
    }
}

impl OneRekey {
    fn waits_for(&self, registration_id: u64) -> bool {
        matches!(&self.mode, Mode::Unicast(waiting) if waiting.contains(registration_id))
    }

    /// Cancels the delivery and returns the registration IDs that were still pending.
    fn abandon(&mut self) -> Vec<u64> {
        match std::mem::replace(&mut self.mode, Mode::Unicast(Waiting::default())) {
            Mode::Unicast(mut waiting) => waiting.drain().collect(),
            Mode::Multicast { .. } => Vec::new(),
        }
    }
}

fn acknowledgement_timeout(policy: &RekeyPolicy) -> Duration {
    Duration::from_millis(u64::from(policy.acknowledgement_timeout_ms))
}

#[cfg(test)]
mod tests;
