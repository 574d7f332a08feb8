//! GROUPKEY-PULL at the member (RFC 6407 §3): ask for the policy, accept it, get the keys.

use std::time::Instant;

use gikev2::Entropy;
use gikev2::wire::{Identification, WriteError};

use super::event::Event;
use super::{Association, Initiator, InitiatorError, State, Turn};
use crate::crypto::Iv;
use crate::group_keys::{self, Extent};
use crate::phase1::protection::Protection;
use crate::phase1::{self, NONCE_LENGTH};
use crate::registration::Registration;
use crate::wire::{
    Chain, ExchangeType, GroupAssociatedPolicy, GroupPolicy, Header, KeyDownload, PayloadType,
    Payloads, Traffic, WireError,
};

/// One registration.
pub(super) struct Pull {
    pub(super) step: Step,
    message_id: u32,
    group: Identification,
    /// IV of the next message.
    iv: Iv,
    /// Our nonce, then both.
    nonces: Vec<u8>,
    /// What was offered.
    policy: GroupPolicy,
}

/// Where a registration stands.
#[derive(PartialEq, Eq)]
pub(super) enum Step {
    /// Message 1 is on its way.
    Asked,
    /// The policy lies with the owner.
    Offered,
    /// Message 3 is on its way.
    Accepted,
}

const EXCHANGE: ExchangeType = ExchangeType::GROUPKEY_PULL;

impl Pull {
    /// The next message of the exchange.
    fn seal(&mut self, protection: &Protection, content: &Chain) -> Result<Vec<u8>, WriteError> {
        let (id, nonces) = (self.message_id, &self.nonces);
        let (message, iv) = protection.seal_hashed(EXCHANGE, id, self.iv, nonces, content)?;
        self.iv = iv;
        Ok(message)
    }

    /// Message 1: nonce and group.
    fn ask(&mut self, protection: &Protection, nonce: Vec<u8>) -> Result<Vec<u8>, WriteError> {
        let mut content = Chain::new();
        content.push_octets(PayloadType::NONCE, &nonce)?;
        content.push_octets(PayloadType::IDENTIFICATION, &self.group.body())?;
        let message = self.seal(protection, &content)?;
        self.nonces = nonce;
        Ok(message)
    }

    /// Message 3, which says how many Sender-IDs are wanted when it is more than one.
    fn accept(&mut self, protection: &Protection, sender_ids: u16) -> Result<Vec<u8>, WriteError> {
        let mut content = Chain::new();
        if sender_ids > 1 {
            let wishes = GroupAssociatedPolicy {
                sender_ids: Some(sender_ids),
                ..GroupAssociatedPolicy::default()
            };
            content.push(PayloadType::GROUP_ASSOCIATED_POLICY, |writer| {
                wishes.write(writer);
                Ok(())
            })?;
        }
        self.seal(protection, &content)
    }

    /// Takes the policy out of message 2.
    fn read_policy(&mut self, payloads: &Payloads<'_>) -> Result<(), WireError> {
        let allowed = [
            PayloadType::HASH,
            PayloadType::NONCE,
            PayloadType::SECURITY_ASSOCIATION,
        ];
        payloads.only(&allowed, "HASH, nonce or SA")?;
        let nonce = phase1::nonce(payloads)?;
        self.policy = GroupPolicy::parse(&payloads.one(PayloadType::SECURITY_ASSOCIATION)?)?;
        self.nonces.extend_from_slice(nonce);
        Ok(())
    }

    /// Message 4: the number of the last PUSH, if there is a KEK, and keys.
    fn read_keys(&self, payloads: &Payloads<'_>) -> Result<(Option<u32>, KeyDownload), WireError> {
        let allowed = [
            PayloadType::HASH,
            PayloadType::SEQUENCE_NUMBER,
            PayloadType::KEY_DOWNLOAD,
        ];
        payloads.only(&allowed, "HASH, SEQ or KD")?;
        let kek = self.policy.kek.as_ref();
        let sequence = kek.map(|_| payloads.sequence_number()).transpose()?;
        let keys = KeyDownload::parse(&payloads.one(PayloadType::KEY_DOWNLOAD)?)?;
        Ok((sequence, keys))
    }
}

impl Initiator {
    /// Asks for the policy of a group, once phase 1 is up and no other registration is under way; the first registration begins
    /// by itself. Answers whether it could.
    pub fn register(
        &mut self,
        now: Instant,
        group: Identification,
        entropy: &mut dyn Entropy,
    ) -> bool {
        let State::Established(association) = &mut self.state else {
            return false;
        };
        if association.pull.is_some() {
            return false;
        }
        let (message_id, iv) = association.phase1.begin(entropy);
        let mut nonce = vec![0; NONCE_LENGTH];
        entropy.fill(&mut nonce);
        let pull = association.pull.insert(Pull {
            step: Step::Asked,
            message_id,
            group,
            iv,
            nonces: Vec::new(),
            policy: GroupPolicy::default(),
        });
        let message = pull.ask(&association.phase1.protection, nonce);
        self.send(&mut Turn { now, entropy }, EXCHANGE, 1, message);
        true
    }

    /// Accepts the policy of [`Event::Policy`], asking for so many Sender-IDs, and so for the keys. Answers whether there was one.
    pub fn accept(&mut self, now: Instant, sender_ids: u16, entropy: &mut dyn Entropy) -> bool {
        let State::Established(association) = &mut self.state else {
            return false;
        };
        let Association { phase1, pull, .. } = &mut **association;
        let Some(pull) = pull.as_mut().filter(|pull| pull.step == Step::Offered) else {
            return false;
        };
        pull.step = Step::Accepted;
        let message = pull.accept(&phase1.protection, sender_ids);
        self.send(&mut Turn { now, entropy }, EXCHANGE, 3, message);
        true
    }

    /// Takes in message 2 or 4, whichever is next.
    pub(super) fn handle_pull(&mut self, turn: &mut Turn<'_>, header: &Header, message: &[u8]) {
        let State::Established(association) = &mut self.state else {
            return;
        };
        let protection = &association.phase1.protection;
        let waits =
            |pull: &mut Pull| pull.step != Step::Offered && pull.message_id == header.message_id;
        let Some(mut pull) = association.pull.take_if(waits) else {
            return;
        };
        let opened = protection.open(header, pull.iv, message);
        let opened = opened.filter(|_| header.cookies == protection.cookies);
        let payloads = opened
            .as_ref()
            .and_then(|it| protection.verified(header.message_id, &pull.nonces, it));
        let (Some(opened), Some(payloads)) = (&opened, payloads) else {
            association.pull = Some(pull);
            return;
        };
        // Authentic from here on: what cannot be used ends the attempt.
        pull.iv = opened.next_iv;
        let result = if pull.step == Step::Asked {
            pull.read_policy(&payloads)
                .map_err(|error| InitiatorError::Policy(error, Traffic::named_in(&payloads)))
                .map(|()| {
                    let policy = Box::new(pull.policy.clone());
                    pull.step = Step::Offered;
                    association.pull = Some(pull);
                    Event::Policy(policy)
                })
        } else {
            let keys = pull.read_keys(&payloads);
            let keys = keys.map_err(|error| InitiatorError::Keys(error.to_string()));
            keys.and_then(|(sequence, keys)| {
                group_keys::check(&pull.policy, &keys, Extent::Whole)
                    .map_err(|rule| InitiatorError::Keys(rule.to_owned()))?;
                Ok(Event::Registered(Box::new(Registration {
                    group: pull.group,
                    policy: pull.policy,
                    keys,
                    sequence,
                    peer: association.phase1.peer.clone(),
                    proposal: association.proposal,
                    address: self.local.ip().to_canonical(),
                })))
            })
        };
        match result {
            Ok(event) => {
                self.outstanding = None;
                self.events.push_back(event);
            }
            Err(error) => self.fail(turn, error),
        }
    }
}
