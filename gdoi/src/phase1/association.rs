//! Phase 1 after main mode, as either end has it: what later exchanges begin with, and Informational ones (RFC 2409 §5.7), which
//! have one message and no answer. Dead-peer detection asks and answers with two of them (RFC 3706).

use std::collections::BTreeSet;

use gikev2::Entropy;
use gikev2::wire::{Identification, WriteError};

use super::protection::{Opened, Protection};
use crate::crypto::Iv;
use crate::wire::{
    Chain, DOI_GROUP, Delete, ExchangeType, Header, Notification, NotifyType, PROTOCOL_ISAKMP,
    PayloadType,
};

/// Most exchanges over one association; a new one costs little.
const MOST_EXCHANGES: usize = 256;

/// Phase 1 that is up.
pub(crate) struct Phase1 {
    pub(crate) protection: Protection,
    /// The last block of main mode, from which the IVs of all later exchanges come.
    last: Iv,
    /// Who the other end proved to be.
    pub(crate) peer: Identification,
    /// IDs of all exchanges of both ends. An ID gives an exchange its IV, so none serves twice, and a copy of an old message is
    /// not taken for a new one.
    message_ids: BTreeSet<u32>,
}

/// What the other end said in an authentic message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Said {
    /// It deleted the association.
    Deleted,
    /// It asks whether we are there. This is the answer.
    AreYouThere(Vec<u8>),
    /// It notified us of this.
    Notified(NotifyType),
}

impl Phase1 {
    pub(crate) fn new(protection: Protection, last: Iv, peer: Identification) -> Self {
        // Main mode has had zero.
        let message_ids = BTreeSet::from([0]);
        Self {
            protection,
            last,
            peer,
            message_ids,
        }
    }

    /// ID and IV of an exchange that we begin.
    pub(crate) fn begin(&mut self, entropy: &mut dyn Entropy) -> (u32, Iv) {
        let mut octets = [0; 4];
        entropy.fill(&mut octets);
        let mut message_id = u32::from_be_bytes(octets);
        while !self.message_ids.insert(message_id) {
            message_id = message_id.wrapping_add(1);
        }
        (message_id, self.protection.first_iv(self.last, message_id))
    }

    /// Whether there were too many exchanges for one more.
    pub(crate) fn is_used_up(&self) -> bool {
        self.message_ids.len() > MOST_EXCHANGES
    }

    /// Decrypts the first message of an exchange that the other end begins. `None` when that has been, or is not authentic.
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

    /// Reads an Informational message. `None` when it is not authentic, or says nothing of use.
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

    /// Tells the other end that the association is gone.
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

    /// Notifies the other end of something about the association.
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
            assert_eq!(hear(&mut other, &forged), None, "octet {at}");
        }
        let Some(Said::AreYouThere(answer)) = hear(&mut other, &asked) else {
            panic!("not answered")
        };
        let here = Said::Notified(NotifyType::I_AM_HERE);
        assert_eq!(hear(&mut one, &answer), Some(here));
        assert_eq!(hear(&mut other, &asked), None, "a copy");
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
        // Three questions and three answers, behind main mode.
        assert_eq!(other.message_ids.len(), 7);
        while !other.is_used_up() {
            other.begin(&mut constant_entropy(1));
        }
        let late = one.delete(&mut constant_entropy(1)).expect("fits");
        assert_eq!(hear(&mut other, &late), None);
    }
}
