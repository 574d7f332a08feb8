//! Key server side of GROUPKEY-PULL (RFC 6407 §3): sends the policy on request, and the keys once
//! the member has accepted the policy.

use std::collections::BTreeMap;

use gikev2::Entropy;
use gikev2::wire::{IkeSpi, WriteError};

use super::association::{Association, Established, Pull, Request, State, Step};
use super::event::{AnswerError, Event, RegistrationHandle, RegistrationRequest, RejectReason};
use super::{Arrival, AssociationHandle, Responder, Turn};
use crate::group_keys::{self, Extent};
use crate::phase1::{self, NONCE_LENGTH, Phase1};
use crate::wire::{
    Chain, ExchangeType, GroupAssociatedPolicy, GroupPolicy, Header, KeyDownload, NotifyType,
    PayloadType,
};

const EXCHANGE: ExchangeType = ExchangeType::GROUPKEY_PULL;

impl Responder {
    /// Processes GROUPKEY-PULL message 1 or 3, or a retransmission. Returns whether the message was
    /// new and authentic.
    pub(super) fn handle_pull(
        &mut self,
        turn: &mut Turn<'_>,
        established: &mut Established,
        arrival: Arrival,
        header: &Header,
        message: &[u8],
    ) -> bool {
        let result = if established.pulls.contains_key(&header.message_id) {
            self.handle_acceptance(turn, established, arrival, header, message)
        } else {
            self.handle_request(established, arrival, header, message)
        };
        result.unwrap_or_else(|reason| {
            self.reject(arrival.remote, Some(&established.phase1.peer), reason);
            false
        })
    }

    /// Processes message 1, which carries the nonce and the group ID.
    fn handle_request(
        &mut self,
        established: &mut Established,
        arrival: Arrival,
        header: &Header,
        message: &[u8],
    ) -> Result<bool, RejectReason> {
        if established.phase1.is_used_up() {
            return Err(RejectReason::ExchangeLimit);
        }
        let opened = established.phase1.open_first(header, message);
        let opened = opened.ok_or(RejectReason::Authentication)?;
        // Record the exchange as done before parsing, so that retransmissions of a malformed
        // request are ignored.
        let pull = established.pulls.entry(header.message_id).or_insert(Pull {
            step: Step::Done,
            iv: opened.next_iv,
            nonces: Vec::new(),
            policy: GroupPolicy::default(),
            request: Request::new(message),
        });
        let payloads = opened.payloads()?;
        let allowed = [
            PayloadType::HASH,
            PayloadType::NONCE,
            PayloadType::IDENTIFICATION,
        ];
        payloads.only(&allowed, "HASH, nonce or ID")?;
        pull.nonces = phase1::nonce(&payloads)?.to_vec();
        let group = payloads.identification()?;
        pull.step = Step::Asked;
        self.events.push_back(Event::Registration {
            handle: handle(header),
            request: Box::new(RegistrationRequest {
                identity: established.phase1.peer.clone(),
                certificate: established.certificate.clone(),
                group,
                proposal: established.proposal,
                local: arrival.local,
                remote: arrival.remote,
            }),
        });
        Ok(true)
    }

    /// Processes message 3, in which the member accepts the policy.
    fn handle_acceptance(
        &mut self,
        turn: &mut Turn<'_>,
        established: &mut Established,
        arrival: Arrival,
        header: &Header,
        message: &[u8],
    ) -> Result<bool, RejectReason> {
        let Some(pull) = established.pulls.get_mut(&header.message_id) else {
            return Ok(false);
        };
        if pull.request.is(message) {
            if let Some(answer) = pull.request.repeat(turn.now) {
                self.transmit(arrival, answer);
            }
            return Ok(false);
        }
        if pull.step != Step::Offered {
            return Ok(false);
        }
        let protection = &established.phase1.protection;
        let opened = protection.open(header, pull.iv, message);
        let opened = opened.ok_or(RejectReason::Authentication)?;
        let payloads = protection.verified(header.message_id, &pull.nonces, &opened);
        let payloads = payloads.ok_or(RejectReason::Authentication)?;
        let allowed = [PayloadType::HASH, PayloadType::GROUP_ASSOCIATED_POLICY];
        payloads.only(&allowed, "HASH or GAP")?;
        let wishes = payloads.at_most_one(PayloadType::GROUP_ASSOCIATED_POLICY)?;
        let wishes = wishes.as_ref().map(GroupAssociatedPolicy::parse);
        let sender_ids = wishes.transpose()?.and_then(|wishes| wishes.sender_ids);
        pull.iv = opened.next_iv;
        pull.request = Request::new(message);
        pull.step = Step::Accepted;
        self.events.push_back(Event::Accepted {
            handle: handle(header),
            sender_ids: sender_ids.unwrap_or(1).max(1),
        });
        Ok(true)
    }

    /// Responds to [`Event::Registration`] with the group policy that will apply once the member
    /// accepts it.
    ///
    /// # Errors
    /// [`RespondError::Stale`] or [`RespondError::Encoding`].
    pub fn offer(
        &mut self,
        handle: RegistrationHandle,
        policy: GroupPolicy,
        entropy: &mut dyn Entropy,
    ) -> Result<(), AnswerError> {
        let mut open = open(&mut self.associations, handle, &[Step::Asked])?;
        let mut own = vec![0; NONCE_LENGTH];
        entropy.fill(&mut own);
        let mut content = Chain::new();
        content.push_octets(PayloadType::NONCE, &own)?;
        content.push(PayloadType::SECURITY_ASSOCIATION, |writer| {
            policy.write(writer)
        })?;
        let answer = open.seal(&content)?;
        open.pull.nonces.extend_from_slice(&own);
        open.pull.policy = policy;
        let (arrival, answer) = open.answer(Step::Offered, answer);
        self.transmit(arrival, answer);
        Ok(())
    }

    /// Responds to [`Event::Accepted`] with the keys for the offered policy. `sequence` is the
    /// sequence number of the last PUSH, or 0 if none was sent yet. It is included only if the
    /// policy has a KEK.
    ///
    /// # Errors
    /// See [`RespondError`]. After [`RespondError::Keys`], the registration is still pending.
    pub fn deliver(
        &mut self,
        handle: RegistrationHandle,
        keys: &KeyDownload,
        sequence: u32,
    ) -> Result<(), AnswerError> {
        let mut open = open(&mut self.associations, handle, &[Step::Accepted])?;
        let policy = &open.pull.policy;
        group_keys::check(policy, keys, Extent::Whole).map_err(AnswerError::Keys)?;
        let mut content = Chain::new();
        if policy.kek.is_some() {
            content.push_octets(PayloadType::SEQUENCE_NUMBER, &sequence.to_be_bytes())?;
        }
        content.push(PayloadType::KEY_DOWNLOAD, |writer| keys.write(writer))?;
        let answer = open.seal(&content)?;
        let (arrival, answer) = open.answer(Step::Done, answer);
        self.transmit(arrival, answer);
        Ok(())
    }

    /// Rejects a registration that is waiting for the policy or the keys.
    ///
    /// If `notification` is `None`, nothing is sent, and the member times out and tries its next
    /// key server. Use [`NotifyType::INVALID_ID_INFORMATION`] for an unknown group.
    ///
    /// # Errors
    /// [`RespondError::Stale`] or [`RespondError::Encoding`].
    pub fn refuse(
        &mut self,
        handle: RegistrationHandle,
        notification: Option<NotifyType>,
        entropy: &mut dyn Entropy,
    ) -> Result<(), AnswerError> {
        let steps = [Step::Asked, Step::Accepted];
        let open = open(&mut self.associations, handle, &steps)?;
        open.pull.step = Step::Done;
        if let Some(notify_type) = notification {
            let answer = open.phase1.notify(notify_type, &[], entropy)?;
            let (arrival, answer) = open.answer(Step::Done, answer);
            self.transmit(arrival, answer);
        }
        Ok(())
    }
}

fn handle(header: &Header) -> RegistrationHandle {
    RegistrationHandle {
        association: AssociationHandle(header.cookies.responder),
        message_id: header.message_id,
    }
}

/// A pending registration, together with the SA state needed to respond to it.
struct Open<'a> {
    message_id: u32,
    phase1: &'a mut Phase1,
    arrival: Arrival,
    pull: &'a mut Pull,
}

/// Looks up the registration for `handle`. Fails unless the registration is in one of `states`.
fn open<'a>(
    associations: &'a mut BTreeMap<IkeSpi, Association>,
    handle: RegistrationHandle,
    steps: &[Step],
) -> Result<Open<'a>, AnswerError> {
    let association = associations.get_mut(&handle.association.0);
    let association = association.ok_or(AnswerError::Stale)?;
    let arrival = association.arrival;
    let State::Established(established) = &mut association.state else {
        return Err(AnswerError::Stale);
    };
    let pull = established.pulls.get_mut(&handle.message_id);
    let pull = pull.filter(|pull| steps.contains(&pull.step));
    Ok(Open {
        message_id: handle.message_id,
        phase1: &mut established.phase1,
        arrival,
        pull: pull.ok_or(AnswerError::Stale)?,
    })
}

impl Open<'_> {
    /// Hashes and encrypts the next message of the exchange, and advances the IV.
    fn seal(&mut self, content: &Chain) -> Result<Vec<u8>, WriteError> {
        let Pull { iv, nonces, .. } = &*self.pull;
        let (protection, id) = (&self.phase1.protection, self.message_id);
        let (message, next_iv) = protection.seal_hashed(EXCHANGE, id, *iv, nonces, content)?;
        self.pull.iv = next_iv;
        Ok(message)
    }

    /// Moves to `state` and caches `response` for retransmission. Returns the reply path and the
    /// response.
    fn answer(self, step: Step, answer: Vec<u8>) -> (Arrival, Vec<u8>) {
        self.pull.step = step;
        (self.arrival, self.pull.request.answer(answer))
    }
}
