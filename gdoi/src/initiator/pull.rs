//! Member side of GROUPKEY-PULL (RFC 6407 §3): request the policy, accept it and receive the keys.

use std::time::Instant;

use gikev2::Entropy;
use gikev2::wire::{Identification, WriteError};

use super::event::Event;
use super::{EstablishedSa, ExchangeContext, Initiator, InitiatorError, State};
use crate::crypto::Iv;
use crate::group_keys::{self, KeyDownloadKind};
use crate::phase1::protection::MessageProtection;
use crate::phase1::{self, NONCE_LENGTH};
use crate::registration::Registration;
use crate::wire::{
    ExchangeType, GroupAssociatedPolicy, GroupPolicy, Header, KeyDownload, PayloadChain,
    PayloadType, Payloads, TekSelector, WireError,
};

/// State of one GROUPKEY-PULL exchange.
pub(super) struct PullExchange {
    pub(super) state: PullState,
    message_id: u32,
    group: Identification,
    /// IV of the next message.
    iv: Iv,
    /// The concatenated nonces. Starts as the member's nonce; the key server's nonce is appended
    /// when it arrives.
    nonces: Vec<u8>,
    /// Group policy from the key server's first response (GROUPKEY-PULL message 2).
    policy: GroupPolicy,
}

/// Progress of a GROUPKEY-PULL exchange.
#[derive(PartialEq, Eq)]
pub(super) enum PullState {
    /// The member has requested the policy (message 1) and is waiting for the response.
    AwaitingPolicy,
    /// The group policy has arrived. The initiator is waiting for a call to `accept_policy`.
    PolicyReceived,
    /// The member has requested the keys (message 3) and is waiting for the response.
    AwaitingKeys,
}

const EXCHANGE_TYPE: ExchangeType = ExchangeType::GROUPKEY_PULL;

impl PullExchange {
    /// Adds the HASH payload to an outgoing GROUPKEY-PULL message and encrypts it. Advances the IV.
    fn encrypt_message(
        &mut self,
        protection: &MessageProtection,
        content: &PayloadChain,
    ) -> Result<Vec<u8>, WriteError> {
        let id = self.message_id;
        let nonces = &self.nonces;
        let (message, iv) =
            protection.hash_and_encrypt(EXCHANGE_TYPE, id, self.iv, nonces, content)?;
        self.iv = iv;
        Ok(message)
    }

    /// Builds the policy request (GROUPKEY-PULL message 1), which carries a nonce and the group ID.
    fn build_policy_request(
        &mut self,
        protection: &MessageProtection,
        nonce: Vec<u8>,
    ) -> Result<Vec<u8>, WriteError> {
        let mut content = PayloadChain::new();
        content.push_bytes(PayloadType::NONCE, &nonce)?;
        content.push_bytes(PayloadType::IDENTIFICATION, &self.group.encode_body())?;
        let message = self.encrypt_message(protection, &content)?;
        self.nonces = nonce;
        Ok(message)
    }

    /// Builds the key request (GROUPKEY-PULL message 3). It includes the number of Sender-IDs
    /// (per-sender IV prefixes) only if the member needs more than one.
    fn build_key_request(
        &mut self,
        protection: &MessageProtection,
        sender_ids: u16,
    ) -> Result<Vec<u8>, WriteError> {
        let mut content = PayloadChain::new();
        if sender_ids > 1 {
            let gap = GroupAssociatedPolicy {
                sender_ids: Some(sender_ids),
                ..GroupAssociatedPolicy::default()
            };
            content.push(PayloadType::GROUP_ASSOCIATED_POLICY, |writer| {
                gap.write(writer);
                Ok(())
            })?;
        }
        self.encrypt_message(protection, &content)
    }

    /// Parses the policy response (GROUPKEY-PULL message 2). Stores the policy and the key server's
    /// nonce.
    fn process_policy_response(&mut self, payloads: &Payloads<'_>) -> Result<(), WireError> {
        let allowed = [PayloadType::HASH, PayloadType::NONCE, PayloadType::SECURITY_ASSOCIATION];
        payloads.check_allowed_payload_types(&allowed, "HASH, nonce or SA")?;
        let nonce = phase1::parse_nonce(payloads)?;
        self.policy =
            GroupPolicy::parse(&payloads.find_exactly_one(PayloadType::SECURITY_ASSOCIATION)?)?;
        self.nonces.extend_from_slice(nonce);
        Ok(())
    }

    /// Parses the key response (GROUPKEY-PULL message 4). Returns the sequence number of the
    /// group's latest rekey, and the keys. The number is absent if the group has no KEK and so
    /// sends no rekeys.
    fn parse_key_response(
        &self,
        payloads: &Payloads<'_>,
    ) -> Result<(Option<u32>, KeyDownload), WireError> {
        let allowed = [PayloadType::HASH, PayloadType::SEQUENCE_NUMBER, PayloadType::KEY_DOWNLOAD];
        payloads.check_allowed_payload_types(&allowed, "HASH, SEQ or KD")?;
        let kek = self.policy.kek.as_ref();
        let sequence = kek.map(|_| payloads.sequence_number()).transpose()?;
        let keys = KeyDownload::parse(&payloads.find_exactly_one(PayloadType::KEY_DOWNLOAD)?)?;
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
        let State::Established(sa) = &mut self.state else {
            return false;
        };
        if sa.pull.is_some() {
            return false;
        }
        let (message_id, iv) = sa.phase1.begin_exchange(entropy);
        let mut nonce = vec![0; NONCE_LENGTH];
        entropy.fill(&mut nonce);
        let pull = sa.pull.insert(PullExchange {
            state: PullState::AwaitingPolicy,
            message_id,
            group,
            iv,
            nonces: Vec::new(),
            policy: GroupPolicy::default(),
        });
        let message = pull.build_policy_request(&sa.phase1.protection, nonce);
        self.send_request(&mut ExchangeContext { now, entropy }, EXCHANGE_TYPE, 1, message);
        true
    }

    /// Accepts the policy from [`Event::Policy`] and requests the keys. `sender_ids` is the number
    /// of Sender-IDs to request. Returns `false` if no policy is pending.
    pub fn accept_policy(
        &mut self,
        now: Instant,
        sender_ids: u16,
        entropy: &mut dyn Entropy,
    ) -> bool {
        let State::Established(sa) = &mut self.state else {
            return false;
        };
        let EstablishedSa { phase1, pull, .. } = &mut **sa;
        let Some(pull) = pull.as_mut().filter(|pull| pull.state == PullState::PolicyReceived)
        else {
            return false;
        };
        pull.state = PullState::AwaitingKeys;
        let message = pull.build_key_request(&phase1.protection, sender_ids);
        self.send_request(&mut ExchangeContext { now, entropy }, EXCHANGE_TYPE, 3, message);
        true
    }

    /// Processes the next expected GROUPKEY-PULL message (2 or 4).
    pub(super) fn handle_pull_message(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        header: &Header,
        message: &[u8],
    ) {
        let State::Established(sa) = &mut self.state else {
            return;
        };
        let protection = &sa.phase1.protection;
        let awaits_response = |pull: &mut PullExchange| {
            pull.state != PullState::PolicyReceived && pull.message_id == header.message_id
        };
        let Some(mut pull) = sa.pull.take_if(awaits_response) else {
            return;
        };
        let decrypted = protection.decrypt_message(header, pull.iv, message);
        let decrypted = decrypted.filter(|_| header.cookies == protection.cookies);
        let payloads = decrypted
            .as_ref()
            .and_then(|it| protection.verify_hash(header.message_id, &pull.nonces, it));
        let (Some(decrypted), Some(payloads)) = (&decrypted, payloads) else {
            sa.pull = Some(pull);
            return;
        };
        // The message is authentic, so advance the CBC IV chain. If its content is invalid, the
        // cause is the key server and not a forgery. Errors below therefore abort the registration
        // instead of being ignored.
        pull.iv = decrypted.next_iv;
        let result = if pull.state == PullState::AwaitingPolicy {
            pull.process_policy_response(&payloads)
                .map_err(|error| {
                    InitiatorError::InvalidPolicy(error, TekSelector::from_payloads(&payloads))
                })
                .map(|()| {
                    let policy = Box::new(pull.policy.clone());
                    pull.state = PullState::PolicyReceived;
                    sa.pull = Some(pull);
                    Event::Policy(policy)
                })
        } else {
            let keys = pull.parse_key_response(&payloads);
            let keys = keys.map_err(|error| InitiatorError::InvalidKeys(error.to_string()));
            keys.and_then(|(sequence, keys)| {
                group_keys::validate_key_download(&pull.policy, &keys, KeyDownloadKind::Full)
                    .map_err(|rule| InitiatorError::InvalidKeys(rule.to_owned()))?;
                Ok(Event::Registered(Box::new(Registration {
                    group: pull.group,
                    policy: pull.policy,
                    keys,
                    sequence,
                    peer: sa.phase1.peer.clone(),
                    proposal: sa.proposal,
                    address: self.local.ip().to_canonical(),
                })))
            })
        };
        match result {
            Ok(event) => {
                self.outstanding = None;
                self.events.push_back(event);
            }
            Err(error) => self.abort_with_error(cx, error),
        }
    }
}
