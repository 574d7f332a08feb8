//! Messages inside an IKE SA: windows, the state's legal requests, answers, and what time brings.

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

/// How long an IKE SA that is over still answers repetitions of its last request.
const AFTERGLOW: Duration = Duration::from_secs(5);

/// Bounds what a request of ours may take, whatever the retransmission policy says.
const REQUEST_TIME: Duration = Duration::from_secs(120);

/// Most octets collected of a fragmented message whose sender has not proven itself. Eight certificates of 4 KiB fit, more
/// than the path to any authority in use takes.
const MOST_UNPROVEN_OCTETS: usize = 32 * 1024;

impl Responder {
    /// Takes in a message for `sa`.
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

    /// Ends an IKE SA whose peer is not authenticated and sends more in fragments than is collected for just anybody.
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
                // CREATE_CHILD_SA: there is nothing to create, and the IKE SA lives too short to be rekeyed.
                sa.idle_until(turn.now + self.config.limits.idle_grace);
                let refusal = Payload::notification(NotifyType::NO_ADDITIONAL_SAS);
                self.answer(sa, arrival, header, &[refusal])
            }
        }
    }

    /// An authentic message that cannot be read: unknown critical payloads cost only the request, bad syntax costs
    /// the IKE SA (RFC 7296 §2.5, §2.21.3).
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

    /// Answers INVALID_SYNTAX and ends the IKE SA.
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

    /// Sends and keeps the answer to `request`.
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

    /// Ends an IKE SA; for a while it still answers repetitions of the last request.
    pub(super) fn end(&mut self, turn: &Turn<'_>, sa: &mut IkeSa) {
        sa.state = State::Over;
        sa.asked = None;
        sa.deadline = turn.now + AFTERGLOW;
    }

    /// Asks the peer to delete the IKE SA.
    pub(super) fn close(&mut self, turn: &mut Turn<'_>, sa: &mut IkeSa) -> Fate {
        match sa.state {
            State::Established | State::Deciding(_) => {}
            State::Closing | State::Over => return Fate::Keep,
            State::KeyExchange(_) | State::Authentication => return Fate::Remove,
        }
        if sa.asked.is_some() {
            // One request at a time: the Delete has to wait, but not for ever.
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

    /// Sends a request of our own and waits for its answer. `None` when it cannot be written.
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

    /// The peer's answer to a request of ours: a Delete or an inband rekey.
    fn handle_answer(
        &mut self,
        turn: &mut Turn<'_>,
        sa: &mut IkeSa,
        message: &Message<'_>,
    ) -> Fate {
        let header = message.header;
        let asked = sa.asked.as_ref();
        let expected = asked.is_some_and(|asked| asked.is_answered_by(&header));
        // Every such answer is short: what is cut is none. The fragments that are being collected are a request's.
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

    /// What time brings to an IKE SA.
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
                // The owner did not decide in time: the member may try elsewhere.
                self.refuse_registration(turn, sa, Refusal::RegistrationFailed)
            }
        }
    }
}
