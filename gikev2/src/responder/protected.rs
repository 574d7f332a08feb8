//! Processing of encrypted messages on an IKE SA. This module checks the Message ID and SA state,
//! sends responses and handles timeouts.

use std::time::Duration;

use crate::exchange::key_schedule::Role;
use crate::exchange::message_id::MessageIdStatus;
use crate::exchange::payloads::Payloads;
use crate::exchange::protect::DecryptOutcome;
use crate::exchange::reassembly::ReassemblyBuffer;
use crate::exchange::retransmit::{OutstandingRequest, PendingExchange, RetransmitAction};
use crate::wire::payload::PayloadChain;
use crate::wire::{
    Delete, ExchangeType, FieldLocation, Header, Message, Notify, NotifyType, ParseError, Payload,
    ProtectedPayload,
};

use super::ike_sa::{IkeSa, State};
use super::{
    Event, ExchangeContext, IkeSaHandle, RegistrationRejection, RejectReason, ReplyPath, Responder,
    SaDisposition,
};

/// Retention period for a closed IKE SA. During this period, the key server still answers
/// retransmissions of the peer's last request.
const CLOSED_SA_RETENTION: Duration = Duration::from_secs(5);

/// Maximum time that the key server waits for a response, including all retransmissions. This limit
/// overrides the retransmission policy.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Maximum size of an unauthenticated peer's reassembly buffer, in bytes. The limit allows eight 4
/// KiB certificates. Real certificate chains are smaller.
const MAX_UNAUTHENTICATED_REASSEMBLY_BYTES: usize = 32 * 1024;

impl Responder {
    /// Handles an encrypted message for `sa`.
    pub(super) fn handle_encrypted_message(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        sa: &mut IkeSa,
        reply_path: ReplyPath,
        datagram: &[u8],
    ) -> SaDisposition {
        let Ok(message) = Message::parse(datagram) else {
            return SaDisposition::Keep;
        };
        let header = message.header;
        if matches!(message.protected, Some(ProtectedPayload::Fragment(_)))
            && !sa.peer.fragmentation
        {
            return SaDisposition::Keep;
        }
        if header.flags.is_response() {
            return self.handle_response(cx, sa, &message);
        }
        match sa.window.classify_message_id(header.message_id) {
            MessageIdStatus::Outside => return SaDisposition::Keep,
            MessageIdStatus::Retransmitted => {
                let response =
                    sa.retransmit_response(cx.now, reply_path.remote, &message, datagram);
                self.queue_datagrams(reply_path, response);
                return SaDisposition::Keep;
            }
            MessageIdStatus::Next => {}
        }
        let key_wrap = sa.schedule.suite().key_wrap;
        if !sa.state.allows_exchange(header.exchange, key_wrap, self.config.childless) {
            return SaDisposition::Keep;
        }
        let (chain, flags) = match sa.schedule.open(cx.now, &message, &mut sa.reassembly) {
            DecryptOutcome::Rejected => return SaDisposition::Keep,
            DecryptOutcome::Incomplete => {
                sa.record_request_hash(&message, datagram);
                return self.enforce_reassembly_limit(sa);
            }
            DecryptOutcome::Complete(chain, flags) => (chain, flags),
        };
        sa.record_request_hash(&message, datagram);
        sa.window.advance();
        sa.update_reply_path(reply_path);
        self.handle_request(cx, sa, reply_path, &header, flags, &chain)
    }

    /// Limits the buffered fragments of an unauthenticated peer. Tells the caller to remove the IKE
    /// SA if the limit is exceeded.
    fn enforce_reassembly_limit(&mut self, sa: &IkeSa) -> SaDisposition {
        let buffered = sa.reassembly.buffered_bytes();
        if !sa.state.is_half_open() || buffered <= MAX_UNAUTHENTICATED_REASSEMBLY_BYTES {
            return SaDisposition::Keep;
        }
        let field = FieldLocation::new("fragmented message", 0);
        let error = field.length_error("at most 32768 before authentication", buffered);
        self.report_sa_rejection(sa, RejectReason::Malformed(error));
        SaDisposition::Remove
    }

    fn handle_request(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        sa: &mut IkeSa,
        reply_path: ReplyPath,
        header: &Header,
        flags: u8,
        chain: &PayloadChain,
    ) -> SaDisposition {
        let request = match chain.parse().and_then(Payloads::group_by_type) {
            Ok(request) => Payloads {
                reserved: chain
                    .id_reserved_bytes(crate::wire::PayloadType::IDENTIFICATION_INITIATOR),
                ..request
            },
            Err(error) => return self.handle_malformed_request(cx, sa, reply_path, header, error),
        };
        match header.exchange {
            ExchangeType::IKE_INTERMEDIATE => {
                let updated =
                    sa.schedule.update_intermediate_mac(Role::Initiator, header, flags, chain);
                if updated.is_err() {
                    return SaDisposition::Remove;
                }
                self.handle_intermediate_request(cx, sa, reply_path, header, &request)
            }
            ExchangeType::GSA_AUTH | ExchangeType::IKE_AUTH => {
                self.handle_authentication(cx, sa, reply_path, header, request)
            }
            ExchangeType::GSA_REGISTRATION => {
                self.handle_registration(cx, sa, reply_path, header, request)
            }
            ExchangeType::INFORMATIONAL => {
                self.handle_informational(cx, sa, reply_path, header, &request)
            }
            _ => {
                // Reject CREATE_CHILD_SA. Child SAs are not supported, and the IKE SA is too
                // short-lived to need rekeying.
                sa.set_idle_deadline(cx.now + self.config.limits.idle_timeout);
                let rejection = Payload::from_notify_type(NotifyType::NO_ADDITIONAL_SAS);
                self.send_response(sa, reply_path, header, &[rejection])
            }
        }
    }

    /// Sends an error response to a malformed request that passed the integrity check, and closes
    /// the IKE SA (RFC 7296 §2.5, §2.21.3). As an exception, an unknown critical payload does not
    /// close an established SA.
    fn handle_malformed_request(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        sa: &mut IkeSa,
        reply_path: ReplyPath,
        header: &Header,
        error: ParseError,
    ) -> SaDisposition {
        let notify = Notify::from_parse_error(error);
        let survives = notify.notify_type == NotifyType::UNSUPPORTED_CRITICAL_PAYLOAD
            && matches!(sa.state, State::Established);
        let disposition = self.send_response(sa, reply_path, header, &[Payload::Notify(notify)]);
        self.report_sa_rejection(sa, RejectReason::Malformed(error));
        if !survives {
            self.mark_closed(cx, sa);
        }
        disposition
    }

    /// Responds with INVALID_SYNTAX and closes the IKE SA.
    pub(super) fn reject_request(
        &mut self,
        cx: &ExchangeContext<'_>,
        sa: &mut IkeSa,
        reply_path: ReplyPath,
        header: &Header,
        reason: RejectReason,
    ) -> SaDisposition {
        let rejection = Payload::from_notify_type(NotifyType::INVALID_SYNTAX);
        let disposition = self.send_response(sa, reply_path, header, &[rejection]);
        self.report_sa_rejection(sa, reason);
        self.mark_closed(cx, sa);
        disposition
    }

    /// Sends and caches the response to `request`.
    pub(super) fn send_response(
        &mut self,
        sa: &mut IkeSa,
        reply_path: ReplyPath,
        request: &Header,
        payloads: &[Payload],
    ) -> SaDisposition {
        let Ok(datagrams) = sa.seal_response(request, payloads) else {
            return SaDisposition::Remove;
        };
        self.queue_datagrams(reply_path, datagrams);
        SaDisposition::Keep
    }

    pub(super) fn report_sa_rejection(&mut self, sa: &IkeSa, reason: RejectReason) {
        self.report_rejection(sa.reply_path.remote, sa.identity.clone(), reason);
    }

    /// Marks an IKE SA as closed. The SA is kept briefly, so that retransmissions of the peer's
    /// last request still get a response.
    pub(super) fn mark_closed(&mut self, cx: &ExchangeContext<'_>, sa: &mut IkeSa) {
        sa.state = State::Closed;
        sa.pending_exchange = None;
        sa.deadline = cx.now + CLOSED_SA_RETENTION;
    }

    /// Starts closing the IKE SA by sending a Delete request.
    pub(super) fn close_ike_sa(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        sa: &mut IkeSa,
    ) -> SaDisposition {
        match sa.state {
            State::Established | State::AwaitingDecision(_) => {}
            State::Closing | State::Closed => return SaDisposition::Keep,
            State::KeyExchange(_) | State::Authentication => return SaDisposition::Remove,
        }
        if sa.pending_exchange.is_some() {
            // An IKE SA allows only one request in flight, so the Delete must wait for the pending
            // response. If that takes longer than `REQUEST_TIMEOUT`, remove the SA without a
            // Delete.
            if sa.close_after_response && cx.now >= sa.deadline {
                return SaDisposition::Remove;
            }
            if !std::mem::replace(&mut sa.close_after_response, true) {
                sa.deadline = cx.now + REQUEST_TIMEOUT;
            }
            return SaDisposition::Keep;
        }
        let delete = [Payload::Delete(Delete::IkeSa)];
        let sent = self.send_request(cx, sa, ExchangeType::INFORMATIONAL, &delete);
        if sent.is_none() {
            return SaDisposition::Remove;
        }
        sa.state = State::Closing;
        SaDisposition::Keep
    }

    /// Sends a request and starts its retransmission timer. Returns `None` if the request cannot be
    /// encoded.
    pub(super) fn send_request(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        sa: &mut IkeSa,
        exchange: ExchangeType,
        payloads: &[Payload],
    ) -> Option<()> {
        let (message_id, datagrams) = sa.seal_request(exchange, payloads)?;
        self.queue_datagrams(sa.reply_path, datagrams.clone());
        sa.pending_exchange = Some(PendingExchange {
            exchange,
            message_id,
            outstanding: OutstandingRequest::new(datagrams, &self.config.retransmission, cx),
        });
        sa.deadline = cx.now + REQUEST_TIMEOUT;
        Some(())
    }

    /// Handles the peer's response to a Delete or an in-band rekey.
    fn handle_response(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        sa: &mut IkeSa,
        message: &Message<'_>,
    ) -> SaDisposition {
        let header = message.header;
        let pending = sa.pending_exchange.as_ref();
        let expected = pending.is_some_and(|pending| pending.matches_response(&header));
        // Ignore the response if it is unexpected or fragmented. Valid responses fit in one
        // datagram, so the key server reassembles only requests.
        if !expected || !matches!(message.protected, Some(ProtectedPayload::Unfragmented(_))) {
            return SaDisposition::Keep;
        }
        let opened = sa.schedule.open(cx.now, message, &mut ReassemblyBuffer::default());
        if !matches!(opened, DecryptOutcome::Complete(..)) {
            return SaDisposition::Keep;
        }
        if header.exchange != ExchangeType::GSA_INBAND_REKEY {
            return SaDisposition::Remove;
        }
        sa.pending_exchange = None;
        sa.set_idle_deadline(cx.now + self.config.limits.idle_timeout);
        if let Some(identity) = sa.identity.clone() {
            self.events
                .push_back(Event::InbandRekeyed { ike_sa: IkeSaHandle(sa.serial), identity });
        }
        if std::mem::take(&mut sa.close_after_response) {
            return self.close_ike_sa(cx, sa);
        }
        SaDisposition::Keep
    }

    /// Handles an IKE SA's reassembly, retransmission and state timeouts.
    pub(super) fn handle_ike_sa_timeout(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        sa: &mut IkeSa,
    ) -> SaDisposition {
        sa.reassembly.handle_timeout(cx.now);
        if let Some(PendingExchange { outstanding, .. }) = &mut sa.pending_exchange {
            match outstanding.handle_timeout(&self.config.retransmission, cx.now, cx.entropy) {
                RetransmitAction::Wait => {}
                RetransmitAction::GiveUp => return SaDisposition::Remove,
                RetransmitAction::Resend => {
                    let datagrams = outstanding.datagrams();
                    self.queue_datagrams(sa.reply_path, datagrams);
                }
            }
        }
        if cx.now < sa.deadline {
            return SaDisposition::Keep;
        }
        match &sa.state {
            State::KeyExchange(_) | State::Authentication | State::Closing | State::Closed => {
                SaDisposition::Remove
            }
            State::Established => self.close_ike_sa(cx, sa),
            State::AwaitingDecision(_) => {
                // Fail the registration, because the caller did not accept or reject it in time.
                // The member can then try another key server.
                self.reject_registration(cx, sa, RegistrationRejection::RegistrationFailed)
            }
        }
    }
}
