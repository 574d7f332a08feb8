//! Tracks which Sender-IDs this member may use with each key.

use super::{TrafficKey, TrafficKeys, UnusablePolicy};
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
    pub(in crate::member) fn new(ids: &[u32], bits: Option<u8>) -> Result<Self, UnusablePolicy> {
        if let Some(bits) = bits.filter(|bits| *bits < 32)
            && let Some(&sender_id) = ids.iter().find(|id| **id >> bits != 0)
        {
            return Err(UnusablePolicy::SenderId { sender_id, bits });
        }
        let ids = ids.iter().copied().map(SenderId).collect();
        Ok(Self { ids, bits })
    }

    pub(in crate::member) fn first(&self) -> Option<SenderId> {
        self.ids.first().copied()
    }
}

impl TrafficKeys {
    /// Refuses a known key with another width. Its IVs would overlap those that were used before.
    pub(in crate::member) fn check_sender_id_width(
        &self,
        new: &TrafficKey,
    ) -> Result<(), UnusablePolicy> {
        let known = self.keys().filter(|key| key.secret == new.secret);
        let mut widths = known.filter_map(|key| key.senders.bits.zip(new.senders.bits));
        match widths.find(|(old, new)| old != new) {
            Some((old_bits, new_bits)) => Err(UnusablePolicy::SenderIdWidth {
                spi: new.spi,
                old_bits,
                new_bits,
            }),
            None => Ok(()),
        }
    }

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
