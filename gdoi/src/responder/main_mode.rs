//! Responder side of IKEv1 main mode (RFC 2409 §5.4). The member drives retransmission; the
//! responder only resends its response when a request is repeated.

use std::collections::BTreeMap;
use std::net::IpAddr;

use gikev2::Entropy;
use gikev2::responder::half_open::Room;
use gikev2::wire::IkeSpi;

use super::association::{Association, Chosen, Established, Request, State, Unproven};
use super::{Arrival, Fate, RejectReason, Responder, Turn};
use crate::crypto::KeyExchange;
use crate::phase1::keys::{Exchanged, Keys};
use crate::phase1::main_mode::{clear_payloads, exchange_payloads};
use crate::phase1::nat::{self, Discovery};
use crate::phase1::{self, Method, NONCE_LENGTH, Phase1};
use crate::wire::{Chain, Cookies, Header, PayloadType, Phase1Offer};

/// Maximum number of certificate chain validations per SA. Each one costs signature verifications
/// on behalf of an unauthenticated peer.
const MOST_CHAINS: u8 = 4;

impl Responder {
    /// Processes main mode message 1.
    pub(super) fn handle_opening(
        &mut self,
        turn: &mut Turn<'_>,
        arrival: Arrival,
        header: &Header,
        message: &[u8],
    ) {
        let opening = (arrival.remote, header.cookies.initiator);
        if let Some(cookie) = self.by_opening.get(&opening) {
            let association = self.associations.get_mut(cookie);
            let repeated = association.filter(|it| it.request.is(message));
            if let Some(answer) = repeated.and_then(|it| it.request.repeat(turn.now)) {
                self.transmit(arrival, answer);
            }
            return;
        }
        if let Err(reason) = self.begin(turn, arrival, header, message) {
            self.reject(arrival.remote, None, reason);
        }
    }

    fn begin(
        &mut self,
        turn: &mut Turn<'_>,
        arrival: Arrival,
        header: &Header,
        message: &[u8],
    ) -> Result<(), RejectReason> {
        let address = arrival.remote.ip();
        let (chosen, answer) = self.choose(address, header, message)?;
        self.make_room(turn, arrival)?;

        let cookies = Cookies {
            initiator: header.cookies.initiator,
            responder: self.fresh_cookie(turn.entropy),
        };
        let mut chain = Chain::new();
        let answer = chain
            .push(PayloadType::SECURITY_ASSOCIATION, |writer| {
                answer.write(writer)
            })
            .and_then(|()| phase1::push_vendor_ids(&mut chain, chosen.traverses_nat))
            .and_then(|()| clear_header(cookies, header).write_clear(&chain));
        // Encoding should not fail, because the response echoes a part of a request that fit in one
        // datagram.
        let answer = answer.map_err(|_| RejectReason::NoProposalChosen)?;
        let mut request = Request::new(message);
        self.transmit(arrival, request.answer(answer));
        let association = Association {
            cookies,
            source: arrival.remote,
            since: turn.now,
            arrival,
            state: State::Chosen(chosen),
            request,
            deadline: turn.now + self.config.limits.half_open_lifetime,
        };
        let opening = (arrival.remote, cookies.initiator);
        self.by_opening.insert(opening, cookies.responder);
        self.half_open.insert(turn.now, address, association.name());
        self.settle(association, Fate::Keep);
        Ok(())
    }

    /// Selects a proposal and authentication method from message 1. Returns the new state and the
    /// SA payload for the response.
    ///
    /// Routers offer all their methods to every peer, so a pre-shared key configured for `address`
    /// takes precedence over certificates.
    fn choose(
        &self,
        address: IpAddr,
        header: &Header,
        message: &[u8],
    ) -> Result<(Chosen, Phase1Offer), RejectReason> {
        let key = self.config.pre_shared_keys.key(address.to_canonical());
        let key = key.map(drop).ok_or(RejectReason::UnknownAddress);
        let own = self.config.certificate.as_ref();
        let own = own.map(drop).ok_or(RejectReason::NoCertificate);
        let payloads = clear_payloads(header, message)?;
        let payload = payloads.one(PayloadType::SECURITY_ASSOCIATION)?;
        let offer = Phase1Offer::parse(&payload)?;
        let mut missing = None;
        for (method, possible) in [(Method::PreSharedKey, key), (Method::Signature, own)] {
            let choice = phase1::choose(&offer, &self.config.proposals, method);
            match (choice, possible) {
                (None, _) => {}
                (Some(_), Err(reason)) => missing = missing.or(Some(reason)),
                (Some((proposal, answer)), Ok(())) => {
                    let chosen = Chosen {
                        offer: payload.body().to_vec(),
                        proposal,
                        method,
                        traverses_nat: nat::is_announced(&payloads),
                    };
                    return Ok((chosen, answer));
                }
            }
        }
        Err(missing.unwrap_or(RejectReason::NoProposalChosen))
    }

    fn make_room(&mut self, turn: &mut Turn<'_>, arrival: Arrival) -> Result<(), RejectReason> {
        let limits = self.config.limits;
        if self.associations.len() - self.half_open.total() >= limits.associations {
            return Err(RejectReason::AssociationLimit);
        }
        let (most, per_source) = (limits.half_open, limits.half_open_per_source);
        match self
            .half_open
            .room(turn.now, arrival.remote.ip(), most, per_source)
        {
            Room::Free => Ok(()),
            Room::Full => Err(RejectReason::HalfOpenLimit),
            Room::Evict(oldest) => {
                self.end(oldest.1, turn.entropy);
                Ok(())
            }
        }
    }

    fn fresh_cookie(&self, entropy: &mut dyn Entropy) -> IkeSpi {
        let mut number = [0; 8];
        entropy.fill(&mut number);
        let mut number = u64::from_be_bytes(number);
        // Skip cookies that are in use, and zero, which means "not yet known".
        while number == 0
            || self
                .associations
                .contains_key(&IkeSpi(number.to_be_bytes()))
        {
            number = number.wrapping_add(1);
        }
        IkeSpi(number.to_be_bytes())
    }

    /// Processes the next expected main mode message (3 or 5), or a retransmission of the last
    /// request.
    pub(super) fn handle_main_mode(
        &mut self,
        turn: &mut Turn<'_>,
        mut association: Association,
        arrival: Arrival,
        header: &Header,
        message: &[u8],
    ) -> Association {
        if association.request.is(message) {
            if let Some(answer) = association.request.repeat(turn.now) {
                self.transmit(arrival, answer);
            }
            return association;
        }
        let (state, result) = match association.state {
            State::Chosen(chosen) => match self.exchange(turn, arrival, &chosen, header, message) {
                Ok((answer, unproven)) => (State::Exchanged(Box::new(unproven)), Ok(answer)),
                Err(reason) => (State::Chosen(chosen), Err(reason)),
            },
            State::Exchanged(mut unproven) => {
                match self.check_proof(turn, arrival, &mut unproven, header, message) {
                    Ok(proven) => {
                        let established = Established {
                            proposal: unproven.proposal,
                            phase1: Phase1::new(
                                unproven.keys.protection,
                                proven.last,
                                proven.identity,
                            ),
                            certificate: proven.certificate,
                            pulls: BTreeMap::new(),
                        };
                        (State::Established(Box::new(established)), Ok(proven.answer))
                    }
                    Err(reason) => (State::Exchanged(unproven), Err(reason)),
                }
            }
            // Main mode has completed, so ignore this stale message.
            state @ State::Established(_) => {
                association.state = state;
                return association;
            }
        };
        association.state = state;
        match result {
            Ok(answer) => {
                association.request = Request::new(message);
                association.arrival = arrival;
                self.transmit(arrival, association.request.answer(answer));
            }
            Err(reason) => self.reject(arrival.remote, None, reason),
        }
        association
    }

    /// Processes main mode message 3 and builds message 4.
    fn exchange(
        &mut self,
        turn: &mut Turn<'_>,
        arrival: Arrival,
        chosen: &Chosen,
        header: &Header,
        message: &[u8],
    ) -> Result<(Vec<u8>, Unproven), RejectReason> {
        let payloads = clear_payloads(header, message)?;
        let public = payloads.one(PayloadType::KEY_EXCHANGE)?.body();
        let member_nonce = phase1::nonce(&payloads)?;
        let address = arrival.remote.ip().to_canonical();
        let (proposal, method) = (chosen.proposal, chosen.method);
        let (pre_shared_key, certificate) = match method {
            Method::PreSharedKey => {
                let key = self.config.pre_shared_keys.key(address);
                (Some(key.ok_or(RejectReason::UnknownAddress)?), None)
            }
            Method::Signature => (None, self.config.certificate.as_ref()),
        };
        let discovery = chosen.traverses_nat.then_some(Discovery {
            hash: proposal.hash,
            cookies: header.cookies,
            local: arrival.local,
            remote: arrival.remote,
        });
        let invalid = |_| RejectReason::KeyExchange;
        let key_exchange = KeyExchange::new(proposal.group, turn.entropy).map_err(invalid)?;
        let shared = key_exchange.finish(public).map_err(invalid)?;
        let mut nonce = vec![0; NONCE_LENGTH];
        turn.entropy.fill(&mut nonce);
        let own = key_exchange.public_value();
        let answer = exchange_payloads(own, &nonce, discovery.as_ref()).and_then(|mut chain| {
            if let Some(own) = certificate {
                own.push_requests(&mut chain)?;
            }
            clear_header(header.cookies, header).write_clear(&chain)
        });
        let answer = answer.map_err(|_| RejectReason::KeyExchange)?;
        let exchanged = Exchanged {
            cookies: header.cookies,
            offer: chosen.offer.clone(),
            public: [public.to_vec(), own.to_vec()],
            nonces: [member_nonce.to_vec(), nonce],
        };
        let keys = Keys::new(proposal, pre_shared_key, &shared, &exchanged)
            .ok_or(RejectReason::KeyExchange)?;
        let iv = keys.first_iv(&exchanged);
        let unproven = Unproven {
            proposal,
            method,
            behind_nat: discovery.is_some_and(|it| it.compare(&payloads).peer),
            chains_left: MOST_CHAINS,
            keys,
            exchanged,
            iv,
        };
        Ok((answer, unproven))
    }

    /// Moves a newly authenticated SA from the half-open table to the per-peer table. Evicts the
    /// peer's oldest SA if the peer exceeds its limit.
    pub(super) fn count_proven(&mut self, turn: &mut Turn<'_>, association: &mut Association) {
        self.half_open
            .remove(association.source.ip(), association.name());
        association.deadline = turn.now + self.config.limits.idle;
        let State::Established(established) = &association.state else {
            return;
        };
        let most = self.config.limits.associations_per_peer;
        let (peer, name) = (&established.phase1.peer, association.name());
        if let Some((_, oldest)) = self.peers.insert(peer, name, most) {
            self.end(oldest, turn.entropy);
        }
    }
}

/// Returns the header for an unencrypted response to `request`.
fn clear_header(cookies: Cookies, request: &Header) -> Header {
    Header {
        cookies,
        flags: 0,
        ..*request
    }
}
