//! Handling of registration requests (RFC 9838 §2.3.2, §2.3.3, §4.7). The responder reports each
//! request to the application as an event. The response is sent once the application accepts or
//! rejects the request.

use std::time::Instant;

use crate::exchange::key_download::{build_key_download, wrap_with_default_key};
use crate::exchange::payloads::Payloads;
use crate::keys::wrap::WrapError;
use crate::wire::group_id::is_valid_group_id;
use crate::wire::{Header, KeyDownload, MemberKeyBag, Notify, NotifyType, Payload};
use crate::{Entropy, Secret};

use super::event::MAX_USAGE_REPORT_SPIS;
use super::ike_sa::{IkeSa, PendingRegistration, State};
use super::{
    Event, ExchangeContext, IkeSaHandle, RegistrationHandle, RegistrationRejection,
    RegistrationRequest, RegistrationResponse, RegistrationResponseError, RegistrationResponseKeys,
    RejectReason, RekeySaKeyMaterial, ReplyPath, Responder, SaDisposition,
};

impl Responder {
    /// Accepts the registration identified by `handle`. Call [`Self::poll_transmit`] to get the
    /// response datagrams.
    ///
    /// # Errors
    ///
    /// * [`RegistrationResponseError::Stale`] if the request is no longer pending.
    /// * [`RegistrationResponseError::Encoding`] if the policy or keys cannot be encoded. The
    ///   member then receives REGISTRATION_FAILED.
    pub fn accept(
        &mut self,
        now: Instant,
        handle: RegistrationHandle,
        registration: RegistrationResponse,
        entropy: &mut dyn Entropy,
    ) -> Result<(), RegistrationResponseError> {
        let mut sa = self.take_sa_with_pending_registration(handle)?;
        let response = seal_registration_response(&mut sa, registration)
            .ok_or(RegistrationResponseError::Encoding);
        let outcome = response.map(|datagrams| self.queue_datagrams(sa.reply_path, datagrams));
        let mut cx = ExchangeContext { now, entropy };
        let disposition = match outcome {
            Ok(()) => {
                sa.state = State::Established;
                sa.set_idle_deadline(now + self.config.limits.idle_timeout);
                SaDisposition::Keep
            }
            Err(_) => self.reject_registration(
                &mut cx,
                &mut sa,
                RegistrationRejection::RegistrationFailed,
            ),
        };
        self.reinsert_or_destroy_sa(sa, disposition);
        outcome
    }

    /// Rejects the registration identified by `handle`.
    ///
    /// # Errors
    ///
    /// [`RegistrationResponseError::Stale`] if the request is no longer pending.
    pub fn reject(
        &mut self,
        now: Instant,
        handle: RegistrationHandle,
        rejection: RegistrationRejection,
        entropy: &mut dyn Entropy,
    ) -> Result<(), RegistrationResponseError> {
        let mut sa = self.take_sa_with_pending_registration(handle)?;
        let disposition =
            self.reject_registration(&mut ExchangeContext { now, entropy }, &mut sa, rejection);
        self.reinsert_or_destroy_sa(sa, disposition);
        Ok(())
    }

    fn take_sa_with_pending_registration(
        &mut self,
        handle: RegistrationHandle,
    ) -> Result<IkeSa, RegistrationResponseError> {
        let state = self.sas.get(&handle.ike_sa).map(|sa| &sa.state);
        let message_id = handle.message_id;
        if !matches!(state, Some(State::AwaitingDecision(it)) if it.request.message_id == message_id)
        {
            return Err(RegistrationResponseError::Stale);
        }
        self.sas.remove(&handle.ike_sa).ok_or(RegistrationResponseError::Stale)
    }

    /// Sends an error response to the pending registration. The IKE SA stays open so that the
    /// member can retry.
    pub(super) fn reject_registration(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        sa: &mut IkeSa,
        rejection: RegistrationRejection,
    ) -> SaDisposition {
        let State::AwaitingDecision(pending) = std::mem::replace(&mut sa.state, State::Established)
        else {
            return SaDisposition::Keep;
        };
        let mut payloads = pending.auth_payloads;
        payloads.push(Payload::from_notify_type(rejection.notify_type()));
        sa.set_idle_deadline(cx.now + self.config.limits.idle_timeout);
        let reply_path = sa.reply_path;
        self.report_sa_rejection(sa, RejectReason::Registration(rejection));
        self.send_response(sa, reply_path, &pending.request, &payloads)
    }

    /// Handles a GSA_REGISTRATION request on an established IKE SA.
    pub(super) fn handle_registration(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        sa: &mut IkeSa,
        reply_path: ReplyPath,
        header: &Header,
        request: Payloads,
    ) -> SaDisposition {
        let (Some(group), Some(identity)) = (request.group.clone(), sa.identity.clone()) else {
            let reason = RejectReason::InvalidPayloads("GSA_REGISTRATION without IDg");
            return self.reject_request(cx, sa, reply_path, header, reason);
        };
        let leave_reasons = [NotifyType::NO_PROPOSAL_CHOSEN, NotifyType::REGISTRATION_FAILED];
        if let Some(reason) = leave_reasons.into_iter().find(|reason| request.has_notify(*reason)) {
            sa.set_idle_deadline(cx.now + self.config.limits.idle_timeout);
            let ike_sa = IkeSaHandle(sa.serial);
            let remote = reply_path.remote;
            self.events.push_back(Event::Left { ike_sa, identity, group, reason, remote });
            return self.send_response(sa, reply_path, header, &[]);
        }
        self.emit_registration_request(cx, sa, header, request, Vec::new())
    }

    /// Emits an event that asks the caller to accept or reject a registration. `auth_payloads`
    /// authenticate the key server, and are stored until the response is sent.
    ///
    /// The event reports the peer address stored in the IKE SA, because the datagram's source
    /// address could be spoofed.
    pub(super) fn emit_registration_request(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        sa: &mut IkeSa,
        header: &Header,
        request: Payloads,
        auth_payloads: Vec<Payload>,
    ) -> SaDisposition {
        let (Some(group), Some(identity)) = (request.group.clone(), sa.identity.clone()) else {
            return SaDisposition::Remove;
        };
        let is_initial = !auth_payloads.is_empty();
        let supports_rekey_acks =
            sa.peer.is_getvpn && request.has_notify(NotifyType::GETVPN_REKEY_ACKNOWLEDGEMENT);
        sa.state = State::AwaitingDecision(Box::new(PendingRegistration {
            request: *header,
            auth_payloads,
            supports_rekey_acks,
        }));
        sa.deadline = cx.now + self.config.limits.decision_timeout;
        if !is_valid_group_id(&group) {
            return self.reject_registration(cx, sa, RegistrationRejection::InvalidGroupId);
        }
        let sender_ids = request
            .find_notify(NotifyType::GROUP_SENDER)
            .map(|notify| notify.data_as_u32().unwrap_or(1).max(1));
        let mut used_traffic_keys = request
            .find_notify(NotifyType::GETVPN_TRAFFIC_KEYS_USED)
            .filter(|_| sa.peer.is_getvpn)
            .and_then(Notify::data_as_spis)
            .unwrap_or_default();
        used_traffic_keys.truncate(MAX_USAGE_REPORT_SPIS);
        let (Ok(acknowledgement_key), Some(proposal)) =
            (sa.schedule.derive_acknowledgement_key(), sa.schedule.suite().ike_proposal())
        else {
            return SaDisposition::Remove;
        };
        self.events.push_back(Event::Registration {
            handle: RegistrationHandle { ike_sa: sa.serial, message_id: header.message_id },
            request: Box::new(RegistrationRequest {
                identity,
                certificate: sa.certificate.clone(),
                group,
                capabilities: request
                    .security_association
                    .map(|capabilities| capabilities.proposals),
                sender_ids,
                proposal,
                local: sa.reply_path.local,
                remote: sa.reply_path.remote,
                behind_nat: sa.peer.behind_nat,
                fragmentation: sa.peer.fragmentation,
                private_extensions: sa.peer.is_getvpn,
                supports_rekey_acks,
                used_traffic_keys,
                acknowledgement_key,
                is_initial,
            }),
        });
        SaDisposition::Keep
    }
}

/// Encrypts a registration response with the member's policy and keys. Returns `None` if encoding
/// fails.
fn seal_registration_response(
    sa: &mut IkeSa,
    response: RegistrationResponse,
) -> Option<Vec<Vec<u8>>> {
    let State::AwaitingDecision(pending) = &sa.state else {
        return None;
    };
    let download =
        build_kd_payload(&sa.schedule.derive_key_wrap_key().ok()?, response.keys).ok()?;
    let mut payloads = pending.auth_payloads.clone();
    payloads.push(sa.peer.build_gsa_payload(response.gsa));
    payloads.push(Payload::KeyDownload(download));
    if pending.supports_rekey_acks {
        let data = response.registration_id.to_be_bytes();
        let notify = Notify::new(NotifyType::GETVPN_REGISTRATION_ID, &data);
        payloads.push(Payload::Notify(notify));
    }
    let request = pending.request;
    sa.seal_response(&request, &payloads).ok()
}

/// Builds the Key Download (KD) payload of a registration response. Encrypts plaintext keys with
/// the IKE SA's key-wrapping key (GSK_w).
fn build_kd_payload(
    default_key: &Secret,
    keys: RegistrationResponseKeys,
) -> Result<KeyDownload, WrapError> {
    let mut rekey = None;
    if let Some(rekey_sa) = keys.rekey {
        let sa_key = match rekey_sa.key {
            RekeySaKeyMaterial::Plain(key) => wrap_with_default_key(default_key, 0, &key)?,
            RekeySaKeyMaterial::Wrapped(key) => key,
        };
        rekey = Some((rekey_sa.spi, vec![sa_key]));
    }
    let mut member = MemberKeyBag {
        wrap_keys: keys.wrap_keys,
        auth_key: keys.auth_key,
        sender_ids: keys.sender_ids,
        unknown: Vec::new(),
    };
    for (key_id, key) in &keys.plain_wrap_keys {
        member.wrap_keys.push(wrap_with_default_key(default_key, *key_id, key)?);
    }
    let data = keys.data.iter().map(|(spi, key)| (*spi, key));
    build_key_download(default_key, rekey, data, member)
}
