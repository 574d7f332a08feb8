//! The established phase 1 SA, shared by initiator and responder.
//!
//! It provides the message IDs and IVs of later exchanges and handles Informational exchanges
//! (RFC 2409 §5.7), which consist of a single unacknowledged message. Dead peer detection uses one
//! Informational exchange for the request and another for the response (RFC 3706).

use std::collections::BTreeSet;

use gikev2::Entropy;
use gikev2::wire::{Identification, WriteError};

use super::protection::{Opened, Protection};
use crate::crypto::Iv;
use crate::wire::{
    Chain, DOI_GROUP, Delete, ExchangeType, Header, Notification, NotifyType, PROTOCOL_ISAKMP,
    PayloadType,
};

/// Maximum number of exchanges on one phase 1 SA. Establishing a new SA is cheap.
const MOST_EXCHANGES: usize = 256;

/// An established phase 1 (ISAKMP) SA.
pub(crate) struct Phase1 {
    pub(crate) protection: Protection,
    /// Last ciphertext block of main mode, from which the IVs of all later exchanges are derived.
    last: Iv,
    /// Authenticated identity of the peer.
    pub(crate) peer: Identification,
    /// Message IDs used so far by either peer. An ID determines the IV of its exchange and must not
    /// be reused. The set also detects replayed messages.
    message_ids: BTreeSet<u32>,
}

/// Content of an authenticated Informational message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Said {
    /// The peer deleted the phase 1 SA.
    Deleted,
    /// The peer sent a DPD R-U-THERE request. Contains the response to send.
    AreYouThere(Vec<u8>),
    /// The peer sent a notification of this type.
    Notified(NotifyType),
}

impl Phase1 {
    pub(crate) fn new(protection: Protection, last: Iv, peer: Identification) -> Self {
        // Message ID 0 was used by main mode.
        let message_ids = BTreeSet::from([0]);
        Self {
            protection,
            last,
            peer,
            message_ids,
        }
    }

    /// Allocates the message ID and IV for a locally initiated exchange.
    pub(crate) fn begin(&mut self, entropy: &mut dyn Entropy) -> (u32, Iv) {
        let mut octets = [0; 4];
        entropy.fill(&mut octets);
        let mut message_id = u32::from_be_bytes(octets);
        while !self.message_ids.insert(message_id) {
            message_id = message_id.wrapping_add(1);
        }
        (message_id, self.protection.first_iv(self.last, message_id))
    }

    /// Returns whether the SA has exceeded its limit on the number of exchanges.
    pub(crate) fn is_used_up(&self) -> bool {
        self.message_ids.len() > MOST_EXCHANGES
    }

    /// Decrypts and verifies the first message of a peer-initiated exchange. Returns `None` if the
    /// message ID was already used, the SA is exhausted or authentication fails.
    pub(crate) fn open_first(&mut self, header: &Header, datagram: &[u8]) -> Option<Opened> {
        let message_id = header.message_id;
        if self.message_ids.contains(&message_id) || self.is_used_up() {
            return None;
        }
        let iv = self.protection.first_iv(self.last, message_id);
        let opened = self.protection.open(header, iv, datagram)?;
        self.protection.verified(message_id, &[], &opened)?;
        self.message_ids.insert(message_id);
        Some(opened)
    }

    /// Processes an Informational message. Returns `None` if it fails authentication or has no
    /// relevant payload.
    pub(crate) fn hear(
        &mut self,
        header: &Header,
        datagram: &[u8],
        entropy: &mut dyn Entropy,
    ) -> Option<Said> {
        let opened = self.open_first(header, datagram)?;
        let payloads = opened.payloads().ok()?;
        for payload in payloads.iter() {
            if payload.payload_type == PayloadType::DELETE
                && let Ok(Delete::Associations(cookies)) = Delete::parse(payload)
                && cookies.contains(&self.protection.cookies)
            {
                return Some(Said::Deleted);
            }
            if payload.payload_type == PayloadType::NOTIFICATION {
                let question = Notification::parse(payload).ok()?;
                if question.notify_type != NotifyType::ARE_YOU_THERE {
                    return Some(Said::Notified(question.notify_type));
                }
                let answer = Notification {
                    notify_type: NotifyType::I_AM_HERE,
                    ..question
                };
                return self.say(&answer, entropy).ok().map(Said::AreYouThere);
            }
        }
        None
    }

    fn inform(
        &mut self,
        content: &Chain,
        entropy: &mut dyn Entropy,
    ) -> Result<Vec<u8>, WriteError> {
        let (message_id, iv) = self.begin(entropy);
        let exchange = ExchangeType::INFORMATIONAL;
        let sealed = self
            .protection
            .seal_hashed(exchange, message_id, iv, &[], content);
        sealed.map(|(datagram, _)| datagram)
    }

    /// Builds an Informational message that deletes this SA.
    pub(crate) fn delete(&mut self, entropy: &mut dyn Entropy) -> Result<Vec<u8>, WriteError> {
        let delete = Delete::Associations(vec![self.protection.cookies]);
        let mut chain = Chain::new();
        chain.push(PayloadType::DELETE, |writer| delete.write(writer))?;
        self.inform(&chain, entropy)
    }

    fn say(
        &mut self,
        notification: &Notification,
        entropy: &mut dyn Entropy,
    ) -> Result<Vec<u8>, WriteError> {
        let mut chain = Chain::new();
        chain.push(PayloadType::NOTIFICATION, |writer| {
            notification.write(writer)
        })?;
        self.inform(&chain, entropy)
    }

    /// Builds an Informational message with a notification about this SA.
    pub(crate) fn notify(
        &mut self,
        notify_type: NotifyType,
        data: &[u8],
        entropy: &mut dyn Entropy,
    ) -> Result<Vec<u8>, WriteError> {
        let notification = Notification {
            doi: DOI_GROUP,
            protocol: PROTOCOL_ISAKMP,
            spi: self.protection.cookies.spi().0.to_vec(),
            notify_type,
            data: data.to_vec(),
        };
        self.say(&notification, entropy)
    }
}

#[cfg(test)]
mod tests {
    use gikev2::Secret;
    use gikev2::wire::RekeySpi;

    // With constant entropy, every exchange would get the same message ID unless that is prevented.
    use test_support::constant_entropy;

    use super::*;
    use crate::crypto::{CbcKey, HashAlgorithm};

    fn end() -> Phase1 {
        let protection = Protection {
            cookies: RekeySpi([5; 16]).into(),
            hash: HashAlgorithm::Sha256,
            authentication: Secret::new(vec![6; 32]),
            cipher: CbcKey::new(&[7; 32]).expect("the right length"),
        };
        Phase1::new(protection, [8; 16], Identification::group(1))
    }

    fn hear(end: &mut Phase1, datagram: &[u8]) -> Option<Said> {
        let header = Header::parse(datagram).expect("a header");
        end.hear(&header, datagram, &mut constant_entropy(1))
    }

    #[test]
    fn a_question_is_answered_once_and_only_when_it_is_authentic() {
        let (mut one, mut other) = (end(), end());
        let asked = one.notify(
            NotifyType::ARE_YOU_THERE,
            &[0, 0, 0, 7],
            &mut constant_entropy(1),
        );
        let asked = asked.expect("fits");
        for at in [20, 28, asked.len() - 1] {
            let mut forged = asked.clone();
            forged[at] ^= 1;
            assert_eq!(hear(&mut other, &forged), None, "byte {at}");
        }
        let Some(Said::AreYouThere(answer)) = hear(&mut other, &asked) else {
            panic!("not answered")
        };
        let here = Said::Notified(NotifyType::I_AM_HERE);
        assert_eq!(hear(&mut one, &answer), Some(here));
        assert_eq!(
            hear(&mut other, &asked),
            None,
            "a replayed request must be ignored"
        );
    }

    #[test]
    fn no_two_exchanges_have_the_same_id_whoever_begins_them() {
        let (mut one, mut other) = (end(), end());
        for _ in 0..3 {
            let asked = one.notify(NotifyType::ARE_YOU_THERE, &[], &mut constant_entropy(1));
            let Some(Said::AreYouThere(answer)) = hear(&mut other, &asked.expect("fits")) else {
                panic!("not answered")
            };
            assert!(hear(&mut one, &answer).is_some());
        }
        // Main mode, three requests and three responses each used one message ID.
        assert_eq!(other.message_ids.len(), 7);
        while !other.is_used_up() {
            other.begin(&mut constant_entropy(1));
        }
        let late = one.delete(&mut constant_entropy(1)).expect("fits");
        assert_eq!(hear(&mut other, &late), None);
    }
}
