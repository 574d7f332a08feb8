//! The key server's side of IKE_SA_INIT: cookies, proposal selection and the first key exchange
//! (RFC 7296 §1.2, §2.6, §2.7).
//!
//! For a rejected request, the key server stores no state and sends at most one notification. A
//! successful response can be larger than its request. To prevent amplification attacks, such
//! responses are resent at a limited rate.

use std::net::SocketAddr;
use std::time::Instant;

use crate::crypto::key_exchange;
use crate::exchange::authentication::{self, Transcript};
use crate::exchange::key_schedule::{KeySchedule, Role, SaInitParams};
use crate::exchange::nat;
use crate::exchange::payloads::Payloads;
use crate::exchange::proposal::{self, ProposalSelectionCriteria};
use crate::wire::message::write_unencrypted;
use crate::wire::nonce::NONCE_LENGTH;
use crate::wire::{
    FieldLocation, Flags, Header, IkeSpi, KeyExchange, Message, Nonce, Notify, NotifyType,
    ParseError, Payload, SecurityAssociation, VendorId,
};

use super::half_open::HalfOpenAdmission;
use super::ike_sa::{IkeSa, PeerInfo};
use super::{ExchangeContext, RejectReason, ReplyPath, Responder};

/// Maximum size of an IKE_SA_INIT request, in bytes. This bounds memory use, because each request
/// is stored until the peer authenticates.
///
/// The limit is more than twice the size of an ML-KEM-1024 key. RFC 7296 §2 recommends accepting at
/// least 3,000 bytes.
const MAX_SA_INIT_LEN: usize = 4096;

impl Responder {
    /// Handles an IKE_SA_INIT request.
    pub(super) fn handle_sa_init(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        reply_path: ReplyPath,
        header: &Header,
        message: &[u8],
    ) {
        if header.message_id != 0 || header.initiator_spi.is_zero() {
            return;
        }
        if let Some(serial) = self.by_sa_init.get(&(reply_path.remote, header.initiator_spi))
            && let Some(sa) = self.sas.get_mut(serial)
            && let Some(response) = sa.retransmit_sa_init_response(cx.now, message)
        {
            return self.queue_datagrams(reply_path, response);
        }
        if let Err(rejection) = self.create_ike_sa(cx, reply_path, header, message) {
            if let Some(notify) = rejection.notify {
                self.send_unencrypted_notify(reply_path, header, notify);
            }
            if let Some(reason) = rejection.reason {
                self.report_rejection(reply_path.remote, None, reason);
            }
        }
    }

    fn create_ike_sa(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        reply_path: ReplyPath,
        header: &Header,
        datagram: &[u8],
    ) -> Result<(), SaInitRejection> {
        if datagram.len() > MAX_SA_INIT_LEN {
            let field = FieldLocation::new("IKE_SA_INIT request", 0);
            let error = field.length_error("at most 4096", datagram.len());
            return Err(SaInitRejection::from_parse_error(error));
        }
        let message = Message::parse(datagram).map_err(SaInitRejection::from_parse_error)?;
        let request = Payloads::group_by_type(message.unencrypted)
            .map_err(SaInitRejection::from_parse_error)?;
        let (Some(offer), Some(peer_ke), Some(nonce)) =
            (&request.security_association, &request.key_exchange, &request.nonce)
        else {
            return Err(SaInitRejection::new_invalid_syntax(RejectReason::InvalidPayloads(
                "IKE_SA_INIT without SA, KE or nonce",
            )));
        };
        self.check_cookie(cx, reply_path, header, &request, &nonce.0)?;
        let evicted = self.check_ike_sa_capacity(cx.now, reply_path.remote)?;

        let criteria = ProposalSelectionCriteria {
            proposals: &self.config.proposals,
            childless: self.config.childless,
            intermediate: request.has_notify(NotifyType::INTERMEDIATE_EXCHANGE_SUPPORTED),
        };
        let (suite, selected) = proposal::select_proposal(&offer.proposals, criteria)
            .ok_or_else(SaInitRejection::new_no_proposal_chosen)?;
        if peer_ke.method != suite.method {
            let selected_method = suite.method.0.to_be_bytes();
            return Err(SaInitRejection::new_retry_response(
                NotifyType::INVALID_KE_PAYLOAD,
                &selected_method,
            ));
        }
        let (public_value, shared) =
            key_exchange::respond_to_key_exchange(suite.method, &peer_ke.data, cx.entropy)
                .map_err(|_| SaInitRejection::new_invalid_syntax(RejectReason::KeyExchange))?;

        let mut local_nonce = vec![0; NONCE_LENGTH];
        cx.entropy.fill(&mut local_nonce);
        let responder_spi = self.generate_spi(cx);
        let init_params = SaInitParams {
            initiator_spi: header.initiator_spi,
            responder_spi,
            initiator_nonce: nonce.0.clone(),
            responder_nonce: local_nonce.clone(),
        };
        let schedule = KeySchedule::new(Role::Responder, suite, init_params, &shared)
            .map_err(|_| SaInitRejection::new_no_proposal_chosen())?;

        let detection =
            nat::detect_nat(header, reply_path.local, reply_path.remote, &request.notifies);
        let peer = PeerInfo {
            fragmentation: request.has_notify(NotifyType::IKEV2_FRAGMENTATION_SUPPORTED),
            is_getvpn: self.config.private_extensions && request.has_getvpn_vendor_id(),
            hashes: request.signature_hashes(),
            behind_nat: detection.peer_behind_nat,
            nat_detected: detection.is_nat_detected(),
        };
        let mut payloads = vec![
            Payload::SecurityAssociation(SecurityAssociation { proposals: vec![selected] }),
            Payload::KeyExchange(KeyExchange { method: suite.method, data: public_value }),
            Payload::Nonce(Nonce(local_nonce)),
        ];
        if request.has_notify(NotifyType::NAT_DETECTION_SOURCE_IP) {
            let spi = header.initiator_spi;
            let local = reply_path.local;
            let remote = reply_path.remote;
            payloads.extend(nat::build_nat_detection_notifications(
                spi,
                responder_spi,
                local,
                remote,
            ));
        }
        if peer.fragmentation {
            payloads.push(Payload::from_notify_type(NotifyType::IKEV2_FRAGMENTATION_SUPPORTED));
        }
        if suite.additional_method.is_some() {
            payloads.push(Payload::from_notify_type(NotifyType::INTERMEDIATE_EXCHANGE_SUPPORTED));
        }
        if self.config.childless {
            payloads.push(Payload::from_notify_type(NotifyType::CHILDLESS_IKEV2_SUPPORTED));
        }
        payloads.push(Payload::Notify(Notify::new_signature_hash_algorithms(
            &authentication::SUPPORTED_SIGNATURE_HASHES,
        )));
        if let Some(credentials) = &self.config.certificate {
            payloads.push(Payload::CertificateRequest(credentials.build_certificate_request()));
        }
        if peer.is_getvpn {
            payloads.push(Payload::VendorId(VendorId::new_getvpn()));
        }
        let response_header = Header { responder_spi, flags: Flags::new(false, true), ..*header };
        let response = write_unencrypted(&response_header, &payloads)
            .map_err(|_| SaInitRejection::new_no_proposal_chosen())?;

        if let Some(oldest) = evicted {
            self.remove_sa(oldest);
        }
        let serial = self.next_serial;
        self.next_serial += 1;
        let transcript = Transcript { request: datagram.to_vec(), response: response.clone() };
        let now = cx.now;
        let config = &self.config;
        let sa = IkeSa::new(now, config, serial, reply_path, peer, schedule, transcript);
        self.half_open.insert(cx.now, reply_path.remote.ip(), serial);
        self.by_spi.insert(responder_spi, serial);
        self.by_sa_init.insert((reply_path.remote, header.initiator_spi), serial);
        self.insert_sa(sa);
        self.queue_datagrams(reply_path, vec![response]);
        Ok(())
    }

    /// Checks the cookie in an IKE_SA_INIT request if the responder is under load. A request
    /// without a valid cookie gets a stateless COOKIE challenge.
    fn check_cookie(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        reply_path: ReplyPath,
        header: &Header,
        request: &Payloads,
        nonce: &[u8],
    ) -> Result<(), SaInitRejection> {
        let remote = reply_path.remote;
        let spi = header.initiator_spi;
        let limits = &self.config.limits;
        if !self.half_open.requires_cookie(remote.ip(), limits) {
            return Ok(());
        }
        self.cookies.rotate_secret_if_expired(cx.now, cx.entropy);
        let received_cookie = request.cookie.as_deref().unwrap_or_default();
        if self.cookies.verify(received_cookie, nonce, remote, spi) {
            return Ok(());
        }
        let cookie = self.cookies.generate(nonce, remote, spi);
        Err(SaInitRejection::new_retry_response(NotifyType::COOKIE, &cookie))
    }

    /// Checks whether there is room for another IKE SA. Returns the half-open SA to drop first, if
    /// any.
    ///
    /// At most `max_registrations` registrations may be in progress. At that limit, a new one must
    /// displace a half-open SA. If one source address uses more than half of the limit, its oldest
    /// SA is dropped. Otherwise an SA is dropped only after a grace period, so that legitimate
    /// members can finish registering.
    ///
    /// If there is no room, the IKE_SA_INIT request is ignored to save work. A later retransmission
    /// can still succeed.
    fn check_ike_sa_capacity(
        &self,
        now: Instant,
        remote: SocketAddr,
    ) -> Result<Option<u64>, SaInitRejection> {
        let limits = &self.config.limits;
        if self.sas.len() >= limits.effective_capacity(limits.max_ike_sas) {
            return Err(SaInitRejection::new_silent_drop(RejectReason::IkeSaLimit));
        }
        let max_half_open = limits.effective_capacity(limits.max_half_open);
        let per_source = limits.max_half_open_per_source;
        match self.half_open.check_capacity(now, remote.ip(), max_half_open, per_source) {
            HalfOpenAdmission::Free if self.in_progress.len() >= limits.max_registrations => {
                let half = (limits.max_registrations / 2).max(1);
                let oldest = self.half_open.find_sa_over_source_limit(half, remote.ip());
                let idle = || self.half_open.find_sa_to_evict_after_grace_period(now, remote.ip());
                let full = || SaInitRejection::new_silent_drop(RejectReason::RegistrationLimit);
                oldest.or_else(idle).map(Some).ok_or_else(full)
            }
            HalfOpenAdmission::Free => Ok(None),
            HalfOpenAdmission::Evict(oldest) => Ok(Some(oldest)),
            HalfOpenAdmission::Full => {
                Err(SaInitRejection::new_silent_drop(RejectReason::HalfOpenLimit))
            }
        }
    }

    fn generate_spi(&self, cx: &mut ExchangeContext<'_>) -> IkeSpi {
        loop {
            let mut bytes = [0; 8];
            cx.entropy.fill(&mut bytes);
            let spi = IkeSpi(bytes);
            if !spi.is_zero() && !self.by_spi.contains_key(&spi) {
                return spi;
            }
        }
    }

    /// Sends an unencrypted response that contains one notification. The response copies the SPIs
    /// from `request`.
    pub(super) fn send_unencrypted_notify(
        &mut self,
        reply_path: ReplyPath,
        request: &Header,
        notify: Notify,
    ) {
        let header = Header { flags: Flags::new(false, true), ..*request };
        if let Ok(response) = write_unencrypted(&header, &[Payload::Notify(notify)]) {
            self.queue_datagrams(reply_path, vec![response]);
        }
    }
}

/// The actions to take for a rejected IKE_SA_INIT request: a notification to send and a reason to
/// log. Both are optional.
struct SaInitRejection {
    notify: Option<Notify>,
    reason: Option<RejectReason>,
}

impl SaInitRejection {
    fn new(notify_type: NotifyType, reason: RejectReason) -> Self {
        Self { notify: Some(Notify::without_data(notify_type)), reason: Some(reason) }
    }

    fn new_no_proposal_chosen() -> Self {
        Self::new(NotifyType::NO_PROPOSAL_CHOSEN, RejectReason::NoProposalChosen)
    }

    /// Creates a rejection that asks the peer to retry IKE_SA_INIT. The rejection is not reported
    /// to the application.
    fn new_retry_response(notify_type: NotifyType, data: &[u8]) -> Self {
        Self { notify: Some(Notify::new(notify_type, data)), reason: None }
    }

    fn new_invalid_syntax(reason: RejectReason) -> Self {
        Self::new(NotifyType::INVALID_SYNTAX, reason)
    }

    fn new_silent_drop(reason: RejectReason) -> Self {
        Self { notify: None, reason: Some(reason) }
    }

    fn from_parse_error(error: ParseError) -> Self {
        Self {
            notify: Some(Notify::from_parse_error(error)),
            reason: Some(RejectReason::Malformed(error)),
        }
    }
}
