//! Initiator side of the six-message IKEv1 main mode exchange (RFC 2409 §5.4).

use gikev2::exchange::datagram::NAT_TRAVERSAL_PORT;
use gikev2::wire::{Identification, IkeSpi};

use super::{Association, Initiator, InitiatorError, State, Turn};
use crate::crypto::{Iv, KeyExchange};
use crate::phase1::keys::{Exchanged, Keys, Role};
use crate::phase1::main_mode::{clear_payloads, exchange_payloads, proof_message, read_proof};
use crate::phase1::nat::{self, Discovery};
use crate::phase1::{self, Method, NONCE_LENGTH, Phase1, ProofError, Proposal};
use crate::wire::{Chain, Cookies, ExchangeType, Header, PayloadType, Phase1Offer, Writer};

/// Main mode state, named after the last message sent.
pub(super) enum MainMode {
    /// Message 1 was sent. `offer` is the body of its SA payload.
    Proposing { offer: Vec<u8> },
    /// Message 3 (KE and nonce) was sent.
    Exchanging(Box<Exchanging>),
    /// Message 5 (identity and authentication) was sent.
    Proving(Box<Proving>),
}

/// State needed to process main mode message 4.
pub(super) struct Exchanging {
    offer: Vec<u8>,
    proposal: Proposal,
    key_exchange: KeyExchange,
    nonce: Vec<u8>,
    /// NAT detection state. Present if both peers support NAT traversal.
    discovery: Option<Discovery>,
}

/// State needed to process main mode message 6.
pub(super) struct Proving {
    proposal: Proposal,
    keys: Keys,
    exchanged: Exchanged,
    iv: Iv,
}

const EXCHANGE: ExchangeType = ExchangeType::MAIN_MODE;

impl Initiator {
    /// Sends main mode message 1, which carries the proposals.
    pub(super) fn open(&mut self, turn: &mut Turn<'_>) {
        if self.config.proposals.is_empty() {
            let error = InitiatorError::Configuration("no algorithms for phase 1");
            return self.fail(turn, error);
        }
        let mut body = Writer::new();
        let offer = phase1::offer(
            &self.config.proposals,
            self.config.method(),
            self.config.lifetime_seconds,
        );
        let written = offer.and_then(|offer| offer.write(&mut body));
        let message = written.and_then(|()| {
            let mut chain = Chain::new();
            chain.push_octets(PayloadType::SECURITY_ASSOCIATION, body.octets())?;
            phase1::push_vendor_ids(&mut chain, self.config.nat_traversal_port.is_some())?;
            self.clear_header().write_clear(&chain)
        });
        self.state = State::Opening(MainMode::Proposing {
            offer: body.octets().to_vec(),
        });
        self.send(turn, EXCHANGE, 1, message);
    }

    fn clear_header(&self) -> Header {
        Header {
            cookies: self.cookies,
            next_payload: PayloadType::NONE,
            exchange: EXCHANGE,
            flags: 0,
            message_id: 0,
        }
    }

    /// Processes the next expected main mode message (2, 4 or 6). Ignores retransmissions of
    /// earlier messages.
    pub(super) fn handle_main_mode(
        &mut self,
        turn: &mut Turn<'_>,
        header: &Header,
        message: &[u8],
    ) {
        let known = self.cookies.responder;
        if header.message_id != 0 || (known != IkeSpi::ZERO && header.cookies.responder != known) {
            return;
        }
        match std::mem::replace(&mut self.state, State::Closed) {
            State::Opening(MainMode::Proposing { offer }) => {
                self.state = match self.read_choice(header, message) {
                    Some(choice) => return self.exchange(turn, header.cookies, offer, choice),
                    None => State::Opening(MainMode::Proposing { offer }),
                };
            }
            State::Opening(MainMode::Exchanging(exchanging)) => {
                self.state = match self.read_exchange(&exchanging, header, message) {
                    Some((proving, nat)) => return self.prove(turn, proving, nat),
                    None => State::Opening(MainMode::Exchanging(exchanging)),
                };
            }
            State::Opening(MainMode::Proving(proving)) => {
                let Some((peer, last)) = self.read_proof(&proving, header, message) else {
                    self.state = State::Opening(MainMode::Proving(proving));
                    return;
                };
                self.outstanding = None;
                self.state = State::Established(Box::new(Association {
                    phase1: Phase1::new(proving.keys.protection, last, peer),
                    proposal: proving.proposal,
                    end: self.end_of_phase1(turn.now),
                    pull: None,
                }));
                self.register(turn.now, self.config.group.clone(), turn.entropy);
            }
            other => self.state = other,
        }
    }

    /// Parses message 2. Returns the selected proposal and whether both peers support NAT
    /// traversal.
    fn read_choice(&self, header: &Header, message: &[u8]) -> Option<(Proposal, bool)> {
        if header.cookies.responder == IkeSpi::ZERO {
            return None;
        }
        let payloads = clear_payloads(header, message).ok()?;
        let payload = payloads.one(PayloadType::SECURITY_ASSOCIATION).ok()?;
        let answer = Phase1Offer::parse(&payload).ok()?;
        let (proposal, _) = phase1::choose(&answer, &self.config.proposals, self.config.method())?;
        let traverses = self.config.nat_traversal_port.is_some() && nat::is_announced(&payloads);
        Some((proposal, traverses))
    }

    /// Sends main mode message 3, which carries the KE and nonce payloads.
    fn exchange(
        &mut self,
        turn: &mut Turn<'_>,
        cookies: Cookies,
        offer: Vec<u8>,
        (proposal, traverses): (Proposal, bool),
    ) {
        self.cookies = cookies;
        let Ok(key_exchange) = KeyExchange::new(proposal.group, turn.entropy) else {
            let error =
                InitiatorError::Configuration("failed to generate a Diffie-Hellman private key");
            return self.fail(turn, error);
        };
        let mut nonce = vec![0; NONCE_LENGTH];
        turn.entropy.fill(&mut nonce);
        let discovery = traverses.then_some(Discovery {
            hash: proposal.hash,
            cookies,
            local: self.local,
            remote: self.remote,
        });
        let message = exchange_payloads(key_exchange.public_value(), &nonce, discovery.as_ref())
            .and_then(|chain| self.clear_header().write_clear(&chain));
        self.state = State::Opening(MainMode::Exchanging(Box::new(Exchanging {
            offer,
            proposal,
            key_exchange,
            nonce,
            discovery,
        })));
        self.send(turn, EXCHANGE, 3, message);
    }

    /// Parses message 4, derives the phase 1 keys and performs NAT detection.
    fn read_exchange(
        &self,
        exchanging: &Exchanging,
        header: &Header,
        message: &[u8],
    ) -> Option<(Proving, nat::Found)> {
        let payloads = clear_payloads(header, message).ok()?;
        let public = payloads.one(PayloadType::KEY_EXCHANGE).ok()?.body();
        let nonce = phase1::nonce(&payloads).ok()?;
        let key_exchange = &exchanging.key_exchange;
        let shared = key_exchange.finish(public).ok()?;
        let exchanged = Exchanged {
            cookies: self.cookies,
            offer: exchanging.offer.clone(),
            public: [key_exchange.public_value().to_vec(), public.to_vec()],
            nonces: [exchanging.nonce.clone(), nonce.to_vec()],
        };
        let keys = Keys::new(
            exchanging.proposal,
            (self.config.method() == Method::PreSharedKey).then_some(&self.config.pre_shared_key),
            &shared,
            &exchanged,
        )?;
        let iv = keys.first_iv(&exchanged);
        let proving = Proving {
            proposal: exchanging.proposal,
            keys,
            exchanged,
            iv,
        };
        let discovery = exchanging.discovery.as_ref();
        let nat = discovery.map(|it| it.compare(&payloads));
        Some((proving, nat.unwrap_or_default()))
    }

    /// Sends main mode message 5. If a NAT was detected, switches to the NAT traversal ports first
    /// (RFC 3947 §4).
    fn prove(&mut self, turn: &mut Turn<'_>, mut proving: Proving, nat: nat::Found) {
        self.nat = nat;
        if let Some(port) = self.config.nat_traversal_port
            && nat.any()
        {
            self.local.set_port(port);
            self.remote.set_port(NAT_TRAVERSAL_PORT);
        }
        let identity = self.config.identity.clone();
        let identity =
            identity.unwrap_or_else(|| Identification::address(self.local.ip().to_canonical()));
        let (keys, exchanged) = (&proving.keys, &proving.exchanged);
        let message = match &self.config.certificate {
            None => proof_message(keys, Role::Initiator, exchanged, &identity, proving.iv),
            Some(own) => own
                .prove(keys, Role::Initiator, exchanged, turn.entropy)
                .and_then(|chain| keys.protection.seal(EXCHANGE, 0, proving.iv, &chain)),
        };
        let message = message.map(|(message, iv)| {
            proving.iv = iv;
            message
        });
        self.state = State::Opening(MainMode::Proving(Box::new(proving)));
        self.send(turn, EXCHANGE, 5, message);
    }

    /// Verifies message 6. Returns the key server's identity and the next IV if authentication
    /// succeeds and the identity is an expected one.
    fn read_proof(
        &mut self,
        proving: &Proving,
        header: &Header,
        message: &[u8],
    ) -> Option<(Identification, Iv)> {
        let (keys, exchanged, iv) = (&proving.keys, &proving.exchanged, proving.iv);
        let named = |identity: &Identification| {
            phase1::is_address_of(identity, self.remote.ip())
                || self.config.key_server_identities.contains(identity)
        };
        let Some(own) = &self.config.certificate else {
            let (identity, last) =
                read_proof(keys, Role::Responder, exchanged, iv, header, message).ok()??;
            // A key server behind a NAT identifies itself by a private address that the member does
            // not know. Accept it, because the pre-shared key is bound to the configured address.
            let translated = self.nat.peer && identity.is_address();
            return (named(&identity) || translated).then_some((identity, last));
        };
        let opened = keys.protection.open(header, iv, message)?;
        let payloads = opened.payloads().ok()?;
        let unix_time = self.config.unix_time;
        let proven = own.verify(keys, Role::Responder, exchanged, &payloads, unix_time);
        // Check the identity as well, because members hold certificates from the same CA.
        let proven = proven.and_then(|(identity, _)| match named(&identity) {
            true => Ok(identity),
            false => Err(ProofError::Identity(identity)),
        });
        self.refused_proof = proven.as_ref().err().cloned();
        Some((proven.ok()?, opened.next_iv))
    }
}
