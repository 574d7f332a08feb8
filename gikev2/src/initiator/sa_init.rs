//! IKE_SA_INIT and IKE_INTERMEDIATE from the member's side (RFC 7296 §1.2, §2.6, §2.7, RFC 9370).

use std::net::SocketAddr;

use crate::crypto::key_exchange::PendingKeyExchange;
use crate::exchange::authentication::{self, Transcript};
use crate::exchange::datagram::NAT_TRAVERSAL_PORT;
use crate::exchange::key_schedule::{self, KeySchedule, Role};
use crate::exchange::nat;
use crate::exchange::payloads::Payloads;
use crate::exchange::proposal;
use crate::wire::message::write_unencrypted;
use crate::wire::nonce::NONCE_LENGTH;
use crate::wire::{
    ExchangeType, Header, IkeSpi, KeyExchange, KeyExchangeMethod, Message, Nonce, Notify,
    NotifyType, Payload, SecurityAssociation, VendorId,
};

use super::state::{IkeSaWithKeys, PeerCapabilities, SaInitState, State};
use super::{Config, ExchangeContext, IkeSaPurpose, Initiator, InitiatorError, NatTraversal};

/// Maximum number of IKE_SA_INIT retries. The member retries when the key server demands a cookie
/// or requests another key exchange method.
const MAX_SA_INIT_RETRIES: u8 = 6;

impl Initiator {
    /// Sends the first IKE_SA_INIT request.
    pub(super) fn start_sa_init(
        &mut self,
        cx: &mut ExchangeContext<'_>,
    ) -> Result<(), InitiatorError> {
        let proposals = &self.config.proposals;
        let first = proposals
            .first()
            .ok_or(InitiatorError::Configuration("no IKE proposal is configured"))?
            .key_exchange
            .initial_key_exchange();
        let key_exchange = begin_key_exchange(first, cx)?;
        let mut nonce = vec![0; NONCE_LENGTH];
        cx.entropy.fill(&mut nonce);
        let childless = matches!(self.config.purpose, IkeSaPurpose::ChildlessAuthentication);
        let sa_init = SaInitState {
            offer: proposal::build_offer(proposals, childless),
            nonce,
            key_exchange,
            cookie: None,
            retries: 0,
            unauthenticated_error: None,
            request: Vec::new(),
        };
        // Reserve Message ID 0 for IKE_SA_INIT and its retries.
        self.request_ids.allocate();
        self.send_sa_init(cx, sa_init)
    }

    fn send_sa_init(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        mut sa_init: SaInitState,
    ) -> Result<(), InitiatorError> {
        let mut payloads = Vec::new();
        if let Some(cookie) = &sa_init.cookie {
            payloads.push(Payload::Notify(Notify::new(NotifyType::COOKIE, cookie)));
        }
        payloads.push(Payload::SecurityAssociation(SecurityAssociation {
            proposals: sa_init.offer.clone(),
        }));
        payloads.push(Payload::KeyExchange(KeyExchange {
            method: sa_init.key_exchange.method(),
            data: sa_init.key_exchange.public_value().to_vec(),
        }));
        payloads.push(Payload::Nonce(Nonce(sa_init.nonce.clone())));
        payloads.extend(nat::build_nat_detection_notifications(
            self.initiator_spi,
            IkeSpi::ZERO,
            self.local,
            self.remote,
        ));
        if self.config.fragmentation {
            payloads.push(Payload::from_notify_type(NotifyType::IKEV2_FRAGMENTATION_SUPPORTED));
        }
        payloads.push(Payload::from_notify_type(NotifyType::INTERMEDIATE_EXCHANGE_SUPPORTED));
        payloads.push(Payload::Notify(Notify::new_signature_hash_algorithms(
            &authentication::SUPPORTED_SIGNATURE_HASHES,
        )));
        if self.config.private_extensions {
            payloads.push(Payload::VendorId(VendorId::new_getvpn()));
        }
        let header = self.build_header(ExchangeType::IKE_SA_INIT, false, 0);
        let request = write_unencrypted(&header, &payloads).map_err(|_| {
            InitiatorError::Configuration("failed to encode the IKE_SA_INIT request")
        })?;
        sa_init.request = request.clone();
        self.state = State::SaInit(Box::new(sa_init));
        self.send_with_retransmission(cx, header.exchange, 0, vec![request], Vec::new());
        Ok(())
    }

    /// Handles an IKE_SA_INIT response. An error response is unauthenticated and could be forged.
    /// The error is therefore reported later, and only if no valid response follows.
    pub(super) fn handle_sa_init_response(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        local: SocketAddr,
        remote: SocketAddr,
        message: Message<'_>,
        bytes: &[u8],
    ) {
        let header = message.header;
        let Ok(response) = Payloads::group_by_type(message.unencrypted) else {
            return;
        };
        let State::SaInit(sa_init) = std::mem::replace(&mut self.state, State::Closed) else {
            return;
        };
        let keep_waiting = |initiator: &mut Self, sa_init| initiator.state = State::SaInit(sa_init);

        if let Some(notify) = response
            .find_notify(NotifyType::COOKIE)
            .filter(|_| response.security_association.is_none())
        {
            if !(1..=64).contains(&notify.data.len())
                || sa_init.cookie.as_deref() == Some(notify.data.as_slice())
            {
                return keep_waiting(self, sa_init);
            }
            let cookie = notify.data.clone();
            return self.retry_sa_init(cx, sa_init, |sa_init, _| {
                sa_init.cookie = Some(cookie);
                Ok(())
            });
        }
        if let Some(notify) = response.find_notify(NotifyType::INVALID_KE_PAYLOAD) {
            let requested = notify.data.as_slice().try_into();
            let requested = requested.map(|data| KeyExchangeMethod(u16::from_be_bytes(data)));
            let offered = |method: &KeyExchangeMethod| {
                let mut proposals = self.config.proposals.iter();
                *method != sa_init.key_exchange.method()
                    && proposals
                        .any(|proposal| proposal.key_exchange.initial_key_exchange() == *method)
            };
            let Some(method) = requested.ok().filter(offered) else {
                return keep_waiting(self, sa_init);
            };
            return self.retry_sa_init(cx, sa_init, |sa_init, cx| {
                sa_init.key_exchange = begin_key_exchange(method, cx)?;
                Ok(())
            });
        }
        if let Some(notify) = response.find_error_notify() {
            let mut sa_init = sa_init;
            sa_init.unauthenticated_error = Some(match notify.notify_type {
                NotifyType::NO_PROPOSAL_CHOSEN => InitiatorError::NoProposalChosen,
                other => InitiatorError::ErrorNotify(other),
            });
            return keep_waiting(self, sa_init);
        }
        let Some(sa) = derive_ike_sa(&sa_init, &self.config, &response, &header, bytes) else {
            return keep_waiting(self, sa_init);
        };
        self.responder_spi = header.responder_spi;
        self.outstanding = None;
        let detection = nat::detect_nat(&header, local, remote, &response.notifies);
        let switch_ports = match self.config.nat_traversal {
            NatTraversal::Auto => detection.is_nat_detected(),
            NatTraversal::Required => true,
            NatTraversal::Disabled => false,
        };
        if switch_ports && self.remote.port() != NAT_TRAVERSAL_PORT {
            self.local.set_port(NAT_TRAVERSAL_PORT);
            self.remote.set_port(NAT_TRAVERSAL_PORT);
        }
        let next = match sa.schedule.suite().additional_method {
            Some(method) => self.send_intermediate_request(cx, sa, method),
            None => self.send_auth_request(cx, sa),
        };
        if let Err(error) = next {
            self.close_with_error(error);
        }
    }

    /// Sends a new IKE_SA_INIT request. The `update` closure first sets the new cookie or key
    /// exchange method.
    fn retry_sa_init(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        mut sa_init: Box<SaInitState>,
        update: impl FnOnce(&mut SaInitState, &mut ExchangeContext<'_>) -> Result<(), InitiatorError>,
    ) {
        sa_init.retries += 1;
        if sa_init.retries > MAX_SA_INIT_RETRIES {
            return self.close_with_error(InitiatorError::TooManyRetries);
        }
        sa_init.unauthenticated_error = None;
        let sent = update(&mut sa_init, cx).and_then(|()| self.send_sa_init(cx, *sa_init));
        if let Err(error) = sent {
            self.close_with_error(error);
        }
    }

    /// Starts the additional key exchange.
    fn send_intermediate_request(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        mut sa: Box<IkeSaWithKeys>,
        method: KeyExchangeMethod,
    ) -> Result<(), InitiatorError> {
        let key_exchange = begin_key_exchange(method, cx)?;
        let data = key_exchange.public_value().to_vec();
        let payloads = [Payload::KeyExchange(KeyExchange { method, data })];
        self.send_request(cx, &mut sa, ExchangeType::IKE_INTERMEDIATE, &payloads)?;
        self.state = State::Intermediate(sa, Box::new(key_exchange));
        Ok(())
    }

    /// Completes the additional key exchange and updates the IKE SA keys.
    ///
    /// The caller must first add the response to the running MAC with `update_intermediate_mac`.
    /// That MAC needs the old keys.
    pub(super) fn handle_intermediate_response(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        mut sa: Box<IkeSaWithKeys>,
        key_exchange: &PendingKeyExchange,
        response: &Payloads,
    ) -> Result<(), InitiatorError> {
        if let Some(notify) = response.find_error_notify() {
            return Err(InitiatorError::ErrorNotify(notify.notify_type));
        }
        let missing = InitiatorError::InvalidPayloads(
            "IKE_INTERMEDIATE response lacks the expected KE payload",
        );
        let peer_ke = response.key_exchange.as_ref();
        let peer_ke = peer_ke.filter(|peer_ke| peer_ke.method == key_exchange.method());
        let shared =
            key_exchange.compute_shared_secret(&peer_ke.ok_or(missing)?.data).map_err(|_| {
                InitiatorError::InvalidPayloads("invalid public value in the KE payload")
            })?;
        let updated = sa.schedule.update_keys(&shared);
        updated
            .map_err(|_| InitiatorError::InvalidPolicyOrKeys("failed to derive the IKE SA keys"))?;
        self.send_auth_request(cx, sa)
    }
}

fn begin_key_exchange(
    method: KeyExchangeMethod,
    cx: &mut ExchangeContext<'_>,
) -> Result<PendingKeyExchange, InitiatorError> {
    PendingKeyExchange::new(method, cx.entropy)
        .map_err(|_| InitiatorError::Configuration("the key exchange method is not available"))
}

/// Derives the IKE SA keys from an IKE_SA_INIT response.
///
/// Returns `None` if the response is invalid. The caller then keeps waiting, because an on-path
/// attacker could have forged the response.
fn derive_ike_sa(
    sa_init: &SaInitState,
    config: &Config,
    response: &Payloads,
    header: &Header,
    bytes: &[u8],
) -> Option<Box<IkeSaWithKeys>> {
    let selected = response.security_association.as_ref()?;
    let peer_ke = response.key_exchange.as_ref()?;
    let nonce = response.nonce.as_ref()?;
    let suite = proposal::validate_chosen_proposal(&sa_init.offer, &selected.proposals)?;
    if header.responder_spi.is_zero()
        || suite.method != sa_init.key_exchange.method()
        || peer_ke.method != suite.method
    {
        return None;
    }
    if suite.additional_method.is_some()
        && !response.has_notify(NotifyType::INTERMEDIATE_EXCHANGE_SUPPORTED)
    {
        return None;
    }
    let shared = sa_init.key_exchange.compute_shared_secret(&peer_ke.data).ok()?;
    let init_params = key_schedule::SaInitParams {
        initiator_spi: header.initiator_spi,
        responder_spi: header.responder_spi,
        initiator_nonce: sa_init.nonce.clone(),
        responder_nonce: nonce.0.clone(),
    };
    let schedule = KeySchedule::new(Role::Initiator, suite, init_params, &shared).ok()?;
    let peer = PeerCapabilities {
        fragmentation: config.fragmentation
            && response.has_notify(NotifyType::IKEV2_FRAGMENTATION_SUPPORTED),
        is_getvpn: config.private_extensions && response.has_getvpn_vendor_id(),
        childless: response.has_notify(NotifyType::CHILDLESS_IKEV2_SUPPORTED),
        hashes: response.signature_hashes(),
    };
    let transcript = Transcript { request: sa_init.request.clone(), response: bytes.to_vec() };
    Some(Box::new(IkeSaWithKeys { schedule, transcript, peer }))
}
