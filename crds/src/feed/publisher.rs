//! Publisher for the stream of member addresses and Services. Used by both the operator and the
//! node agents.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::Serialize;

use super::{EncodedMessage, FeedState, PeerListId, Response, Update, encode};

/// Number of entries from which all subscribers share one encoding of a whole list.
const MIN_SHARED_LIST_LEN: usize = 256;
/// Number of messages after which a subscriber's lists are merged, whatever their size, so that
/// they fit into its queue.
const MAX_SHARED_LISTS: usize = 64;
/// Number of entries at which a message of merged lists is complete.
const MERGED_LISTS_LEN: usize = 16 << 10;
/// Limit on the memory for a subscriber that never acknowledges. It exceeds every queue.
const MAX_UNNUMBERED_MESSAGES: usize = 16 << 10;

/// A publisher of snapshots and updates. Holds the current state and tracks each subscriber's
/// acknowledgements.
///
/// Messages have implicit sequence numbers, starting at 1. The numbers are not sent, because
/// subscribers acknowledge every message in order. Messages about peer lists go only to some
/// subscribers, and have no number.
#[derive(Debug, Default)]
pub struct Publisher {
    items: Option<FeedState>,
    sequence: u64,
    /// Cached snapshot message. Cleared whenever the published state changes.
    snapshot: Option<EncodedMessage>,
    /// Cached messages with one whole list.
    encoded_lists: BTreeMap<PeerListId, EncodedMessage>,
    subscribers: BTreeMap<u64, Subscriber>,
}

#[derive(Debug, Default)]
struct Subscriber {
    /// Sequence number of the next message that the subscriber must acknowledge.
    next: u64,
    applied: u64,
    /// For each unacknowledged message without a number, that of the message before it.
    unnumbered: VecDeque<u64>,
    peer_lists: BTreeSet<PeerListId>,
}

impl Subscriber {
    fn expect_ack_after(&mut self, sequence: u64) {
        if self.unnumbered.len() < MAX_UNNUMBERED_MESSAGES {
            self.unnumbered.push_back(sequence);
        }
    }
}

/// Borrowed form of [`Response::Snapshot`], for serializing without a clone.
#[derive(Serialize)]
struct Snapshot<'a> {
    snapshot: &'a FeedState,
}

/// Leaves out the peer lists, which not every subscriber may read.
fn encode_snapshot(state: &mut FeedState) -> EncodedMessage {
    let lists = std::mem::take(&mut state.peer_lists);
    let readers = state.peer_list_readers.take();
    let line = encode(&Snapshot { snapshot: state });
    state.peer_lists = lists;
    state.peer_list_readers = readers;
    line
}

/// Returns the part of `update` that changes the lists `ids`.
fn select_changes(update: &Update, ids: &[PeerListId]) -> Update {
    let mut selected = Update::default();
    for (from, to) in [(&update.remove, &mut selected.remove), (&update.add, &mut selected.add)] {
        let changes = ids.iter().filter_map(|id| Some((*id, from.peer_lists.get(id)?.clone())));
        to.peer_lists = changes.collect();
    }
    selected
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
        self.subscribers.insert(id, Subscriber { next, ..Subscriber::default() });
        let state = self.items.as_mut()?;
        let line = self.snapshot.get_or_insert_with(|| encode_snapshot(state));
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
    pub fn publish_snapshot(&mut self, mut items: FeedState) -> EncodedMessage {
        let line = encode_snapshot(&mut items);
        self.encoded_lists.clear();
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

    /// Applies an update of peer lists. Returns the message for each subscriber that has one of
    /// those lists. Does nothing before the first snapshot.
    pub fn publish_peer_lists(&mut self, update: &Update) -> Vec<(u64, EncodedMessage)> {
        let Some(state) = &mut self.items else {
            return Vec::new();
        };
        state.apply(update);
        let changed: BTreeSet<_> =
            update.remove.peer_lists.keys().chain(update.add.peer_lists.keys()).copied().collect();
        self.encoded_lists
            .retain(|id, _| !changed.contains(id) && state.peer_lists.contains_key(id));
        let mut encoded = BTreeMap::new();
        let mut messages = Vec::new();
        for (id, subscriber) in &mut self.subscribers {
            let ids: Vec<_> = subscriber.peer_lists.intersection(&changed).copied().collect();
            if ids.is_empty() {
                continue;
            }
            for removed in ids.iter().filter(|id| !state.peer_lists.contains_key(id)) {
                subscriber.peer_lists.remove(removed);
            }
            subscriber.expect_ack_after(self.sequence);
            let line = encoded
                .entry(ids)
                .or_insert_with_key(|ids| encode(&Response::Update(select_changes(update, ids))));
            messages.push((*id, line.clone()));
        }
        messages
    }

    /// Sets the lists that a subscriber gets. Returns the messages that give it the new ones, and
    /// remove the others. Call this again when one of `lists` is first published.
    pub fn select_peer_lists(
        &mut self,
        id: u64,
        lists: &BTreeSet<PeerListId>,
    ) -> Vec<EncodedMessage> {
        let (Some(state), Some(subscriber)) = (&self.items, self.subscribers.get_mut(&id)) else {
            return Vec::new();
        };
        let mut messages = Vec::new();
        let mut merged = Update::default();
        let mut merged_len = 0;
        let removed = subscriber.peer_lists.extract_if(.., |list| !lists.contains(list));
        merged.remove.peer_lists = removed.map(|list| (list, BTreeSet::new())).collect();
        for (list, peers) in lists.iter().filter_map(|list| state.peer_lists.get_key_value(list)) {
            if !subscriber.peer_lists.insert(*list) {
                continue;
            }
            let replace = |update: &mut Update| {
                update.remove.peer_lists.insert(*list, BTreeSet::new());
                update.add.peer_lists.insert(*list, peers.clone());
            };
            if peers.len() >= MIN_SHARED_LIST_LEN && messages.len() < MAX_SHARED_LISTS {
                let line = self.encoded_lists.entry(*list).or_insert_with(|| {
                    let mut update = Update::default();
                    replace(&mut update);
                    encode(&Response::Update(update))
                });
                messages.push(line.clone());
                continue;
            }
            replace(&mut merged);
            merged_len += peers.len() + 1;
            if merged_len >= MERGED_LISTS_LEN {
                messages.push(encode(&Response::Update(std::mem::take(&mut merged))));
                merged_len = 0;
            }
        }
        if !merged.is_empty() {
            messages.push(encode(&Response::Update(merged)));
        }
        for _ in &messages {
            subscriber.expect_ack_after(self.sequence);
        }
        messages
    }

    /// Returns the message that sends `update` to one subscriber, without applying it.
    pub fn encode_for(&mut self, id: u64, update: Update) -> Option<EncodedMessage> {
        self.subscribers.get_mut(&id)?.expect_ack_after(self.sequence);
        Some(encode(&Response::Update(update)))
    }

    /// Records a subscriber's acknowledgement. Acknowledgements of messages that were never sent
    /// are ignored.
    pub fn ack(&mut self, id: u64) {
        let Some(subscriber) = self.subscribers.get_mut(&id) else {
            return;
        };
        let next = subscriber.next;
        let is_unnumbered = subscriber.unnumbered.pop_front_if(|before| *before < next).is_some();
        if !is_unnumbered && next <= self.sequence {
            subscriber.applied = next;
            subscriber.next += 1;
        }
    }

    /// Returns the last sequence number that a subscriber acknowledged. Returns 0 if it has
    /// acknowledged nothing.
    pub fn last_acked_sequence(&self, id: u64) -> u64 {
        self.subscribers.get(&id).map_or(0, |it| it.applied)
    }
}
