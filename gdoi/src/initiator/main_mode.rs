//! Initiator side of the six-message IKEv1 main mode exchange (RFC 2409 §5.4).

use gikev2::exchange::datagram::NAT_TRAVERSAL_PORT;
use gikev2::wire::{Identification, IkeSpi};

use super::{EstablishedSa, ExchangeContext, Initiator, InitiatorError, State};
use crate::crypto::{Iv, KeyExchange};
use crate::phase1::keys::{Phase1Keys, Role, Transcript};
use crate::phase1::main_mode::{
    build_key_exchange_payloads, build_psk_auth, parse_unencrypted_payloads, verify_psk_auth,
};
use crate::phase1::nat::{self, NatDiscovery};
use crate::phase1::{self, AuthMethod, CertificateAuthError, NONCE_LENGTH, Phase1Sa, Proposal};
use crate::wire::{Cookies, ExchangeType, Header, PayloadChain, PayloadType, Phase1Offer, Writer};

/// Main mode state, named after the last message sent.
pub(super) enum MainModeState {
    /// Main mode message 1 (the proposals) was sent. Holds the body of that message's SA payload.
    Proposal { offer: Vec<u8> },
    /// Message 3 (KE and nonce) was sent.
    KeyExchange(Box<KeyExchangeState>),
    /// Message 5 (identity and authentication) was sent.
    Auth(Box<AuthState>),
}

/// State needed to process main mode message 4.
pub(super) struct KeyExchangeState {
    offer: Vec<u8>,
    proposal: Proposal,
    key_exchange: KeyExchange,
    nonce: Vec<u8>,
    /// NAT detection state. Present if both peers support NAT traversal.
    discovery: Option<NatDiscovery>,
}

/// State needed to process main mode message 6.
pub(super) struct AuthState {
    proposal: Proposal,
    keys: Phase1Keys,
    transcript: Transcript,
    iv: Iv,
}

const EXCHANGE_TYPE: ExchangeType = ExchangeType::MAIN_MODE;

impl Initiator {
    /// Sends main mode message 1, which carries the proposals.
    pub(super) fn send_proposals(&mut self, cx: &mut ExchangeContext<'_>) {
        if self.config.proposals.is_empty() {
            let error = InitiatorError::Configuration("no phase 1 proposals are configured");
            return self.abort_with_error(cx, error);
        }
        let mut body = Writer::new();
        let offer = phase1::build_offer(
            &self.config.proposals,
            self.config.auth_method(),
            self.config.lifetime_seconds,
        );
        let written = offer.and_then(|offer| offer.write(&mut body));
        let message = written.and_then(|()| {
            let mut chain = PayloadChain::new();
            chain.push_bytes(PayloadType::SECURITY_ASSOCIATION, body.as_bytes())?;
            phase1::push_vendor_ids(&mut chain, self.config.nat_traversal_port.is_some())?;
            self.unencrypted_header().build_unencrypted_message(&chain)
        });
        self.state = State::MainMode(MainModeState::Proposal { offer: body.as_bytes().to_vec() });
        self.send_request(cx, EXCHANGE_TYPE, 1, message);
    }

    fn unencrypted_header(&self) -> Header {
        Header {
            cookies: self.cookies,
            next_payload: PayloadType::NONE,
            exchange: EXCHANGE_TYPE,
            flags: 0,
            message_id: 0,
        }
    }

    /// Processes the next expected main mode message (2, 4 or 6). Ignores retransmissions of
    /// earlier messages.
    pub(super) fn handle_main_mode_message(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        header: &Header,
        message: &[u8],
    ) {
        let responder_cookie = self.cookies.responder;
        if header.message_id != 0
            || (responder_cookie != IkeSpi::ZERO && header.cookies.responder != responder_cookie)
        {
            return;
        }
        match std::mem::replace(&mut self.state, State::Closed) {
            State::MainMode(MainModeState::Proposal { offer }) => {
                self.state = match self.parse_selected_proposal(header, message) {
                    Some(choice) => {
                        return self.send_key_exchange(cx, header.cookies, offer, choice);
                    }
                    None => State::MainMode(MainModeState::Proposal { offer }),
                };
            }
            State::MainMode(MainModeState::KeyExchange(ke_state)) => {
                self.state = match self.process_key_exchange(&ke_state, header, message) {
                    Some((auth_state, nat)) => return self.send_auth(cx, auth_state, nat),
                    None => State::MainMode(MainModeState::KeyExchange(ke_state)),
                };
            }
            State::MainMode(MainModeState::Auth(auth_state)) => {
                let Some((peer, last_block)) =
                    self.authenticate_key_server(&auth_state, header, message)
                else {
                    self.state = State::MainMode(MainModeState::Auth(auth_state));
                    return;
                };
                self.outstanding = None;
                self.state = State::Established(Box::new(EstablishedSa {
                    phase1: Phase1Sa::new(auth_state.keys.protection, last_block, peer),
                    proposal: auth_state.proposal,
                    expires_at: self.phase1_expiry(cx.now),
                    pull: None,
                }));
                self.register(cx.now, self.config.group.clone(), cx.entropy);
            }
            other => self.state = other,
        }
    }

    /// Parses main mode message 2. Returns the selected proposal and whether both peers support NAT
    /// traversal.
    fn parse_selected_proposal(&self, header: &Header, message: &[u8]) -> Option<(Proposal, bool)> {
        if header.cookies.responder == IkeSpi::ZERO {
            return None;
        }
        let payloads = parse_unencrypted_payloads(header, message).ok()?;
        let payload = payloads.find_exactly_one(PayloadType::SECURITY_ASSOCIATION).ok()?;
        let response = Phase1Offer::parse(&payload).ok()?;
        let (proposal, _) =
            phase1::select_proposal(&response, &self.config.proposals, self.config.auth_method())?;
        let nat_traversal =
            self.config.nat_traversal_port.is_some() && nat::has_nat_t_vendor_id(&payloads);
        Some((proposal, nat_traversal))
    }

    /// Sends main mode message 3, which carries the KE and nonce payloads.
    fn send_key_exchange(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        cookies: Cookies,
        offer: Vec<u8>,
        (proposal, nat_traversal): (Proposal, bool),
    ) {
        self.cookies = cookies;
        let Ok(key_exchange) = KeyExchange::new(proposal.group, cx.entropy) else {
            let error =
                InitiatorError::Configuration("failed to generate a Diffie-Hellman private key");
            return self.abort_with_error(cx, error);
        };
        let mut nonce = vec![0; NONCE_LENGTH];
        cx.entropy.fill(&mut nonce);
        let discovery = nat_traversal.then_some(NatDiscovery {
            hash: proposal.hash,
            cookies,
            local: self.local,
            remote: self.remote,
        });
        let message =
            build_key_exchange_payloads(key_exchange.public_value(), &nonce, discovery.as_ref())
                .and_then(|chain| self.unencrypted_header().build_unencrypted_message(&chain));
        self.state = State::MainMode(MainModeState::KeyExchange(Box::new(KeyExchangeState {
            offer,
            proposal,
            key_exchange,
            nonce,
            discovery,
        })));
        self.send_request(cx, EXCHANGE_TYPE, 3, message);
    }

    /// Parses the key server's KE message (main mode message 4). Derives the phase 1 keys and
    /// performs NAT detection.
    fn process_key_exchange(
        &self,
        ke_state: &KeyExchangeState,
        header: &Header,
        message: &[u8],
    ) -> Option<(AuthState, nat::NatDetection)> {
        let payloads = parse_unencrypted_payloads(header, message).ok()?;
        let public = payloads.find_exactly_one(PayloadType::KEY_EXCHANGE).ok()?.body();
        let nonce = phase1::parse_nonce(&payloads).ok()?;
        let key_exchange = &ke_state.key_exchange;
        let shared = key_exchange.compute_shared_secret(public).ok()?;
        let transcript = Transcript {
            cookies: self.cookies,
            offer: ke_state.offer.clone(),
            public_values: [key_exchange.public_value().to_vec(), public.to_vec()],
            nonces: [ke_state.nonce.clone(), nonce.to_vec()],
        };
        let keys = Phase1Keys::new(
            ke_state.proposal,
            (self.config.auth_method() == AuthMethod::PreSharedKey)
                .then_some(&self.config.pre_shared_key),
            &shared,
            &transcript,
        )?;
        let iv = keys.derive_main_mode_iv(&transcript);
        let auth_state = AuthState { proposal: ke_state.proposal, keys, transcript, iv };
        let discovery = ke_state.discovery.as_ref();
        let nat = discovery.map(|it| it.detect_nat(&payloads));
        Some((auth_state, nat.unwrap_or_default()))
    }

    /// Sends main mode message 5. If a NAT was detected, switches to the NAT traversal ports first
    /// (RFC 3947 §4).
    fn send_auth(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        mut auth_state: AuthState,
        nat: nat::NatDetection,
    ) {
        self.nat = nat;
        if let Some(port) = self.config.nat_traversal_port
            && nat.is_nat_detected()
        {
            self.local.set_port(port);
            self.remote.set_port(NAT_TRAVERSAL_PORT);
        }
        let identity = self.config.identity.clone();
        let identity = identity
            .unwrap_or_else(|| Identification::from_ip_address(self.local.ip().to_canonical()));
        let keys = &auth_state.keys;
        let transcript = &auth_state.transcript;
        let message = match &self.config.certificate {
            None => build_psk_auth(keys, Role::Initiator, transcript, &identity, auth_state.iv),
            Some(credentials) => credentials
                .build_auth_payloads(keys, Role::Initiator, transcript, cx.entropy)
                .and_then(|chain| {
                    keys.protection.encrypt_message(EXCHANGE_TYPE, 0, auth_state.iv, &chain)
                }),
        };
        let message = message.map(|(message, iv)| {
            auth_state.iv = iv;
            message
        });
        self.state = State::MainMode(MainModeState::Auth(Box::new(auth_state)));
        self.send_request(cx, EXCHANGE_TYPE, 5, message);
    }

    /// Authenticates the key server from main mode message 6. Returns the server's identity and the
    /// next IV. Returns `None` if authentication fails or the identity is unexpected.
    fn authenticate_key_server(
        &mut self,
        auth_state: &AuthState,
        header: &Header,
        message: &[u8],
    ) -> Option<(Identification, Iv)> {
        let keys = &auth_state.keys;
        let transcript = &auth_state.transcript;
        let iv = auth_state.iv;
        let is_expected_identity = |identity: &Identification| {
            phase1::identity_matches_address(identity, self.remote.ip())
                || self.config.key_server_identities.contains(identity)
        };
        let Some(credentials) = &self.config.certificate else {
            let (identity, last_block) =
                verify_psk_auth(keys, Role::Responder, transcript, iv, header, message).ok()??;
            // A key server behind a NAT identifies itself by a private address that the member does
            // not know, so accept any IP address as its identity. This is safe because the
            // pre-shared key has already authenticated the server.
            let peer_behind_nat = self.nat.peer_behind_nat && identity.is_ip_address();
            return (is_expected_identity(&identity) || peer_behind_nat)
                .then_some((identity, last_block));
        };
        let decrypted = keys.protection.decrypt_message(header, iv, message)?;
        let payloads = decrypted.parse_payloads().ok()?;
        let unix_time = self.config.unix_time;
        let verified =
            credentials.verify_peer_auth(keys, Role::Responder, transcript, &payloads, unix_time);
        // Also check that the peer has a configured key server identity. A valid certificate is not
        // enough, because members get certificates from the same CA.
        let verified = verified.and_then(|(identity, _)| {
            if is_expected_identity(&identity) {
                Ok(identity)
            } else {
                Err(CertificateAuthError::UnexpectedIdentity(identity))
            }
        });
        self.auth_error = verified.as_ref().err().cloned();
        Some((verified.ok()?, decrypted.next_iv))
    }
}
