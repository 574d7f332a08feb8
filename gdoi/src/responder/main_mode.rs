//! Responder side of IKEv1 main mode (RFC 2409 §5.4). The member drives retransmission; the
//! responder only resends its response when a request is repeated.

use std::collections::BTreeMap;
use std::net::IpAddr;

use gikev2::Entropy;
use gikev2::responder::half_open::HalfOpenAdmission;
use gikev2::wire::IkeSpi;

use super::association::{
    AuthState, EstablishedSa, KeyExchangeState, ResponderSa, ResponseCache, State,
};
use super::{ExchangeContext, RejectReason, ReplyPath, Responder, SaDisposition};
use crate::crypto::KeyExchange;
use crate::phase1::keys::{Phase1Keys, Transcript};
use crate::phase1::main_mode::{build_key_exchange_payloads, parse_unencrypted_payloads};
use crate::phase1::nat::{self, NatDiscovery};
use crate::phase1::{self, AuthMethod, NONCE_LENGTH, Phase1Sa};
use crate::wire::{Cookies, Header, PayloadChain, PayloadType, Phase1Offer};

/// Maximum number of certificate chain validations per SA. Limits the signature verification work
/// that an unauthenticated peer can trigger.
const MAX_CHAIN_VALIDATIONS: u8 = 4;

impl Responder {
    /// Processes main mode message 1.
    pub(super) fn handle_first_main_mode_message(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        reply_path: ReplyPath,
        header: &Header,
        message: &[u8],
    ) {
        let initiator_key = (reply_path.remote, header.cookies.initiator);
        if let Some(cookie) = self.by_initiator.get(&initiator_key) {
            let association = self.associations.get_mut(cookie);
            let retransmitted =
                association.filter(|it| it.response_cache.is_retransmission(message));
            if let Some(response) =
                retransmitted.and_then(|it| it.response_cache.prepare_retransmission(cx.now))
            {
                self.queue_datagram(reply_path, response);
            }
            return;
        }
        if let Err(reason) = self.create_half_open_sa(cx, reply_path, header, message) {
            self.report_rejection(reply_path.remote, None, reason);
        }
    }

    fn create_half_open_sa(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        reply_path: ReplyPath,
        header: &Header,
        message: &[u8],
    ) -> Result<(), RejectReason> {
        let address = reply_path.remote.ip();
        let (ke_state, response) = self.negotiate_proposal(address, header, message)?;
        self.ensure_capacity_for_new_sa(cx, reply_path)?;

        let cookies = Cookies {
            initiator: header.cookies.initiator,
            responder: self.generate_cookie(cx.entropy),
        };
        let mut chain = PayloadChain::new();
        let response = chain
            .push(PayloadType::SECURITY_ASSOCIATION, |writer| response.write(writer))
            .and_then(|()| phase1::push_vendor_ids(&mut chain, ke_state.nat_traversal))
            .and_then(|()| unencrypted_header(cookies, header).build_unencrypted_message(&chain));
        // Encoding should never fail: the response only echoes part of the request, so it fits in a
        // datagram. `NoProposalChosen` is just a fallback.
        let response = response.map_err(|_| RejectReason::NoProposalChosen)?;
        let mut request = ResponseCache::new(message);
        self.queue_datagram(reply_path, request.cache_response(response));
        let association = ResponderSa {
            cookies,
            source: reply_path.remote,
            created_at: cx.now,
            reply_path,
            state: State::AwaitingKeyExchange(ke_state),
            response_cache: request,
            deadline: cx.now + self.config.limits.half_open_lifetime,
        };
        let initiator_key = (reply_path.remote, cookies.initiator);
        self.by_initiator.insert(initiator_key, cookies.responder);
        self.half_open.insert(cx.now, address, association.table_key());
        self.store_or_drop_sa(association, SaDisposition::Keep);
        Ok(())
    }

    /// Selects a proposal and an authentication method from main mode message 1. Returns the new
    /// state and the SA payload for the response.
    ///
    /// Routers offer all of their authentication methods to every peer, so the key server must
    /// choose. It prefers a pre-shared key if one is configured for `address`.
    fn negotiate_proposal(
        &self,
        address: IpAddr,
        header: &Header,
        message: &[u8],
    ) -> Result<(KeyExchangeState, Phase1Offer), RejectReason> {
        let key = self.config.pre_shared_keys.key(address.to_canonical());
        let key = key.map(drop).ok_or(RejectReason::UnknownAddress);
        let certificate = self.config.certificate.as_ref();
        let certificate = certificate.map(drop).ok_or(RejectReason::NoCertificate);
        let payloads = parse_unencrypted_payloads(header, message)?;
        let payload = payloads.find_exactly_one(PayloadType::SECURITY_ASSOCIATION)?;
        let offer = Phase1Offer::parse(&payload)?;
        let mut missing = None;
        for (method, available) in
            [(AuthMethod::PreSharedKey, key), (AuthMethod::Signature, certificate)]
        {
            let choice = phase1::select_proposal(&offer, &self.config.proposals, method);
            match (choice, available) {
                (None, _) => {}
                (Some(_), Err(reason)) => missing = missing.or(Some(reason)),
                (Some((proposal, response)), Ok(())) => {
                    let ke_state = KeyExchangeState {
                        offer: payload.body().to_vec(),
                        proposal,
                        method,
                        nat_traversal: nat::has_nat_t_vendor_id(&payloads),
                    };
                    return Ok((ke_state, response));
                }
            }
        }
        Err(missing.unwrap_or(RejectReason::NoProposalChosen))
    }

    fn ensure_capacity_for_new_sa(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        reply_path: ReplyPath,
    ) -> Result<(), RejectReason> {
        let limits = self.config.limits;
        if self.associations.len() - self.half_open.sa_count() >= limits.max_associations {
            return Err(RejectReason::AssociationLimit);
        }
        let max_half_open = limits.max_half_open;
        let per_source = limits.max_half_open_per_source;
        match self.half_open.check_capacity(
            cx.now,
            reply_path.remote.ip(),
            max_half_open,
            per_source,
        ) {
            HalfOpenAdmission::Free => Ok(()),
            HalfOpenAdmission::Full => Err(RejectReason::HalfOpenLimit),
            HalfOpenAdmission::Evict(oldest) => {
                self.delete_sa(oldest.1, cx.entropy);
                Ok(())
            }
        }
    }

    fn generate_cookie(&self, entropy: &mut dyn Entropy) -> IkeSpi {
        let mut number = [0; 8];
        entropy.fill(&mut number);
        let mut number = u64::from_be_bytes(number);
        // Find a cookie that is unused and non-zero. An all-zero cookie means "unset".
        while number == 0 || self.associations.contains_key(&IkeSpi(number.to_be_bytes())) {
            number = number.wrapping_add(1);
        }
        IkeSpi(number.to_be_bytes())
    }

    /// Processes the next expected main mode message (3 or 5), or a retransmission of the last
    /// request.
    pub(super) fn handle_main_mode_message(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        mut association: ResponderSa,
        reply_path: ReplyPath,
        header: &Header,
        message: &[u8],
    ) -> ResponderSa {
        if association.response_cache.is_retransmission(message) {
            if let Some(response) = association.response_cache.prepare_retransmission(cx.now) {
                self.queue_datagram(reply_path, response);
            }
            return association;
        }
        let (state, result) = match association.state {
            State::AwaitingKeyExchange(ke_state) => {
                match self.handle_key_exchange(cx, reply_path, &ke_state, header, message) {
                    Ok((response, auth_state)) => {
                        (State::AwaitingAuth(Box::new(auth_state)), Ok(response))
                    }
                    Err(reason) => (State::AwaitingKeyExchange(ke_state), Err(reason)),
                }
            }
            State::AwaitingAuth(mut auth_state) => {
                match self.authenticate_member(cx, reply_path, &mut auth_state, header, message) {
                    Ok(authenticated) => {
                        let established = EstablishedSa {
                            proposal: auth_state.proposal,
                            phase1: Phase1Sa::new(
                                auth_state.keys.protection,
                                authenticated.last_block,
                                authenticated.identity,
                            ),
                            certificate: authenticated.certificate,
                            pulls: BTreeMap::new(),
                        };
                        (State::Established(Box::new(established)), Ok(authenticated.response))
                    }
                    Err(reason) => (State::AwaitingAuth(auth_state), Err(reason)),
                }
            }
            // Ignore main mode messages that arrive after the SA is established.
            state @ State::Established(_) => {
                association.state = state;
                return association;
            }
        };
        association.state = state;
        match result {
            Ok(response) => {
                association.response_cache = ResponseCache::new(message);
                association.reply_path = reply_path;
                self.queue_datagram(
                    reply_path,
                    association.response_cache.cache_response(response),
                );
            }
            Err(reason) => self.report_rejection(reply_path.remote, None, reason),
        }
        association
    }

    /// Processes main mode message 3 and builds message 4.
    fn handle_key_exchange(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        reply_path: ReplyPath,
        ke_state: &KeyExchangeState,
        header: &Header,
        message: &[u8],
    ) -> Result<(Vec<u8>, AuthState), RejectReason> {
        let payloads = parse_unencrypted_payloads(header, message)?;
        let public = payloads.find_exactly_one(PayloadType::KEY_EXCHANGE)?.body();
        let member_nonce = phase1::parse_nonce(&payloads)?;
        let address = reply_path.remote.ip().to_canonical();
        let proposal = ke_state.proposal;
        let method = ke_state.method;
        let (pre_shared_key, certificate) = match method {
            AuthMethod::PreSharedKey => {
                let key = self.config.pre_shared_keys.key(address);
                (Some(key.ok_or(RejectReason::UnknownAddress)?), None)
            }
            AuthMethod::Signature => (None, self.config.certificate.as_ref()),
        };
        let discovery = ke_state.nat_traversal.then_some(NatDiscovery {
            hash: proposal.hash,
            cookies: header.cookies,
            local: reply_path.local,
            remote: reply_path.remote,
        });
        let invalid = |_| RejectReason::KeyExchange;
        let key_exchange = KeyExchange::new(proposal.group, cx.entropy).map_err(invalid)?;
        let shared = key_exchange.compute_shared_secret(public).map_err(invalid)?;
        let mut nonce = vec![0; NONCE_LENGTH];
        cx.entropy.fill(&mut nonce);
        let local = key_exchange.public_value();
        let response =
            build_key_exchange_payloads(local, &nonce, discovery.as_ref()).and_then(|mut chain| {
                if let Some(local) = certificate {
                    local.push_cert_requests(&mut chain)?;
                }
                unencrypted_header(header.cookies, header).build_unencrypted_message(&chain)
            });
        let response = response.map_err(|_| RejectReason::KeyExchange)?;
        let transcript = Transcript {
            cookies: header.cookies,
            offer: ke_state.offer.clone(),
            public_values: [public.to_vec(), local.to_vec()],
            nonces: [member_nonce.to_vec(), nonce],
        };
        let keys = Phase1Keys::new(proposal, pre_shared_key, &shared, &transcript)
            .ok_or(RejectReason::KeyExchange)?;
        let iv = keys.derive_main_mode_iv(&transcript);
        let auth_state = AuthState {
            proposal,
            method,
            behind_nat: discovery.is_some_and(|it| it.detect_nat(&payloads).peer_behind_nat),
            chain_validations_left: MAX_CHAIN_VALIDATIONS,
            keys,
            transcript,
            iv,
        };
        Ok((response, auth_state))
    }

    /// Marks a half-open SA as established after the peer has authenticated. If the peer now has
    /// too many SAs, evicts the oldest.
    pub(super) fn mark_sa_established(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        association: &mut ResponderSa,
    ) {
        self.half_open.remove(association.source.ip(), association.table_key());
        association.deadline = cx.now + self.config.limits.idle_timeout;
        let State::Established(established) = &association.state else {
            return;
        };
        let max_per_peer = self.config.limits.max_associations_per_peer;
        let peer = &established.phase1.peer;
        let key = association.table_key();
        if let Some((_, oldest)) = self.peers.insert(peer, key, max_per_peer) {
            self.delete_sa(oldest, cx.entropy);
        }
    }
}

/// Returns the header for an unencrypted response to `request`.
fn unencrypted_header(cookies: Cookies, request: &Header) -> Header {
    Header { cookies, flags: 0, ..*request }
}
