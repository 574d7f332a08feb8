//! Tracks which Sender-IDs this member may use with each key.

use super::{AssignedSenderIds, CandidateKey, TrafficKeys};
use crate::esp::{SenderId, SequenceNumbering, Spi};

impl TrafficKeys {
    /// Assigns the Sender-IDs from a registration to traffic keys.
    ///
    /// `candidates` holds the keys from that registration. They get the new IDs, even if they are
    /// already installed. So do all keys received later.
    ///
    /// Other installed keys keep their old Sender-IDs, even if the key server has since given those
    /// IDs to another member.
    pub(in crate::member) fn assign_sender_ids(
        &mut self,
        senders: AssignedSenderIds,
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

    /// Returns the Sender-IDs from the latest registration.
    pub(in crate::member) fn sender_ids(&self) -> &[SenderId] {
        &self.senders.ids
    }

    /// Returns whether the SA's Sender-IDs come from the latest registration. Always `false` for an
    /// SA without per-sender sequence numbers.
    pub(in crate::member) fn uses_latest_sender_ids(&self, spi: Spi) -> bool {
        self.keys.iter().any(|key| {
            key.spi == spi
                && key.senders == self.senders
                && key.numbering == SequenceNumbering::PerSender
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
        for key in &mut self.keys {
            if key.senders == self.senders {
                key.senders = rest.clone();
            }
        }
        self.senders = rest;
        true
    }
}
