//! Tracks which Sender-IDs this member may use with each key.

use super::{CandidateKey, SenderIdGrant, TrafficKeys};
use crate::esp::{SenderId, SequenceNumbering, Spi};

impl TrafficKeys {
    /// Assigns a registration's Sender-IDs to the keys in `candidates`, even if already installed,
    /// and to future keys. Other keys keep their old Sender-IDs, even if those have since been
    /// reallocated.
    pub(in crate::member) fn apply_grant(
        &mut self,
        senders: SenderIdGrant,
        candidates: &[CandidateKey],
    ) {
        for key in &mut self.keys {
            if candidates
                .iter()
                .any(|candidate| candidate.0.spi == key.spi)
            {
                key.senders = senders.clone();
            }
        }
        self.senders = senders;
    }

    /// Returns the most recently granted Sender-IDs.
    pub(in crate::member) fn sender_ids(&self) -> &[SenderId] {
        &self.senders.ids
    }

    /// Returns whether the SA uses the most recently granted Sender-IDs, with a separate counter
    /// for each.
    pub(in crate::member) fn seals_with_last_grant(&self, spi: Spi) -> bool {
        self.keys.iter().any(|key| {
            key.spi == spi
                && key.senders == self.senders
                && key.numbering == SequenceNumbering::PerSender
        })
    }

    /// Discards the first Sender-ID of the latest grant. Does nothing and returns `false` if no
    /// other Sender-ID would remain.
    pub(in crate::member) fn discard_first_sender_id(&mut self) -> bool {
        if self.senders.ids.len() < 2 {
            return false;
        }
        let mut rest = self.senders.clone();
        rest.ids.remove(0);
        for key in &mut self.keys {
            if key.senders == self.senders {
                key.senders = rest.clone();
            }
        }
        self.senders = rest;
        true
    }
}
