//! The Sender-IDs with which this member seals, and under which keys they are its own.

use super::{Candidate, Senders, TrafficKeys};
use crate::esp::{Numbers, SenderId, Spi};

impl TrafficKeys {
    /// Takes over what a registration granted for the keys it names. Those known already go on with it; what it does not
    /// name keeps the Sender-IDs it has, whatever they were granted to since.
    pub(in crate::member) fn grant(&mut self, senders: Senders, named: &[Candidate]) {
        for key in &mut self.keys {
            if named.iter().any(|candidate| candidate.0.spi == key.spi) {
                key.senders = senders.clone();
            }
        }
        self.senders = senders;
    }

    /// The Sender-IDs granted last.
    pub(in crate::member) fn sender_ids(&self) -> &[SenderId] {
        &self.senders.ids
    }

    /// Whether this SA is sealed with the Sender-IDs granted last, and each has numbers of its own.
    pub(in crate::member) fn seals_with_last_grant(&self, spi: Spi) -> bool {
        self.keys.iter().any(|key| {
            key.spi == spi && key.senders == self.senders && key.numbers == Numbers::PerSender
        })
    }

    /// Goes on without the first of the Sender-IDs granted last; `false` when it is the only one.
    pub(in crate::member) fn pass_over_first_sender_id(&mut self) -> bool {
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
