//! Key server side of GROUPKEY-PULL (RFC 6407 §3). The key server first sends the policy. It sends
//! the keys after the member accepts the policy.

use std::collections::BTreeMap;

use gikev2::Entropy;
use gikev2::wire::{IkeSpi, WriteError};

use super::association::{
    EstablishedSa, PullExchange, PullState, ResponderSa, ResponseCache, State,
};
use super::event::{Event, RegistrationHandle, RegistrationRequest, RejectReason, RespondError};
use super::{ExchangeContext, Phase1SaHandle, ReplyPath, Responder};
use crate::group_keys::{self, KeyDownloadKind};
use crate::phase1::{self, NONCE_LENGTH, Phase1Sa};
use crate::wire::{
    ExchangeType, GroupAssociatedPolicy, GroupPolicy, Header, KeyDownload, NotifyType,
    PayloadChain, PayloadType,
};

const EXCHANGE_TYPE: ExchangeType = ExchangeType::GROUPKEY_PULL;

impl Responder {
    /// Processes GROUPKEY-PULL message 1 or 3, or a retransmission. Returns whether the message was
    /// new and authentic.
    pub(super) fn handle_pull_message(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        established: &mut EstablishedSa,
        reply_path: ReplyPath,
        header: &Header,
        message: &[u8],
    ) -> bool {
        let result = if established.pulls.contains_key(&header.message_id) {
            self.handle_key_request(cx, established, reply_path, header, message)
        } else {
            self.handle_policy_request(established, reply_path, header, message)
        };
        result.unwrap_or_else(|reason| {
            self.report_rejection(reply_path.remote, Some(&established.phase1.peer), reason);
            false
        })
    }

    /// Processes a policy request (GROUPKEY-PULL message 1), which carries a nonce and the group
    /// ID.
    fn handle_policy_request(
        &mut self,
        established: &mut EstablishedSa,
        reply_path: ReplyPath,
        header: &Header,
        message: &[u8],
    ) -> Result<bool, RejectReason> {
        if established.phase1.is_exchange_limit_exceeded() {
            return Err(RejectReason::ExchangeLimit);
        }
        let decrypted = established.phase1.decrypt_and_verify_first_message(header, message);
        let decrypted = decrypted.ok_or(RejectReason::Authentication)?;
        // Create the exchange in the `Done` state, and change the state after parsing the request.
        // If the request is malformed, the exchange stays `Done`. The responder then ignores
        // retransmissions of that request.
        let pull = established.pulls.entry(header.message_id).or_insert(PullExchange {
            state: PullState::Done,
            iv: decrypted.next_iv,
            nonces: Vec::new(),
            policy: GroupPolicy::default(),
            response_cache: ResponseCache::new(message),
        });
        let payloads = decrypted.parse_payloads()?;
        let allowed = [PayloadType::HASH, PayloadType::NONCE, PayloadType::IDENTIFICATION];
        payloads.check_allowed_payload_types(&allowed, "HASH, nonce or ID")?;
        pull.nonces = phase1::parse_nonce(&payloads)?.to_vec();
        let group = payloads.parse_id_payload()?;
        pull.state = PullState::PolicyRequested;
        self.events.push_back(Event::Registration {
            handle: build_registration_handle(header),
            request: Box::new(RegistrationRequest {
                identity: established.phase1.peer.clone(),
                certificate: established.certificate.clone(),
                group,
                proposal: established.proposal,
                local: reply_path.local,
                remote: reply_path.remote,
            }),
        });
        Ok(true)
    }

    /// Processes a key request (GROUPKEY-PULL message 3). This message confirms that the member
    /// accepts the policy.
    fn handle_key_request(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        established: &mut EstablishedSa,
        reply_path: ReplyPath,
        header: &Header,
        message: &[u8],
    ) -> Result<bool, RejectReason> {
        let Some(pull) = established.pulls.get_mut(&header.message_id) else {
            return Ok(false);
        };
        if pull.response_cache.is_retransmission(message) {
            if let Some(response) = pull.response_cache.prepare_retransmission(cx.now) {
                self.queue_datagram(reply_path, response);
            }
            return Ok(false);
        }
        if pull.state != PullState::PolicySent {
            return Ok(false);
        }
        let protection = &established.phase1.protection;
        let decrypted = protection.decrypt_message(header, pull.iv, message);
        let decrypted = decrypted.ok_or(RejectReason::Authentication)?;
        let payloads = protection.verify_hash(header.message_id, &pull.nonces, &decrypted);
        let payloads = payloads.ok_or(RejectReason::Authentication)?;
        let allowed = [PayloadType::HASH, PayloadType::GROUP_ASSOCIATED_POLICY];
        payloads.check_allowed_payload_types(&allowed, "HASH or GAP")?;
        let gap = payloads.find_at_most_one(PayloadType::GROUP_ASSOCIATED_POLICY)?;
        let gap = gap.as_ref().map(GroupAssociatedPolicy::parse);
        let sender_ids = gap.transpose()?.and_then(|gap| gap.sender_ids);
        pull.iv = decrypted.next_iv;
        pull.response_cache = ResponseCache::new(message);
        pull.state = PullState::Accepted;
        self.events.push_back(Event::Accepted {
            handle: build_registration_handle(header),
            sender_ids: sender_ids.unwrap_or(1).max(1),
        });
        Ok(true)
    }

    /// Sends the group policy in response to [`Event::Registration`]. The member must accept the
    /// policy before it gets the keys.
    ///
    /// # Errors
    /// [`RespondError::Stale`] or [`RespondError::Encoding`].
    pub fn send_policy(
        &mut self,
        handle: RegistrationHandle,
        policy: GroupPolicy,
        entropy: &mut dyn Entropy,
    ) -> Result<(), RespondError> {
        let mut pending = find_pending_registration(
            &mut self.associations,
            handle,
            &[PullState::PolicyRequested],
        )?;
        let mut nonce = vec![0; NONCE_LENGTH];
        entropy.fill(&mut nonce);
        let mut content = PayloadChain::new();
        content.push_bytes(PayloadType::NONCE, &nonce)?;
        content.push(PayloadType::SECURITY_ASSOCIATION, |writer| policy.write(writer))?;
        let response = pending.encrypt_message(&content)?;
        pending.pull.nonces.extend_from_slice(&nonce);
        pending.pull.policy = policy;
        let (reply_path, response) =
            pending.set_state_and_cache_response(PullState::PolicySent, response);
        self.queue_datagram(reply_path, response);
        Ok(())
    }

    /// Sends the group keys in response to [`Event::Accepted`].
    ///
    /// `sequence` is the sequence number of the group's latest rekey, or 0 before the first rekey.
    /// It is ignored if the policy has no KEK.
    ///
    /// # Errors
    /// See [`RespondError`]. A [`RespondError::Keys`] error leaves the registration pending.
    pub fn send_keys(
        &mut self,
        handle: RegistrationHandle,
        keys: &KeyDownload,
        sequence: u32,
    ) -> Result<(), RespondError> {
        let mut pending =
            find_pending_registration(&mut self.associations, handle, &[PullState::Accepted])?;
        let policy = &pending.pull.policy;
        group_keys::validate_key_download(policy, keys, KeyDownloadKind::Full)
            .map_err(RespondError::Keys)?;
        let mut content = PayloadChain::new();
        if policy.kek.is_some() {
            content.push_bytes(PayloadType::SEQUENCE_NUMBER, &sequence.to_be_bytes())?;
        }
        content.push(PayloadType::KEY_DOWNLOAD, |writer| keys.write(writer))?;
        let response = pending.encrypt_message(&content)?;
        let (reply_path, response) =
            pending.set_state_and_cache_response(PullState::Done, response);
        self.queue_datagram(reply_path, response);
        Ok(())
    }

    /// Rejects a registration that is waiting for the policy or the keys.
    ///
    /// `notification` is the error to send to the member. Use
    /// [`NotifyType::INVALID_ID_INFORMATION`] for an unknown group. Without a notification, the
    /// member times out and tries its next key server.
    ///
    /// # Errors
    /// [`RespondError::Stale`] or [`RespondError::Encoding`].
    pub fn reject_registration(
        &mut self,
        handle: RegistrationHandle,
        notification: Option<NotifyType>,
        entropy: &mut dyn Entropy,
    ) -> Result<(), RespondError> {
        let states = [PullState::PolicyRequested, PullState::Accepted];
        let pending = find_pending_registration(&mut self.associations, handle, &states)?;
        pending.pull.state = PullState::Done;
        if let Some(notify_type) = notification {
            let response = pending.phase1.build_notify(notify_type, &[], entropy)?;
            let (reply_path, response) =
                pending.set_state_and_cache_response(PullState::Done, response);
            self.queue_datagram(reply_path, response);
        }
        Ok(())
    }
}

fn build_registration_handle(header: &Header) -> RegistrationHandle {
    RegistrationHandle {
        association: Phase1SaHandle(header.cookies.responder),
        message_id: header.message_id,
    }
}

/// A pending registration, together with the SA state needed to respond to it.
struct PendingRegistration<'a> {
    message_id: u32,
    phase1: &'a mut Phase1Sa,
    reply_path: ReplyPath,
    pull: &'a mut PullExchange,
}

/// Looks up the registration for `handle`. Fails unless the registration is in one of `states`.
fn find_pending_registration<'a>(
    associations: &'a mut BTreeMap<IkeSpi, ResponderSa>,
    handle: RegistrationHandle,
    states: &[PullState],
) -> Result<PendingRegistration<'a>, RespondError> {
    let association = associations.get_mut(&handle.association.0);
    let association = association.ok_or(RespondError::Stale)?;
    let reply_path = association.reply_path;
    let State::Established(established) = &mut association.state else {
        return Err(RespondError::Stale);
    };
    let pull = established.pulls.get_mut(&handle.message_id);
    let pull = pull.filter(|pull| states.contains(&pull.state));
    Ok(PendingRegistration {
        message_id: handle.message_id,
        phase1: &mut established.phase1,
        reply_path,
        pull: pull.ok_or(RespondError::Stale)?,
    })
}

impl PendingRegistration<'_> {
    /// Adds the HASH payload to an outgoing GROUPKEY-PULL message and encrypts it. Advances the IV.
    fn encrypt_message(&mut self, content: &PayloadChain) -> Result<Vec<u8>, WriteError> {
        let PullExchange { iv, nonces, .. } = &*self.pull;
        let protection = &self.phase1.protection;
        let id = self.message_id;
        let (message, next_iv) =
            protection.hash_and_encrypt(EXCHANGE_TYPE, id, *iv, nonces, content)?;
        self.pull.iv = next_iv;
        Ok(message)
    }

    /// Updates the GROUPKEY-PULL state and caches `response` for retransmission. Returns the reply
    /// path and the response, ready to send.
    fn set_state_and_cache_response(
        self,
        state: PullState,
        response: Vec<u8>,
    ) -> (ReplyPath, Vec<u8>) {
        self.pull.state = state;
        (self.reply_path, self.pull.response_cache.cache_response(response))
    }
}
