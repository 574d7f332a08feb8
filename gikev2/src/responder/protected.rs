//! Handles encrypted messages on an IKE SA: Message ID windows, state checks, responses and
//! timeouts.

use std::time::Duration;

use crate::exchange::key_schedule::Role;
use crate::exchange::message_id::Position;
use crate::exchange::payloads::Payloads;
use crate::exchange::protect::Opened;
use crate::exchange::reassembly::Reassembly;
use crate::exchange::retransmit::{Asked, Due, Outstanding};
use crate::wire::payload::Chain;
use crate::wire::{
    Delete, ExchangeType, Field, Header, Message, Notify, NotifyType, ParseError, Payload,
    Protected,
};

use super::ike_sa::{IkeSa, State};
use super::{Arrival, Event, Fate, IkeSaHandle, Refusal, RejectReason, Responder, Turn};

/// How long a closed IKE SA still responds to retransmissions of its last request.
const AFTERGLOW: Duration = Duration::from_secs(5);

/// Overall timeout for a request sent by the key server, regardless of the retransmission policy.
const REQUEST_TIME: Duration = Duration::from_secs(120);

/// Maximum number of bytes buffered for a fragmented message from an unauthenticated peer. Enough
/// for eight 4 KiB certificates, which exceeds any certificate chain in practice.
const MOST_UNPROVEN_OCTETS: usize = 32 * 1024;

impl Responder {
    /// Handles an encrypted message for `sa`.
    pub(super) fn handle_protected(
        &mut self,
        turn: &mut Turn<'_>,
        sa: &mut IkeSa,
        arrival: Arrival,
        datagram: &[u8],
    ) -> Fate {
        let Ok(message) = Message::parse(datagram) else {
            return Fate::Keep;
        };
        let header = message.header;
        if matches!(message.protected, Some(Protected::Fragment(_))) && !sa.peer.fragmentation {
            return Fate::Keep;
        }
        if header.flags.is_response() {
            return self.handle_answer(turn, sa, &message);
        }
        match sa.window.position(header.message_id) {
            Position::Outside => return Fate::Keep,
            Position::Repeated => {
                let answer = sa.repeated_answer(turn.now, arrival.remote, &message, datagram);
                self.transmit(arrival, answer);
                return Fate::Keep;
            }
            Position::Next => {}
        }
        let key_wrap = sa.schedule.suite().key_wrap;
        if !sa
            .state
            .allows(header.exchange, key_wrap, self.config.childless)
        {
            return Fate::Keep;
        }
        let (chain, flags) = match sa.schedule.open(turn.now, &message, &mut sa.reassembly) {
            Opened::Refused => return Fate::Keep,
            Opened::Incomplete => {
                sa.remember_request(&message, datagram);
                return self.bound_fragments(sa);
            }
            Opened::Complete(chain, flags) => (chain, flags),
        };
        sa.remember_request(&message, datagram);
        sa.window.advance();
        sa.follow(arrival);
        self.handle_request(turn, sa, arrival, &header, flags, &chain)
    }

    /// Removes a half-open IKE SA whose buffered fragments exceed the limit for unauthenticated
    /// peers.
    fn bound_fragments(&mut self, sa: &IkeSa) -> Fate {
        let found = sa.reassembly.octets();
        if !sa.state.is_half_open() || found <= MOST_UNPROVEN_OCTETS {
            return Fate::Keep;
        }
        let field = Field::at("fragmented message", 0);
        let error = field.wrong_length("at most 32768 before authentication", found);
        self.reject(sa, RejectReason::Malformed(error));
        Fate::Remove
    }

    fn handle_request(
        &mut self,
        turn: &mut Turn<'_>,
        sa: &mut IkeSa,
        arrival: Arrival,
        header: &Header,
        flags: u8,
        chain: &Chain,
    ) -> Fate {
        let request = match chain.parse().and_then(Payloads::sort) {
            Ok(request) => Payloads {
                reserved: chain.reserved_of(crate::wire::PayloadType::IDENTIFICATION_INITIATOR),
                ..request
            },
            Err(error) => return self.handle_malformed(turn, sa, arrival, header, error),
        };
        match header.exchange {
            ExchangeType::IKE_INTERMEDIATE => {
                let folded = sa.schedule.fold(Role::Initiator, header, flags, chain);
                if folded.is_err() {
                    return Fate::Remove;
                }
                self.handle_intermediate(turn, sa, arrival, header, &request)
            }
            ExchangeType::GSA_AUTH | ExchangeType::IKE_AUTH => {
                self.handle_authentication(turn, sa, arrival, header, request)
            }
            ExchangeType::GSA_REGISTRATION => {
                self.handle_registration(turn, sa, arrival, header, request)
            }
            ExchangeType::INFORMATIONAL => {
                self.handle_informational(turn, sa, arrival, header, &request)
            }
            _ => {
                // Reject CREATE_CHILD_SA, because there are no Child SAs and the IKE SA is too
                // short-lived to need rekeying.
                sa.idle_until(turn.now + self.config.limits.idle_grace);
                let refusal = Payload::notification(NotifyType::NO_ADDITIONAL_SAS);
                self.answer(sa, arrival, header, &[refusal])
            }
        }
    }

    /// Handles an authentic request that cannot be parsed. An unknown critical payload on an
    /// established IKE SA only fails the request. Any other error closes the SA
    /// (RFC 7296 §2.5, §2.21.3).
    fn handle_malformed(
        &mut self,
        turn: &mut Turn<'_>,
        sa: &mut IkeSa,
        arrival: Arrival,
        header: &Header,
        error: ParseError,
    ) -> Fate {
        let notify = Notify::malformed(error);
        let survives = notify.notify_type == NotifyType::UNSUPPORTED_CRITICAL_PAYLOAD
            && matches!(sa.state, State::Established);
        let fate = self.answer(sa, arrival, header, &[Payload::Notify(notify)]);
        self.reject(sa, RejectReason::Malformed(error));
        if !survives {
            self.end(turn, sa);
        }
        fate
    }

    /// Responds with INVALID_SYNTAX and closes the IKE SA.
    pub(super) fn refuse_request(
        &mut self,
        turn: &Turn<'_>,
        sa: &mut IkeSa,
        arrival: Arrival,
        header: &Header,
        reason: RejectReason,
    ) -> Fate {
        let refusal = Payload::notification(NotifyType::INVALID_SYNTAX);
        let fate = self.answer(sa, arrival, header, &[refusal]);
        self.reject(sa, reason);
        self.end(turn, sa);
        fate
    }

    /// Sends and caches the response to `request`.
    pub(super) fn answer(
        &mut self,
        sa: &mut IkeSa,
        arrival: Arrival,
        request: &Header,
        payloads: &[Payload],
    ) -> Fate {
        let Ok(datagrams) = sa.answer(request, payloads) else {
            return Fate::Remove;
        };
        self.transmit(arrival, datagrams);
        Fate::Keep
    }

    pub(super) fn reject(&mut self, sa: &IkeSa, reason: RejectReason) {
        self.report(sa.arrival.remote, sa.identity.clone(), reason);
    }

    /// Marks an IKE SA as closed. It lingers briefly to respond to retransmissions of the last
    /// request.
    pub(super) fn end(&mut self, turn: &Turn<'_>, sa: &mut IkeSa) {
        sa.state = State::Over;
        sa.asked = None;
        sa.deadline = turn.now + AFTERGLOW;
    }

    /// Starts closing the IKE SA by sending a Delete request.
    pub(super) fn close(&mut self, turn: &mut Turn<'_>, sa: &mut IkeSa) -> Fate {
        match sa.state {
            State::Established | State::Deciding(_) => {}
            State::Closing | State::Over => return Fate::Keep,
            State::KeyExchange(_) | State::Authentication => return Fate::Remove,
        }
        if sa.asked.is_some() {
            // Only one request may be in flight, so defer the Delete for at most `REQUEST_TIMEOUT`.
            if sa.close_when_answered && turn.now >= sa.deadline {
                return Fate::Remove;
            }
            if !std::mem::replace(&mut sa.close_when_answered, true) {
                sa.deadline = turn.now + REQUEST_TIME;
            }
            return Fate::Keep;
        }
        let delete = [Payload::Delete(Delete::IkeSa)];
        let sent = self.ask(turn, sa, ExchangeType::INFORMATIONAL, &delete);
        if sent.is_none() {
            return Fate::Remove;
        }
        sa.state = State::Closing;
        Fate::Keep
    }

    /// Sends a request and starts its retransmission timer. Returns `None` if the request cannot be
    /// encoded.
    pub(super) fn ask(
        &mut self,
        turn: &mut Turn<'_>,
        sa: &mut IkeSa,
        exchange: ExchangeType,
        payloads: &[Payload],
    ) -> Option<()> {
        let (message_id, datagrams) = sa.request(exchange, payloads)?;
        self.transmit(sa.arrival, datagrams.clone());
        sa.asked = Some(Asked {
            exchange,
            message_id,
            outstanding: Outstanding::new(datagrams, &self.config.retransmission, turn),
        });
        sa.deadline = turn.now + REQUEST_TIME;
        Some(())
    }

    /// Handles the peer's response to a Delete or an in-band rekey.
    fn handle_answer(
        &mut self,
        turn: &mut Turn<'_>,
        sa: &mut IkeSa,
        message: &Message<'_>,
    ) -> Fate {
        let header = message.header;
        let asked = sa.asked.as_ref();
        let expected = asked.is_some_and(|asked| asked.is_answered_by(&header));
        // Responses from the peer are always short, so ignore fragments. The SA's reassembly buffer
        // is reserved for requests.
        if !expected || !matches!(message.protected, Some(Protected::Whole(_))) {
            return Fate::Keep;
        }
        let opened = sa
            .schedule
            .open(turn.now, message, &mut Reassembly::default());
        if !matches!(opened, Opened::Complete(..)) {
            return Fate::Keep;
        }
        if header.exchange != ExchangeType::GSA_INBAND_REKEY {
            return Fate::Remove;
        }
        sa.asked = None;
        sa.idle_until(turn.now + self.config.limits.idle_grace);
        if let Some(identity) = sa.identity.clone() {
            self.events.push_back(Event::InbandRekeyed {
                ike_sa: IkeSaHandle(sa.serial),
                identity,
            });
        }
        if std::mem::take(&mut sa.close_when_answered) {
            return self.close(turn, sa);
        }
        Fate::Keep
    }

    /// Handles an IKE SA's reassembly, retransmission and state timeouts.
    pub(super) fn handle_ike_sa_timeout(&mut self, turn: &mut Turn<'_>, sa: &mut IkeSa) -> Fate {
        sa.reassembly.handle_timeout(turn.now);
        if let Some(Asked { outstanding, .. }) = &mut sa.asked {
            match outstanding.handle_timeout(&self.config.retransmission, turn.now, turn.entropy) {
                Due::NotYet => {}
                Due::GiveUp => return Fate::Remove,
                Due::Repeat => {
                    let datagrams = outstanding.datagrams();
                    self.transmit(sa.arrival, datagrams);
                }
            }
        }
        if turn.now < sa.deadline {
            return Fate::Keep;
        }
        match &sa.state {
            State::KeyExchange(_) | State::Authentication | State::Closing | State::Over => {
                Fate::Remove
            }
            State::Established => self.close(turn, sa),
            State::Deciding(_) => {
                // The caller did not decide in time. Fail the registration so that the member can
                // try another key server.
                self.refuse_registration(turn, sa, Refusal::RegistrationFailed)
            }
        }
    }
}
