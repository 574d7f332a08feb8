//! Exchanges on an established IKE SA: further registrations, leaving a group, liveness checks, and
//! Delete from either side.

use std::time::Instant;

use crate::Entropy;
use crate::crypto::digest::sha256;
use crate::exchange::key_schedule::Role;
use crate::exchange::message_id::Position;
use crate::exchange::payloads::Payloads;
use crate::exchange::protect::{self, Opened};
use crate::wire::payload::Chain;
use crate::wire::{
    Delete, ExchangeType, Identification, Message, Notify, NotifyType, Payload, Protected,
};

use super::authentication::registration_payloads;
use super::inband;
use super::state::{Keyed, Pending, State};
use super::{Event, Initiator, InitiatorError, RegistrationParameters, Turn};

/// The last response sent, cached for retransmitted requests.
pub(super) struct Answered {
    message_id: u32,
    datagrams: Vec<Vec<u8>>,
}

impl Initiator {
    /// Registers with a group, new or already joined, over the established IKE SA
    /// (GSA_REGISTRATION). Returns `false` if the request cannot be sent now.
    pub fn register(
        &mut self,
        now: Instant,
        parameters: RegistrationParameters,
        entropy: &mut dyn Entropy,
    ) -> bool {
        let keyed = self.state.keyed();
        let Some(keyed) = keyed.filter(|keyed| keyed.schedule.suite().key_wrap) else {
            return false;
        };
        let payloads = registration_payloads(&self.config, &parameters, keyed.peer.ours);
        let pending = Pending::Register(Box::new(parameters));
        self.ask(Turn { now, entropy }, pending, &payloads)
    }

    /// Leaves `group`. Sends NO_PROPOSAL_CHOSEN if `policy_rejected` is set, and
    /// REGISTRATION_FAILED otherwise. Returns `false` if the request cannot be sent now.
    pub fn leave(
        &mut self,
        now: Instant,
        group: &Identification,
        unacceptable: bool,
        entropy: &mut dyn Entropy,
    ) -> bool {
        let reason = if unacceptable {
            NotifyType::NO_PROPOSAL_CHOSEN
        } else {
            NotifyType::REGISTRATION_FAILED
        };
        let payloads = [
            Payload::GroupIdentification(group.clone()),
            Payload::notification(reason),
        ];
        self.ask(Turn { now, entropy }, Pending::Leave, &payloads)
    }

    /// Sends a liveness check. [`Event::Failed`] is emitted if the key server does not respond.
    /// Returns `false` if the request cannot be sent now.
    pub fn probe(&mut self, now: Instant, entropy: &mut dyn Entropy) -> bool {
        self.ask(Turn { now, entropy }, Pending::Probe, &[])
    }

    /// Deletes the IKE SA. Returns `false` if the request cannot be sent now.
    pub fn delete(&mut self, now: Instant, entropy: &mut dyn Entropy) -> bool {
        let payloads = [Payload::Delete(Delete::IkeSa)];
        self.ask(Turn { now, entropy }, Pending::Delete, &payloads)
    }

    /// Sends a request if the IKE SA is established and no other request is in flight.
    fn ask(&mut self, mut turn: Turn<'_>, pending: Pending, payloads: &[Payload]) -> bool {
        let mut secured = match std::mem::replace(&mut self.state, State::Closed) {
            State::Established(secured, Pending::Nothing) => secured,
            other => {
                self.state = other;
                return false;
            }
        };
        let exchange = match pending {
            Pending::Register(_) | Pending::Leave => ExchangeType::GSA_REGISTRATION,
            Pending::Probe | Pending::Delete | Pending::Nothing => ExchangeType::INFORMATIONAL,
        };
        let sent = self
            .send_request(&mut turn, &mut secured.keyed, exchange, payloads)
            .is_ok();
        self.state = State::Established(secured, if sent { pending } else { Pending::Nothing });
        sent
    }

    /// Handles the response to the in-flight request.
    pub(super) fn handle_answer(&mut self, turn: &mut Turn<'_>, message: &Message<'_>) {
        let header = message.header;
        let asked = self.outstanding.as_ref();
        if !asked.is_some_and(|asked| asked.is_answered_by(&header)) {
            return;
        }
        let Some(Keyed { schedule, peer, .. }) = self.state.keyed() else {
            return;
        };
        if matches!(message.protected, Some(Protected::Fragment(_))) && !peer.fragmentation {
            return;
        }
        let Opened::Complete(chain, flags) = schedule.open(turn.now, message, &mut self.reassembly)
        else {
            return;
        };
        self.outstanding = None;
        let answer = match Payloads::read(&chain, peer.private()) {
            Ok(answer) => Payloads {
                reserved: chain.reserved_of(crate::wire::PayloadType::IDENTIFICATION_RESPONDER),
                ..answer
            },
            Err(error) => return self.fail(InitiatorError::Malformed(error)),
        };
        match std::mem::replace(&mut self.state, State::Closed) {
            State::Intermediate(mut keyed, key_exchange) => {
                let folded = keyed.schedule.fold(Role::Responder, &header, flags, &chain);
                let next = folded
                    .map_err(|_| InitiatorError::PayloadSet("IKE_INTERMEDIATE is too long"))
                    .and_then(|()| {
                        self.handle_intermediate_answer(turn, keyed, &key_exchange, &answer)
                    });
                if let Err(error) = next {
                    self.fail(error);
                }
            }
            State::Authenticating(keyed) => {
                self.handle_authentication_answer(turn, keyed, header.message_id, answer);
            }
            State::Established(secured, Pending::Register(parameters)) => {
                self.conclude_registration(turn, secured, &parameters, answer);
            }
            State::Established(mut secured, Pending::Leave) => {
                secured.registered = false;
                self.state = State::Established(secured, Pending::Nothing);
                self.events.push_back(Event::Left);
            }
            State::Established(_, Pending::Delete) => self.close(Event::Deleted),
            State::Established(secured, Pending::Probe | Pending::Nothing) => {
                self.state = State::Established(secured, Pending::Nothing);
            }
            State::Opening(_) | State::Closed => {}
        }
    }

    /// Handles a request from the key server: a liveness check, a Delete or an in-band rekey.
    pub(super) fn handle_request(
        &mut self,
        turn: &mut Turn<'_>,
        message: &Message<'_>,
        octets: &[u8],
    ) {
        let header = message.header;
        match self.window.position(header.message_id) {
            Position::Outside => return,
            Position::Repeated => {
                if let Some(answered) = &self.answered
                    && answered.message_id == header.message_id
                    && self.last_request == sha256(&[octets])
                    && protect::asks_for_answer(message)
                {
                    let datagrams = answered.datagrams.clone();
                    self.transmit(datagrams);
                }
                return;
            }
            Position::Next => {}
        }
        let State::Established(secured, _) = &self.state else {
            return;
        };
        let Keyed { schedule, peer, .. } = &secured.keyed;
        let whole = matches!(message.protected, Some(Protected::Whole(_)));
        let allowed = match header.exchange {
            // INFORMATIONAL and CREATE_CHILD_SA requests are short, so fragments of them are
            // ignored.
            ExchangeType::INFORMATIONAL | ExchangeType::CREATE_CHILD_SA => whole,
            ExchangeType::GSA_INBAND_REKEY => secured.registered && (whole || peer.fragmentation),
            _ => false,
        };
        if !allowed {
            return;
        }
        let opened = schedule.open(turn.now, message, &mut self.request_reassembly);
        if matches!(opened, Opened::Complete(..) | Opened::Incomplete)
            && protect::asks_for_answer(message)
        {
            self.last_request = sha256(&[octets]);
        }
        let Opened::Complete(chain, _) = opened else {
            return;
        };
        self.window.advance();
        let request = match Payloads::read(&chain, peer.private()) {
            Ok(request) if header.exchange == ExchangeType::GSA_INBAND_REKEY => {
                let stated = request.policy.clone();
                let event = match inband::read(schedule, header.message_id, request) {
                    Ok(rekey) => Event::Rekeyed(Box::new(rekey)),
                    Err(rule) => {
                        self.refused_policy = stated;
                        Event::RekeyUnusable(rule)
                    }
                };
                self.send_answer(header.exchange, header.message_id, &[]);
                return self.events.push_back(event);
            }
            other => other,
        };
        let deleted = request
            .as_ref()
            .is_ok_and(|request| request.deletes.contains(&Delete::IkeSa));
        let answer: Vec<Payload> = match request {
            Err(error) => vec![Payload::Notify(Notify::malformed(error))],
            Ok(_) if header.exchange == ExchangeType::CREATE_CHILD_SA => {
                vec![Payload::notification(NotifyType::NO_ADDITIONAL_SAS)]
            }
            Ok(_) => Vec::new(),
        };
        self.send_answer(header.exchange, header.message_id, &answer);
        if deleted {
            self.close(Event::Deleted);
        }
    }

    fn send_answer(&mut self, exchange: ExchangeType, message_id: u32, payloads: &[Payload]) {
        let header = self.header(exchange, true, message_id);
        let State::Established(secured, _) = &mut self.state else {
            return;
        };
        let Ok(chain) = Chain::write(payloads) else {
            return;
        };
        let Ok(datagrams) = secured.keyed.schedule.seal(&header, &chain, None) else {
            return;
        };
        self.answered = Some(Answered {
            message_id,
            datagrams: datagrams.clone(),
        });
        self.transmit(datagrams);
    }
}
