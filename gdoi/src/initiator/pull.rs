//! Member side of GROUPKEY-PULL (RFC 6407 §3): request the policy, accept it and receive the keys.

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

/// State of one GROUPKEY-PULL exchange.
pub(super) struct Pull {
    pub(super) step: Step,
    message_id: u32,
    group: Identification,
    /// IV of the next message.
    iv: Iv,
    /// The member's nonce, followed by the key server's nonce once message 2 has arrived.
    nonces: Vec<u8>,
    /// Group policy received in message 2.
    policy: GroupPolicy,
}

/// Progress of a GROUPKEY-PULL exchange.
#[derive(PartialEq, Eq)]
pub(super) enum Step {
    /// Message 1 was sent, and the member is waiting for the policy.
    Asked,
    /// The policy was reported to the caller, which has not accepted it yet.
    Offered,
    /// Message 3 was sent, and the member is waiting for the keys.
    Accepted,
}

const EXCHANGE: ExchangeType = ExchangeType::GROUPKEY_PULL;

impl Pull {
    /// Hashes and encrypts the next message of the exchange, and advances the IV.
    fn seal(&mut self, protection: &Protection, content: &Chain) -> Result<Vec<u8>, WriteError> {
        let (id, nonces) = (self.message_id, &self.nonces);
        let (message, iv) = protection.seal_hashed(EXCHANGE, id, self.iv, nonces, content)?;
        self.iv = iv;
        Ok(message)
    }

    /// Builds message 1, which carries the nonce and the group ID.
    fn ask(&mut self, protection: &Protection, nonce: Vec<u8>) -> Result<Vec<u8>, WriteError> {
        let mut content = Chain::new();
        content.push_octets(PayloadType::NONCE, &nonce)?;
        content.push_octets(PayloadType::IDENTIFICATION, &self.group.body())?;
        let message = self.seal(protection, &content)?;
        self.nonces = nonce;
        Ok(message)
    }

    /// Builds message 3. Includes the requested number of Sender-IDs if it is greater than one.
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

    /// Parses message 2 and stores the policy and the key server's nonce.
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

    /// Parses message 4. Returns the sequence number of the last PUSH (if the group has a KEK) and
    /// the keys.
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
    /// Starts a registration by requesting the policy of `group`. The first registration starts
    /// automatically after main mode.
    ///
    /// Returns `false` if phase 1 is not established or another registration is in progress.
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

    /// Accepts the policy from [`Event::Policy`] and requests the keys and `sender_ids` Sender-IDs.
    /// Returns `false` if no policy is pending.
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

    /// Processes the next expected GROUPKEY-PULL message (2 or 4).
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
        // The message is authenticated at this point, so invalid content fails the attempt.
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
