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
    pub(in crate::member) ids: Vec<SenderId>,
    /// Width of the Sender-ID field in the IV. If `None`, senders cannot be distinguished.
    pub(in crate::member) bits: Option<u8>,
}

impl TrafficKeys {
    /// Assigns the Sender-IDs from a registration to traffic keys.
    ///
    /// `listed` holds the keys from that registration. They get the new IDs, even if they are
    /// already installed. So do all keys received later.
    ///
    /// Other installed keys keep their old Sender-IDs, even if the key server has since given those
    /// IDs to another member.
    pub(in crate::member) fn assign_sender_ids(
        &mut self,
        senders: AssignedSenderIds,
        listed: &[TrafficKey],
    ) {
        for key in self.keys_mut() {
            if listed.iter().any(|it| it.spi == key.spi) {
                key.senders = senders.clone();
            }
        }
        self.senders = senders;
    }

    /// Returns the Sender-IDs from the latest registration.
    pub(in crate::member) fn sender_ids(&self) -> &[SenderId] {
        &self.senders.ids
    }

    /// Returns whether the SA's Sender-IDs come from the latest registration. Always `false` for an
    /// SA without per-sender sequence numbers.
    pub(in crate::member) fn uses_latest_sender_ids(&self, spi: Spi) -> bool {
        self.get(spi).is_some_and(|key| {
            key.senders == self.senders && key.numbering == SequenceNumbering::PerSender
        })
    }

    /// Discards the first Sender-ID from the latest registration. Does nothing and returns `false`
    /// if fewer than two Sender-IDs are left.
    pub(in crate::member) fn discard_first_sender_id(&mut self) -> bool {
        if self.senders.ids.len() < 2 {
            return false;
        }
        let mut rest = self.senders.clone();
        rest.ids.remove(0);
        let old = std::mem::replace(&mut self.senders, rest.clone());
        for key in self.keys_mut().filter(|key| key.senders == old) {
            key.senders = rest.clone();
        }
        true
    }
}
