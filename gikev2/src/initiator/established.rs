//! Exchanges on an established IKE SA: re-registration, leaving a group, liveness checks and
//! deletion. Both the member and the key server can delete the IKE SA.

use std::time::Instant;

use crate::Entropy;
use crate::crypto::digest::sha256;
use crate::exchange::key_schedule::Role;
use crate::exchange::message_id::MessageIdStatus;
use crate::exchange::payloads::Payloads;
use crate::exchange::protect::{self, DecryptOutcome};
use crate::wire::payload::PayloadChain;
use crate::wire::{
    Delete, ExchangeType, Identification, Message, Notify, NotifyType, Payload, ProtectedPayload,
};

use super::authentication::build_registration_payloads;
use super::inband_rekey;
use super::state::{IkeSaWithKeys, PendingRequest, State};
use super::{Event, ExchangeContext, Initiator, InitiatorError, RegistrationParameters};

/// The last response sent, cached for retransmitted requests.
pub(super) struct CachedResponse {
    message_id: u32,
    datagrams: Vec<Vec<u8>>,
}

impl Initiator {
    /// Sends GSA_REGISTRATION over the established IKE SA to join a group or to re-register.
    /// Returns `false` if the request cannot be sent now.
    pub fn register(
        &mut self,
        now: Instant,
        parameters: RegistrationParameters,
        entropy: &mut dyn Entropy,
    ) -> bool {
        let sa = self.state.ike_sa_with_keys();
        let Some(sa) = sa.filter(|sa| sa.schedule.suite().key_wrap) else {
            return false;
        };
        let payloads = build_registration_payloads(&self.config, &parameters, sa.peer.is_getvpn);
        let pending = PendingRequest::Register(Box::new(parameters));
        self.try_send_request(ExchangeContext { now, entropy }, pending, &payloads)
    }

    /// Sends a request to leave `group`. Returns `false` if the request cannot be sent now.
    ///
    /// Set `policy_rejected` if the member is leaving because it cannot use the group policy. The
    /// request then carries NO_PROPOSAL_CHOSEN instead of REGISTRATION_FAILED.
    pub fn leave_group(
        &mut self,
        now: Instant,
        group: &Identification,
        policy_rejected: bool,
        entropy: &mut dyn Entropy,
    ) -> bool {
        let reason = if policy_rejected {
            NotifyType::NO_PROPOSAL_CHOSEN
        } else {
            NotifyType::REGISTRATION_FAILED
        };
        let payloads =
            [Payload::GroupIdentification(group.clone()), Payload::from_notify_type(reason)];
        self.try_send_request(ExchangeContext { now, entropy }, PendingRequest::Leave, &payloads)
    }

    /// Sends a liveness check. [`Event::Failed`] is emitted if the key server does not respond.
    /// Returns `false` if the request cannot be sent now.
    pub fn send_liveness_check(&mut self, now: Instant, entropy: &mut dyn Entropy) -> bool {
        self.try_send_request(ExchangeContext { now, entropy }, PendingRequest::Probe, &[])
    }

    /// Deletes the IKE SA. Returns `false` if the request cannot be sent now.
    pub fn delete_ike_sa(&mut self, now: Instant, entropy: &mut dyn Entropy) -> bool {
        let payloads = [Payload::Delete(Delete::IkeSa)];
        self.try_send_request(ExchangeContext { now, entropy }, PendingRequest::Delete, &payloads)
    }

    /// Sends a request if the IKE SA is established and no other request is in flight.
    fn try_send_request(
        &mut self,
        mut cx: ExchangeContext<'_>,
        pending: PendingRequest,
        payloads: &[Payload],
    ) -> bool {
        let mut authenticated_sa = match std::mem::replace(&mut self.state, State::Closed) {
            State::Established(authenticated_sa, PendingRequest::Idle) => authenticated_sa,
            other => {
                self.state = other;
                return false;
            }
        };
        let exchange = match pending {
            PendingRequest::Register(_) | PendingRequest::Leave => ExchangeType::GSA_REGISTRATION,
            PendingRequest::Probe | PendingRequest::Delete | PendingRequest::Idle => {
                ExchangeType::INFORMATIONAL
            }
        };
        let sent = self
            .send_request(&mut cx, &mut authenticated_sa.ike_sa_with_keys, exchange, payloads)
            .is_ok();
        self.state =
            State::Established(authenticated_sa, if sent { pending } else { PendingRequest::Idle });
        sent
    }

    /// Handles the response to the in-flight request.
    pub(super) fn handle_response(&mut self, cx: &mut ExchangeContext<'_>, message: &Message<'_>) {
        let header = message.header;
        let pending_exchange = self.outstanding.as_ref();
        if !pending_exchange
            .is_some_and(|pending_exchange| pending_exchange.matches_response(&header))
        {
            return;
        }
        let Some(IkeSaWithKeys { schedule, peer, .. }) = self.state.ike_sa_with_keys() else {
            return;
        };
        if matches!(message.protected, Some(ProtectedPayload::Fragment(_))) && !peer.fragmentation {
            return;
        }
        let DecryptOutcome::Complete(chain, flags) =
            schedule.open(cx.now, message, &mut self.reassembly)
        else {
            return;
        };
        self.outstanding = None;
        let response = match Payloads::parse(&chain, peer.private_use_mode()) {
            Ok(response) => Payloads {
                reserved: chain
                    .id_reserved_bytes(crate::wire::PayloadType::IDENTIFICATION_RESPONDER),
                ..response
            },
            Err(error) => return self.close_with_error(InitiatorError::Malformed(error)),
        };
        match std::mem::replace(&mut self.state, State::Closed) {
            State::Intermediate(mut sa, key_exchange) => {
                let updated =
                    sa.schedule.update_intermediate_mac(Role::Responder, &header, flags, &chain);
                let next = updated
                    .map_err(|_| {
                        InitiatorError::InvalidPayloads("the IKE_INTERMEDIATE response is too long")
                    })
                    .and_then(|()| {
                        self.handle_intermediate_response(cx, sa, &key_exchange, &response)
                    });
                if let Err(error) = next {
                    self.close_with_error(error);
                }
            }
            State::Authenticating(sa) => {
                self.handle_auth_response(cx, sa, header.message_id, response);
            }
            State::Established(authenticated_sa, PendingRequest::Register(parameters)) => {
                self.handle_registration_response(cx, authenticated_sa, &parameters, response);
            }
            State::Established(mut authenticated_sa, PendingRequest::Leave) => {
                authenticated_sa.registered = false;
                self.state = State::Established(authenticated_sa, PendingRequest::Idle);
                self.events.push_back(Event::Left);
            }
            State::Established(_, PendingRequest::Delete) => self.close(Event::Deleted),
            State::Established(authenticated_sa, PendingRequest::Probe | PendingRequest::Idle) => {
                self.state = State::Established(authenticated_sa, PendingRequest::Idle);
            }
            State::SaInit(_) | State::Closed => {}
        }
    }

    /// Handles a request from the key server: a liveness check, a Delete or an in-band rekey.
    pub(super) fn handle_request(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        message: &Message<'_>,
        bytes: &[u8],
    ) {
        let header = message.header;
        match self.window.classify_message_id(header.message_id) {
            MessageIdStatus::Outside => return,
            MessageIdStatus::Retransmitted => {
                if let Some(cached) = &self.cached_response
                    && cached.message_id == header.message_id
                    && self.last_request_hash == sha256(&[bytes])
                    && protect::is_unfragmented_or_first_fragment(message)
                {
                    let datagrams = cached.datagrams.clone();
                    self.queue_datagrams(datagrams);
                }
                return;
            }
            MessageIdStatus::Next => {}
        }
        let State::Established(authenticated_sa, _) = &self.state else {
            return;
        };
        let IkeSaWithKeys { schedule, peer, .. } = &authenticated_sa.ike_sa_with_keys;
        let is_unfragmented = matches!(message.protected, Some(ProtectedPayload::Unfragmented(_)));
        let allowed = match header.exchange {
            // Ignore INFORMATIONAL and CREATE_CHILD_SA requests if they are fragmented. Valid
            // requests of these types fit in one datagram.
            ExchangeType::INFORMATIONAL | ExchangeType::CREATE_CHILD_SA => is_unfragmented,
            ExchangeType::GSA_INBAND_REKEY => {
                authenticated_sa.registered && (is_unfragmented || peer.fragmentation)
            }
            _ => false,
        };
        if !allowed {
            return;
        }
        let opened = schedule.open(cx.now, message, &mut self.request_reassembly);
        if matches!(opened, DecryptOutcome::Complete(..) | DecryptOutcome::Incomplete)
            && protect::is_unfragmented_or_first_fragment(message)
        {
            self.last_request_hash = sha256(&[bytes]);
        }
        let DecryptOutcome::Complete(chain, _) = opened else {
            return;
        };
        self.window.advance();
        let request = match Payloads::parse(&chain, peer.private_use_mode()) {
            Ok(request) if header.exchange == ExchangeType::GSA_INBAND_REKEY => {
                let received_policy = request.policy.clone();
                let event = match inband_rekey::parse_rekey(schedule, header.message_id, request) {
                    Ok(rekey) => Event::Rekeyed(Box::new(rekey)),
                    Err(reason) => {
                        self.rejected_policy = received_policy;
                        Event::RekeyUnusable(reason)
                    }
                };
                self.send_response(header.exchange, header.message_id, &[]);
                return self.events.push_back(event);
            }
            other => other,
        };
        let deleted =
            request.as_ref().is_ok_and(|request| request.deletes.contains(&Delete::IkeSa));
        let response: Vec<Payload> = match request {
            Err(error) => vec![Payload::Notify(Notify::from_parse_error(error))],
            Ok(_) if header.exchange == ExchangeType::CREATE_CHILD_SA => {
                vec![Payload::from_notify_type(NotifyType::NO_ADDITIONAL_SAS)]
            }
            Ok(_) => Vec::new(),
        };
        self.send_response(header.exchange, header.message_id, &response);
        if deleted {
            self.close(Event::Deleted);
        }
    }

    fn send_response(&mut self, exchange: ExchangeType, message_id: u32, payloads: &[Payload]) {
        let header = self.build_header(exchange, true, message_id);
        let State::Established(authenticated_sa, _) = &mut self.state else {
            return;
        };
        let Ok(chain) = PayloadChain::write(payloads) else {
            return;
        };
        let Ok(datagrams) = authenticated_sa.ike_sa_with_keys.schedule.seal(&header, &chain, None)
        else {
            return;
        };
        self.cached_response = Some(CachedResponse { message_id, datagrams: datagrams.clone() });
        self.queue_datagrams(datagrams);
    }
}
