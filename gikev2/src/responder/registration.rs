//! Passes registration requests to the caller and sends its decisions to members
//! (RFC 9838 §2.3.2, §2.3.3, §4.7).

use std::time::Instant;

use crate::exchange::key_download::{key_download, wrapped};
use crate::exchange::payloads::Payloads;
use crate::keys::wrap::WrapError;
use crate::wire::idg::names_a_group;
use crate::wire::{Header, KeyDownload, MemberKeyBag, Notify, NotifyType, Payload};
use crate::{Entropy, Secret};

use super::event::MOST_USED_TRAFFIC_KEYS;
use super::ike_sa::{Deciding, IkeSa, State};
use super::{
    AnswerError, Arrival, Event, Fate, Grant, GrantKeys, IkeSaHandle, Refusal, RegistrationHandle,
    RegistrationRequest, RejectReason, RekeyKey, Responder, Turn,
};

impl Responder {
    /// Accepts the registration identified by `handle`. The response is then available from
    /// [`Self::poll_transmit`].
    ///
    /// # Errors
    ///
    /// [`RespondError::Stale`] if the request is no longer pending. [`RespondError::Encoding`] if
    /// the grant cannot be encoded, in which case the member is sent REGISTRATION_FAILED.
    pub fn accept(
        &mut self,
        now: Instant,
        handle: RegistrationHandle,
        grant: Grant,
        entropy: &mut dyn Entropy,
    ) -> Result<(), AnswerError> {
        let mut sa = self.take_deciding(handle)?;
        let answer = admit(&mut sa, grant).ok_or(AnswerError::Encoding);
        let outcome = answer.map(|datagrams| self.transmit(sa.arrival, datagrams));
        let mut turn = Turn { now, entropy };
        let fate = match outcome {
            Ok(()) => {
                sa.state = State::Established;
                sa.idle_until(now + self.config.limits.idle_grace);
                Fate::Keep
            }
            Err(_) => self.refuse_registration(&mut turn, &mut sa, Refusal::RegistrationFailed),
        };
        self.settle(sa, fate);
        outcome
    }

    /// Rejects the registration identified by `handle`.
    ///
    /// # Errors
    ///
    /// [`RespondError::Stale`] if the request is no longer pending.
    pub fn refuse(
        &mut self,
        now: Instant,
        handle: RegistrationHandle,
        refusal: Refusal,
        entropy: &mut dyn Entropy,
    ) -> Result<(), AnswerError> {
        let mut sa = self.take_deciding(handle)?;
        let fate = self.refuse_registration(&mut Turn { now, entropy }, &mut sa, refusal);
        self.settle(sa, fate);
        Ok(())
    }

    fn take_deciding(&mut self, handle: RegistrationHandle) -> Result<IkeSa, AnswerError> {
        let state = self.sas.get(&handle.ike_sa).map(|sa| &sa.state);
        let message_id = handle.message_id;
        if !matches!(state, Some(State::Deciding(it)) if it.request.message_id == message_id) {
            return Err(AnswerError::Stale);
        }
        self.sas.remove(&handle.ike_sa).ok_or(AnswerError::Stale)
    }

    /// Sends an error response to the pending registration. The IKE SA stays open so that the
    /// member can retry.
    pub(super) fn refuse_registration(
        &mut self,
        turn: &mut Turn<'_>,
        sa: &mut IkeSa,
        refusal: Refusal,
    ) -> Fate {
        let State::Deciding(deciding) = std::mem::replace(&mut sa.state, State::Established) else {
            return Fate::Keep;
        };
        let mut payloads = deciding.proof;
        payloads.push(Payload::notification(refusal.notify_type()));
        sa.idle_until(turn.now + self.config.limits.idle_grace);
        let arrival = sa.arrival;
        self.reject(sa, RejectReason::Registration(refusal));
        self.answer(sa, arrival, &deciding.request, &payloads)
    }

    /// Handles a GSA_REGISTRATION request on an established IKE SA.
    pub(super) fn handle_registration(
        &mut self,
        turn: &mut Turn<'_>,
        sa: &mut IkeSa,
        arrival: Arrival,
        header: &Header,
        request: Payloads,
    ) -> Fate {
        let (Some(group), Some(identity)) = (request.group.clone(), sa.identity.clone()) else {
            let reason = RejectReason::PayloadSet("GSA_REGISTRATION without IDg");
            return self.refuse_request(turn, sa, arrival, header, reason);
        };
        let leaves = [
            NotifyType::NO_PROPOSAL_CHOSEN,
            NotifyType::REGISTRATION_FAILED,
        ];
        if let Some(reason) = leaves
            .into_iter()
            .find(|reason| request.has_notify(*reason))
        {
            sa.idle_until(turn.now + self.config.limits.idle_grace);
            let (ike_sa, remote) = (IkeSaHandle(sa.serial), arrival.remote);
            self.events.push_back(Event::Left {
                ike_sa,
                identity,
                group,
                reason,
                remote,
            });
            return self.answer(sa, arrival, header, &[]);
        }
        self.ask_owner(turn, sa, header, request, Vec::new())
    }

    /// Emits a registration event for the caller to decide on. The eventual response starts with
    /// `auth_payloads`.
    ///
    /// The event carries the addresses that the response will use, because the source of a single
    /// datagram can be spoofed.
    pub(super) fn ask_owner(
        &mut self,
        turn: &mut Turn<'_>,
        sa: &mut IkeSa,
        header: &Header,
        request: Payloads,
        proof: Vec<Payload>,
    ) -> Fate {
        let (Some(group), Some(identity)) = (request.group.clone(), sa.identity.clone()) else {
            return Fate::Remove;
        };
        let initial = !proof.is_empty();
        let acknowledges =
            sa.peer.ours && request.has_notify(NotifyType::GETVPN_REKEY_ACKNOWLEDGEMENT);
        sa.state = State::Deciding(Box::new(Deciding {
            request: *header,
            proof,
            acknowledges,
        }));
        sa.deadline = turn.now + self.config.limits.decision_time;
        if !names_a_group(&group) {
            return self.refuse_registration(turn, sa, Refusal::InvalidGroupId);
        }
        let sender_ids = request
            .notify(NotifyType::GROUP_SENDER)
            .map(|notify| notify.data_u32().unwrap_or(1).max(1));
        let mut used_traffic_keys = request
            .notify(NotifyType::GETVPN_TRAFFIC_KEYS_USED)
            .filter(|_| sa.peer.ours)
            .and_then(Notify::data_spis)
            .unwrap_or_default();
        used_traffic_keys.truncate(MOST_USED_TRAFFIC_KEYS);
        let (Ok(acknowledgement_key), Some(proposal)) = (
            sa.schedule.acknowledgement_key(),
            sa.schedule.suite().proposal(),
        ) else {
            return Fate::Remove;
        };
        self.events.push_back(Event::Registration {
            handle: RegistrationHandle {
                ike_sa: sa.serial,
                message_id: header.message_id,
            },
            request: Box::new(RegistrationRequest {
                identity,
                certificate: sa.certificate.clone(),
                group,
                capabilities: request
                    .security_association
                    .map(|capabilities| capabilities.proposals),
                sender_ids,
                proposal,
                local: sa.arrival.local,
                remote: sa.arrival.remote,
                behind_nat: sa.peer.behind_nat,
                fragmentation: sa.peer.fragmentation,
                private_extensions: sa.peer.ours,
                acknowledges,
                used_traffic_keys,
                acknowledgement_key,
                initial,
            }),
        });
        Fate::Keep
    }
}

/// Encrypts the response that carries `grant`. Returns `None` if it cannot be encoded.
fn admit(sa: &mut IkeSa, grant: Grant) -> Option<Vec<Vec<u8>>> {
    let State::Deciding(deciding) = &sa.state else {
        return None;
    };
    let download = encode_keys(&sa.schedule.key_wrap_key().ok()?, grant.keys).ok()?;
    let mut payloads = deciding.proof.clone();
    payloads.push(sa.peer.policy(grant.gsa));
    payloads.push(Payload::KeyDownload(download));
    if deciding.acknowledges {
        let data = grant.registration_id.to_be_bytes();
        let notify = Notify::new(NotifyType::GETVPN_REGISTRATION_ID, &data);
        payloads.push(Payload::Notify(notify));
    }
    let request = deciding.request;
    sa.answer(&request, &payloads).ok()
}

/// Wraps the keys of a grant under the IKE SA's GSK_w.
fn encode_keys(default_key: &Secret, keys: GrantKeys) -> Result<KeyDownload, WrapError> {
    let mut rekey = None;
    if let Some(grant) = keys.rekey {
        let sa_key = match grant.key {
            RekeyKey::Plain(key) => wrapped(default_key, 0, &key)?,
            RekeyKey::Wrapped(key) => key,
        };
        rekey = Some((grant.spi, vec![sa_key]));
    }
    let mut member = MemberKeyBag {
        wrap_keys: keys.wrap_keys,
        auth_key: keys.auth_key,
        sender_ids: keys.sender_ids,
        unknown: Vec::new(),
    };
    for (key_id, key) in &keys.plain_wrap_keys {
        member.wrap_keys.push(wrapped(default_key, *key_id, key)?);
    }
    let data = keys.data.iter().map(|(spi, key)| (*spi, key));
    key_download(default_key, rekey, data, member)
}
