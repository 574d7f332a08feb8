//! The key server's side of IKE_SA_INIT: cookies, proposal selection and the first key exchange
//! (RFC 7296 §1.2, §2.6, §2.7).
//!
//! No state is allocated until a request is accepted, and a rejection is a single notification. A
//! successful response can be larger than a crafted request, so its retransmissions are
//! rate-limited to prevent amplification.

use std::net::SocketAddr;
use std::time::Instant;

use crate::crypto::key_exchange;
use crate::exchange::authentication::{self, Transcript};
use crate::exchange::key_schedule::{KeySchedule, Opening, Role};
use crate::exchange::nat;
use crate::exchange::payloads::Payloads;
use crate::exchange::proposal::{self, Acceptance};
use crate::wire::message::write_clear;
use crate::wire::nonce::NONCE_LENGTH;
use crate::wire::{
    Field, Flags, Header, IkeSpi, KeyExchange, Message, Nonce, Notify, NotifyType, ParseError,
    Payload, SecurityAssociation, VendorId,
};

use super::half_open::Room;
use super::ike_sa::{IkeSa, Peer};
use super::{Arrival, RejectReason, Responder, Turn};

/// Maximum size in bytes of an IKE_SA_INIT request, which is stored until the peer authenticates.
/// This is more than twice the size of an ML-KEM-1024 key. RFC 7296 §2 recommends supporting 3,000
/// bytes.
const LONGEST_REQUEST: usize = 4096;

impl Responder {
    /// Handles an IKE_SA_INIT request.
    pub(super) fn handle_opening(
        &mut self,
        turn: &mut Turn<'_>,
        arrival: Arrival,
        header: &Header,
        message: &[u8],
    ) {
        if header.message_id != 0 || header.initiator_spi.is_zero() {
            return;
        }
        if let Some(serial) = self.by_opening.get(&(arrival.remote, header.initiator_spi))
            && let Some(sa) = self.sas.get_mut(serial)
            && let Some(answer) = sa.repeated_opening(turn.now, message)
        {
            return self.transmit(arrival, answer);
        }
        if let Err(refused) = self.open_ike_sa(turn, arrival, header, message) {
            if let Some(notify) = refused.notify {
                self.answer_in_clear(arrival, header, notify);
            }
            if let Some(reason) = refused.reason {
                self.report(arrival.remote, None, reason);
            }
        }
    }

    fn open_ike_sa(
        &mut self,
        turn: &mut Turn<'_>,
        arrival: Arrival,
        header: &Header,
        datagram: &[u8],
    ) -> Result<(), Refused> {
        if datagram.len() > LONGEST_REQUEST {
            let field = Field::at("IKE_SA_INIT request", 0);
            let error = field.wrong_length("at most 4096", datagram.len());
            return Err(Refused::malformed(error));
        }
        let message = Message::parse(datagram).map_err(Refused::malformed)?;
        let request = Payloads::sort(message.clear).map_err(Refused::malformed)?;
        let (Some(offer), Some(theirs), Some(nonce)) = (
            &request.security_association,
            &request.key_exchange,
            &request.nonce,
        ) else {
            return Err(Refused::invalid_syntax(RejectReason::PayloadSet(
                "IKE_SA_INIT without SA, KE or nonce",
            )));
        };
        self.check_cookie(turn, arrival, header, &request, &nonce.0)?;
        let evicted = self.make_room(turn.now, arrival.remote)?;

        let acceptance = Acceptance {
            proposals: &self.config.proposals,
            childless: self.config.childless,
            intermediate: request.has_notify(NotifyType::INTERMEDIATE_EXCHANGE_SUPPORTED),
        };
        let (suite, answer) =
            proposal::choose(&offer.proposals, acceptance).ok_or_else(Refused::no_proposal)?;
        if theirs.method != suite.method {
            let wanted = suite.method.0.to_be_bytes();
            return Err(Refused::retry(NotifyType::INVALID_KE_PAYLOAD, &wanted));
        }
        let (public_value, shared) =
            key_exchange::respond(suite.method, &theirs.data, turn.entropy)
                .map_err(|_| Refused::invalid_syntax(RejectReason::KeyExchange))?;

        let mut own_nonce = vec![0; NONCE_LENGTH];
        turn.entropy.fill(&mut own_nonce);
        let responder_spi = self.fresh_spi(turn);
        let opening = Opening {
            initiator_spi: header.initiator_spi,
            responder_spi,
            initiator_nonce: nonce.0.clone(),
            responder_nonce: own_nonce.clone(),
        };
        let schedule = KeySchedule::new(Role::Responder, suite, opening, &shared)
            .map_err(|_| Refused::no_proposal())?;

        let found = nat::detect(header, arrival.local, arrival.remote, &request.notifies);
        let peer = Peer {
            fragmentation: request.has_notify(NotifyType::IKEV2_FRAGMENTATION_SUPPORTED),
            ours: self.config.private_extensions && request.is_ours(),
            hashes: request.hashes(),
            behind_nat: found.peer,
            nat: found.any(),
        };
        let mut payloads = vec![
            Payload::SecurityAssociation(SecurityAssociation {
                proposals: vec![answer],
            }),
            Payload::KeyExchange(KeyExchange {
                method: suite.method,
                data: public_value,
            }),
            Payload::Nonce(Nonce(own_nonce)),
        ];
        if request.has_notify(NotifyType::NAT_DETECTION_SOURCE_IP) {
            let (spi, local, remote) = (header.initiator_spi, arrival.local, arrival.remote);
            payloads.extend(nat::notifications(spi, responder_spi, local, remote));
        }
        if peer.fragmentation {
            payloads.push(Payload::notification(
                NotifyType::IKEV2_FRAGMENTATION_SUPPORTED,
            ));
        }
        if suite.additional.is_some() {
            payloads.push(Payload::notification(
                NotifyType::INTERMEDIATE_EXCHANGE_SUPPORTED,
            ));
        }
        if self.config.childless {
            payloads.push(Payload::notification(NotifyType::CHILDLESS_IKEV2_SUPPORTED));
        }
        payloads.push(Payload::Notify(Notify::signature_hash_algorithms(
            &authentication::VERIFIABLE_HASHES,
        )));
        if let Some(credentials) = &self.config.certificate {
            payloads.push(Payload::CertificateRequest(
                credentials.certificate_request(),
            ));
        }
        if peer.ours {
            payloads.push(Payload::VendorId(VendorId::ours()));
        }
        let response_header = Header {
            responder_spi,
            flags: Flags::new(false, true),
            ..*header
        };
        let response =
            write_clear(&response_header, &payloads).map_err(|_| Refused::no_proposal())?;

        if let Some(oldest) = evicted {
            self.forget(oldest);
        }
        let serial = self.next_serial;
        self.next_serial += 1;
        let transcript = Transcript {
            request: datagram.to_vec(),
            response: response.clone(),
        };
        let (now, config) = (turn.now, &self.config);
        let sa = IkeSa::new(now, config, serial, arrival, peer, schedule, transcript);
        self.half_open.insert(turn.now, arrival.remote.ip(), serial);
        self.by_spi.insert(responder_spi, serial);
        self.by_opening
            .insert((arrival.remote, header.initiator_spi), serial);
        self.put(sa);
        self.transmit(arrival, vec![response]);
        Ok(())
    }

    /// Requires a valid cookie when under load. The response contains only the cookie, and no state
    /// is allocated.
    fn check_cookie(
        &mut self,
        turn: &mut Turn<'_>,
        arrival: Arrival,
        header: &Header,
        request: &Payloads,
        nonce: &[u8],
    ) -> Result<(), Refused> {
        let (remote, spi) = (arrival.remote, header.initiator_spi);
        let limits = &self.config.limits;
        if !self.half_open.wants_cookie(remote.ip(), limits) {
            return Ok(());
        }
        self.cookies.rotate(turn.now, turn.entropy);
        let shown = request.cookie.as_deref().unwrap_or_default();
        if self.cookies.accepts(shown, nonce, remote, spi) {
            return Ok(());
        }
        let cookie = self.cookies.bake(nonce, remote, spi);
        Err(Refused::retry(NotifyType::COOKIE, &cookie))
    }

    /// Checks whether another IKE SA can be admitted, and returns the SA to evict for it, if any.
    ///
    /// Without capacity the request is dropped silently, which is cheapest. A retransmission
    /// succeeds once capacity is free. At the registration limit, a source that holds more than
    /// half of the slots loses its oldest SA. Otherwise only stalled SAs are evicted, so that a
    /// burst of legitimate members can still finish.
    fn make_room(&self, now: Instant, remote: SocketAddr) -> Result<Option<u64>, Refused> {
        let limits = &self.config.limits;
        if self.sas.len() >= limits.share(limits.ike_sas) {
            return Err(Refused::silent(RejectReason::IkeSaLimit));
        }
        let (most, per_source) = (limits.share(limits.half_open), limits.half_open_per_source);
        match self.half_open.room(now, remote.ip(), most, per_source) {
            Room::Free if self.under_way.len() >= limits.registrations => {
                let half = (limits.registrations / 2).max(1);
                let oldest = self.half_open.oldest_beyond(half, remote.ip());
                let idle = || self.half_open.idle_of_busiest(now, remote.ip());
                let full = || Refused::silent(RejectReason::RegistrationLimit);
                oldest.or_else(idle).map(Some).ok_or_else(full)
            }
            Room::Free => Ok(None),
            Room::Evict(oldest) => Ok(Some(oldest)),
            Room::Full => Err(Refused::silent(RejectReason::HalfOpenLimit)),
        }
    }

    fn fresh_spi(&self, turn: &mut Turn<'_>) -> IkeSpi {
        loop {
            let mut octets = [0; 8];
            turn.entropy.fill(&mut octets);
            let spi = IkeSpi(octets);
            if !spi.is_zero() && !self.by_spi.contains_key(&spi) {
                return spi;
            }
        }
    }

    /// Sends an unencrypted response with one notification and the request's SPIs.
    pub(super) fn answer_in_clear(&mut self, arrival: Arrival, request: &Header, notify: Notify) {
        let header = Header {
            flags: Flags::new(false, true),
            ..*request
        };
        if let Ok(answer) = write_clear(&header, &[Payload::Notify(notify)]) {
            self.transmit(arrival, vec![answer]);
        }
    }
}

/// The rejection of an IKE_SA_INIT request: an optional notification to send and an optional reason
/// to report.
struct Refused {
    notify: Option<Notify>,
    reason: Option<RejectReason>,
}

impl Refused {
    fn new(notify_type: NotifyType, reason: RejectReason) -> Self {
        Self {
            notify: Some(Notify::empty(notify_type)),
            reason: Some(reason),
        }
    }

    fn no_proposal() -> Self {
        Self::new(
            NotifyType::NO_PROPOSAL_CHOSEN,
            RejectReason::NoProposalChosen,
        )
    }

    /// Creates a rejection that instructs the peer to retry. It is not reported to the caller.
    fn retry(notify_type: NotifyType, data: &[u8]) -> Self {
        Self {
            notify: Some(Notify::new(notify_type, data)),
            reason: None,
        }
    }

    fn invalid_syntax(reason: RejectReason) -> Self {
        Self::new(NotifyType::INVALID_SYNTAX, reason)
    }

    fn silent(reason: RejectReason) -> Self {
        Self {
            notify: None,
            reason: Some(reason),
        }
    }

    fn malformed(error: ParseError) -> Self {
        Self {
            notify: Some(Notify::malformed(error)),
            reason: Some(RejectReason::Malformed(error)),
        }
    }
}
