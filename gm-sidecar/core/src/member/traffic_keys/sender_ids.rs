//! Tracks which Sender-IDs this member may use with each key.

use super::{TrafficKey, TrafficKeys};
use crate::esp::{SenderId, SequenceNumbering, Spi};

/// The Sender-IDs that this member received in one registration.
///
/// A Sender-ID is part of the IV. When the key server resets the group, it reassigns the Sender-IDs
/// (RFC 9838 §2.5). The previous owner of an ID might still send with the old keys. If this member
/// used the ID with a key older than the registration, both members could produce the same IV.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::member) struct AssignedSenderIds {
    /// The Sender-IDs, one for each send queue.
    pub(super) ids: Vec<SenderId>,
    /// Width of the Sender-ID field in the IV. If `None`, senders cannot be distinguished.
    pub(super) bits: Option<u8>,
}

impl AssignedSenderIds {
    pub(in crate::member) fn first(&self) -> Option<SenderId> {
        self.ids.first().copied()
    }
}

impl TrafficKeys {
    /// Gives installed keys the Sender-IDs of a registration that has `listed` them. Other keys
    /// keep theirs, even if the key server has since assigned them to another member.
    pub(super) fn renew_sender_ids(&mut self, listed: &[TrafficKey]) {
        for key in self.keys_mut() {
            if let Some(new) = listed.iter().find(|new| new.spi == key.spi) {
                key.senders = new.senders.clone();
            }
        }
    }

    /// Returns whether the SA has per-sender sequence numbers and uses `senders`.
    pub(in crate::member) fn uses_sender_ids(&self, spi: Spi, senders: &AssignedSenderIds) -> bool {
        self.get(spi).is_some_and(|key| {
            key.senders == *senders && key.numbering == SequenceNumbering::PerSender
        })
    }

    /// Discards the first of `senders`, also in the keys that use them. Does nothing and returns
    /// `false` if fewer than two are left.
    pub(in crate::member) fn discard_first_sender_id(
        &mut self,
        senders: &mut AssignedSenderIds,
    ) -> bool {
        if senders.ids.len() < 2 {
            return false;
        }
        for key in self.keys_mut().filter(|key| key.senders == *senders) {
            key.senders.ids.remove(0);
        }
        senders.ids.remove(0);
        true
    }
}
