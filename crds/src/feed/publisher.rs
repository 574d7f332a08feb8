//! Publisher for the stream of member addresses and Services. Used by both the operator and the
//! node agents.

use std::collections::BTreeMap;

use serde::Serialize;

use super::{EncodedMessage, FeedState, Response, Update, encode};

/// A publisher of snapshots and updates. Holds the current state and tracks each subscriber's
/// acknowledgements.
///
/// Messages have implicit sequence numbers, starting at 1. The numbers are not sent, because
/// subscribers acknowledge every message in order.
#[derive(Debug, Default)]
pub struct Publisher {
    items: Option<FeedState>,
    sequence: u64,
    /// Cached snapshot message. Cleared whenever the published state changes.
    snapshot: Option<EncodedMessage>,
    subscribers: BTreeMap<u64, AckProgress>,
}

#[derive(Debug)]
struct AckProgress {
    /// Sequence number of the next message that the subscriber must acknowledge.
    next: u64,
    applied: u64,
}

/// Borrowed form of [`Response::Snapshot`], for serializing without a clone.
#[derive(Serialize)]
struct Snapshot<'a> {
    snapshot: &'a FeedState,
}

impl Publisher {
    /// Returns the published state, or `None` before the first call to [`Self::publish_snapshot`].
    pub fn published_state(&self) -> Option<&FeedState> {
        self.items.as_ref()
    }

    /// Returns the sequence number of the last snapshot or update.
    pub fn last_sequence(&self) -> u64 {
        self.sequence
    }

    /// Adds a subscriber and returns its initial snapshot. Returns `None` if nothing has been
    /// published yet.
    pub fn subscribe(&mut self, id: u64) -> Option<EncodedMessage> {
        let next = self.sequence.max(1);
        self.subscribers.insert(id, AckProgress { next, applied: 0 });
        let snapshot = self.items.as_ref()?;
        let line = self.snapshot.get_or_insert_with(|| encode(&Snapshot { snapshot }));
        Some(line.clone())
    }

    /// Removes a subscriber.
    pub fn unsubscribe(&mut self, id: u64) {
        self.subscribers.remove(&id);
    }

    /// Returns the IDs of all subscribers.
    pub fn subscribers(&self) -> impl Iterator<Item = u64> {
        self.subscribers.keys().copied()
    }

    /// Replaces the published state with `items`. Returns the encoded snapshot to send to all
    /// subscribers.
    pub fn publish_snapshot(&mut self, items: FeedState) -> EncodedMessage {
        let line = encode(&Snapshot { snapshot: &items });
        (self.items, self.snapshot) = (Some(items), Some(line.clone()));
        self.sequence += 1;
        line
    }

    /// Applies `update` and returns the encoded message to send to all subscribers. Does nothing
    /// before the first snapshot.
    pub fn publish_update(&mut self, update: Update) -> Option<EncodedMessage> {
        self.items.as_mut()?.apply(&update);
        self.snapshot.take_if(|_| !update.is_empty());
        self.sequence += 1;
        Some(encode(&Response::Update(update)))
    }

    /// Records a subscriber's acknowledgement. Acknowledgements of messages that were never sent
    /// are ignored.
    pub fn ack(&mut self, id: u64) {
        let progress = self.subscribers.get_mut(&id);
        if let Some(progress) = progress.filter(|it| it.next <= self.sequence) {
            progress.applied = progress.next;
            progress.next += 1;
        }
    }

    /// Returns the last sequence number that a subscriber acknowledged. Returns 0 if it has
    /// acknowledged nothing.
    pub fn last_acked_sequence(&self, id: u64) -> u64 {
        self.subscribers.get(&id).map_or(0, |it| it.applied)
    }
}
