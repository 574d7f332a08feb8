//! IKE_SA_INIT and IKE_INTERMEDIATE from the member's side (RFC 7296 §1.2, §2.6, §2.7, RFC 9370).

use std::net::SocketAddr;

use crate::crypto::key_exchange::PendingKeyExchange;
use crate::exchange::authentication::{self, Transcript};
use crate::exchange::datagram::NAT_TRAVERSAL_PORT;
use crate::exchange::key_schedule::{self, KeySchedule, Role};
use crate::exchange::nat;
use crate::exchange::payloads::Payloads;
use crate::exchange::proposal;
use crate::wire::message::write_clear;
use crate::wire::nonce::NONCE_LENGTH;
use crate::wire::{
    ExchangeType, Header, IkeSpi, KeyExchange, KeyExchangeMethod, Message, Nonce, Notify,
    NotifyType, Payload, SecurityAssociation, VendorId,
};

use super::state::{Keyed, Opening, Peer, State};
use super::{Config, Initiator, InitiatorError, NatTraversal, Purpose, Turn};

/// Maximum number of IKE_SA_INIT retries for a cookie or a different key exchange method.
const MOST_RETRIES: u8 = 6;

impl Initiator {
    /// Sends the first IKE_SA_INIT request.
    pub(super) fn start(&mut self, turn: &mut Turn<'_>) -> Result<(), InitiatorError> {
        let proposals = &self.config.proposals;
        let first = proposals
            .first()
            .ok_or(InitiatorError::Configuration("no proposal to offer"))?
            .key_exchange
            .method();
        let key_exchange = begin_key_exchange(first, turn)?;
        let mut nonce = vec![0; NONCE_LENGTH];
        turn.entropy.fill(&mut nonce);
        let childless = matches!(self.config.purpose, Purpose::ChildlessAuthentication);
        let opening = Opening {
            offer: proposal::offer(proposals, childless),
            nonce,
            key_exchange,
            cookie: None,
            retries: 0,
            hint: None,
            request: Vec::new(),
        };
        // IKE_SA_INIT and all its retries use Message ID 0.
        self.own_requests.take();
        self.send_opening(turn, opening)
    }

    fn send_opening(
        &mut self,
        turn: &mut Turn<'_>,
        mut opening: Opening,
    ) -> Result<(), InitiatorError> {
        let mut payloads = Vec::new();
        if let Some(cookie) = &opening.cookie {
            payloads.push(Payload::Notify(Notify::new(NotifyType::COOKIE, cookie)));
        }
        payloads.push(Payload::SecurityAssociation(SecurityAssociation {
            proposals: opening.offer.clone(),
        }));
        payloads.push(Payload::KeyExchange(KeyExchange {
            method: opening.key_exchange.method(),
            data: opening.key_exchange.public_value().to_vec(),
        }));
        payloads.push(Payload::Nonce(Nonce(opening.nonce.clone())));
        payloads.extend(nat::notifications(
            self.initiator_spi,
            IkeSpi::ZERO,
            self.local,
            self.remote,
        ));
        if self.config.fragmentation {
            payloads.push(Payload::notification(
                NotifyType::IKEV2_FRAGMENTATION_SUPPORTED,
            ));
        }
        payloads.push(Payload::notification(
            NotifyType::INTERMEDIATE_EXCHANGE_SUPPORTED,
        ));
        payloads.push(Payload::Notify(Notify::signature_hash_algorithms(
            &authentication::VERIFIABLE_HASHES,
        )));
        if self.config.private_extensions {
            payloads.push(Payload::VendorId(VendorId::ours()));
        }
        let header = self.header(ExchangeType::IKE_SA_INIT, false, 0);
        let request = write_clear(&header, &payloads).map_err(|_| {
            InitiatorError::Configuration("failed to encode the IKE_SA_INIT request")
        })?;
        opening.request = request.clone();
        self.state = State::Opening(Box::new(opening));
        self.send(turn, header.exchange, 0, vec![request], Vec::new());
        Ok(())
    }

    /// Handles an IKE_SA_INIT response. The response is unauthenticated, so an error notification
    /// is saved and only reported if no valid response arrives.
    pub(super) fn handle_opening_answer(
        &mut self,
        turn: &mut Turn<'_>,
        local: SocketAddr,
        remote: SocketAddr,
        message: Message<'_>,
        octets: &[u8],
    ) {
        let header = message.header;
        let Ok(answer) = Payloads::sort(message.clear) else {
            return;
        };
        let State::Opening(opening) = std::mem::replace(&mut self.state, State::Closed) else {
            return;
        };
        let stay = |initiator: &mut Self, opening| initiator.state = State::Opening(opening);

        if let Some(notify) = answer
            .notify(NotifyType::COOKIE)
            .filter(|_| answer.security_association.is_none())
        {
            if !(1..=64).contains(&notify.data.len())
                || opening.cookie.as_deref() == Some(notify.data.as_slice())
            {
                return stay(self, opening);
            }
            let cookie = notify.data.clone();
            return self.retry(turn, opening, |opening, _| {
                opening.cookie = Some(cookie);
                Ok(())
            });
        }
        if let Some(notify) = answer.notify(NotifyType::INVALID_KE_PAYLOAD) {
            let wanted = notify.data.as_slice().try_into();
            let wanted = wanted.map(|data| KeyExchangeMethod(u16::from_be_bytes(data)));
            let offered = |method: &KeyExchangeMethod| {
                let mut proposals = self.config.proposals.iter();
                *method != opening.key_exchange.method()
                    && proposals.any(|proposal| proposal.key_exchange.method() == *method)
            };
            let Some(method) = wanted.ok().filter(offered) else {
                return stay(self, opening);
            };
            return self.retry(turn, opening, |opening, turn| {
                opening.key_exchange = begin_key_exchange(method, turn)?;
                Ok(())
            });
        }
        if let Some(notify) = answer.error() {
            let mut opening = opening;
            opening.hint = Some(match notify.notify_type {
                NotifyType::NO_PROPOSAL_CHOSEN => InitiatorError::NoProposalChosen,
                other => InitiatorError::Notified(other),
            });
            return stay(self, opening);
        }
        let Some(keyed) = agree(&opening, &self.config, &answer, &header, octets) else {
            return stay(self, opening);
        };
        self.responder_spi = header.responder_spi;
        self.outstanding = None;
        let found = nat::detect(&header, local, remote, &answer.notifies);
        let moves = match self.config.nat_traversal {
            NatTraversal::Auto => found.any(),
            NatTraversal::Required => true,
            NatTraversal::Disabled => false,
        };
        if moves && self.remote.port() != NAT_TRAVERSAL_PORT {
            self.local.set_port(NAT_TRAVERSAL_PORT);
            self.remote.set_port(NAT_TRAVERSAL_PORT);
        }
        let next = match keyed.schedule.suite().additional {
            Some(method) => self.send_intermediate(turn, keyed, method),
            None => self.send_authentication(turn, keyed),
        };
        if let Err(error) = next {
            self.fail(error);
        }
    }

    /// Applies `change` to the request state and sends IKE_SA_INIT again.
    fn retry(
        &mut self,
        turn: &mut Turn<'_>,
        mut opening: Box<Opening>,
        change: impl FnOnce(&mut Opening, &mut Turn<'_>) -> Result<(), InitiatorError>,
    ) {
        opening.retries += 1;
        if opening.retries > MOST_RETRIES {
            return self.fail(InitiatorError::TooManyRetries);
        }
        opening.hint = None;
        let sent = change(&mut opening, turn).and_then(|()| self.send_opening(turn, *opening));
        if let Err(error) = sent {
            self.fail(error);
        }
    }

    /// Starts the additional key exchange.
    fn send_intermediate(
        &mut self,
        turn: &mut Turn<'_>,
        mut keyed: Box<Keyed>,
        method: KeyExchangeMethod,
    ) -> Result<(), InitiatorError> {
        let key_exchange = begin_key_exchange(method, turn)?;
        let data = key_exchange.public_value().to_vec();
        let payloads = [Payload::KeyExchange(KeyExchange { method, data })];
        self.send_request(turn, &mut keyed, ExchangeType::IKE_INTERMEDIATE, &payloads)?;
        self.state = State::Intermediate(keyed, Box::new(key_exchange));
        Ok(())
    }

    /// Completes the additional key exchange and updates the keys. The response must already have
    /// been added to IntAuth under the old keys.
    pub(super) fn handle_intermediate_answer(
        &mut self,
        turn: &mut Turn<'_>,
        mut keyed: Box<Keyed>,
        key_exchange: &PendingKeyExchange,
        answer: &Payloads,
    ) -> Result<(), InitiatorError> {
        if let Some(notify) = answer.error() {
            return Err(InitiatorError::Notified(notify.notify_type));
        }
        let missing =
            InitiatorError::PayloadSet("IKE_INTERMEDIATE response lacks the expected KE payload");
        let theirs = answer.key_exchange.as_ref();
        let theirs = theirs.filter(|theirs| theirs.method == key_exchange.method());
        let shared = key_exchange
            .finish(&theirs.ok_or(missing)?.data)
            .map_err(|_| InitiatorError::PayloadSet("invalid public value in the KE payload"))?;
        let mixed = keyed.schedule.mix(&shared);
        mixed.map_err(|_| InitiatorError::Keys("failed to derive the IKE SA keys"))?;
        self.send_authentication(turn, keyed)
    }
}

fn begin_key_exchange(
    method: KeyExchangeMethod,
    turn: &mut Turn<'_>,
) -> Result<PendingKeyExchange, InitiatorError> {
    PendingKeyExchange::new(method, turn.entropy)
        .map_err(|_| InitiatorError::Configuration("the key exchange method is not available"))
}

/// Derives the IKE SA keys from an IKE_SA_INIT response. Returns `None` if the response is not
/// valid for the request. Such a response is ignored, because an on-path attacker could have forged
/// it.
fn agree(
    opening: &Opening,
    config: &Config,
    answer: &Payloads,
    header: &Header,
    octets: &[u8],
) -> Option<Box<Keyed>> {
    let offered = answer.security_association.as_ref()?;
    let theirs = answer.key_exchange.as_ref()?;
    let nonce = answer.nonce.as_ref()?;
    let suite = proposal::chosen(&opening.offer, &offered.proposals)?;
    if header.responder_spi.is_zero()
        || suite.method != opening.key_exchange.method()
        || theirs.method != suite.method
    {
        return None;
    }
    if suite.additional.is_some() && !answer.has_notify(NotifyType::INTERMEDIATE_EXCHANGE_SUPPORTED)
    {
        return None;
    }
    let shared = opening.key_exchange.finish(&theirs.data).ok()?;
    let spis = key_schedule::Opening {
        initiator_spi: header.initiator_spi,
        responder_spi: header.responder_spi,
        initiator_nonce: opening.nonce.clone(),
        responder_nonce: nonce.0.clone(),
    };
    let schedule = KeySchedule::new(Role::Initiator, suite, spis, &shared).ok()?;
    let peer = Peer {
        fragmentation: config.fragmentation
            && answer.has_notify(NotifyType::IKEV2_FRAGMENTATION_SUPPORTED),
        ours: config.private_extensions && answer.is_ours(),
        childless: answer.has_notify(NotifyType::CHILDLESS_IKEV2_SUPPORTED),
        hashes: answer.hashes(),
    };
    let transcript = Transcript {
        request: opening.request.clone(),
        response: octets.to_vec(),
    };
    Some(Box::new(Keyed {
        schedule,
        transcript,
        peer,
    }))
}
