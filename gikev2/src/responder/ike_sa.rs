//! The key server's per-IKE-SA data: state, Message ID window and cached response.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::crypto::certificate::PeerCertificate;
use crate::crypto::digest::sha256;
use crate::exchange::authentication::Transcript;
use crate::exchange::datagram::ReplyPath;
use crate::exchange::key_schedule::{KeySchedule, Role};
use crate::exchange::message_id::{MessageIdCounter, ReceiveWindow};
use crate::exchange::protect::{self, MIN_FRAGMENT_SIZE};
use crate::exchange::reassembly::ReassemblyBuffer;
use crate::exchange::retransmit::PendingExchange;
use crate::wire::payload::PayloadChain;
use crate::wire::{
    ExchangeType, Flags, GroupSecurityAssociation, HashAlgorithmId, Header, Identification, IkeSpi,
    KeyExchangeMethod, Message, Payload, PayloadType, WriteError,
};

use super::Config;

/// The state of an IKE SA. Each state allows certain request types and silently drops the rest.
pub(super) enum State {
    /// IKE_SA_INIT is complete. Waiting for the additional key exchange.
    KeyExchange(KeyExchangeMethod),
    /// The keys are established. Waiting for the peer to authenticate.
    Authentication,
    /// The peer is authenticated. Waiting for the caller to accept or reject its registration.
    AwaitingDecision(Box<PendingRegistration>),
    /// Authenticated and idle.
    Established,
    /// A Delete request was sent to the peer.
    Closing,
    /// The IKE SA is closed, and only responds to retransmissions of the last request.
    Closed,
}

/// A registration that is waiting for the caller's decision.
pub(super) struct PendingRegistration {
    /// The header of the GSA_AUTH or GSA_REGISTRATION request.
    pub(super) request: Header,
    /// The IDr, CERT and AUTH payloads that start a GSA_AUTH response.
    pub(super) auth_payloads: Vec<Payload>,
    /// Whether the member acknowledges rekeys. If so, the response must assign a registration ID,
    /// which identifies the member in its acknowledgements.
    pub(super) supports_rekey_acks: bool,
}

impl State {
    /// Returns whether a request of type `exchange` is allowed in this state.
    pub(super) fn allows_exchange(
        &self,
        exchange: ExchangeType,
        key_wrap: bool,
        childless: bool,
    ) -> bool {
        match self {
            Self::KeyExchange(_) => exchange == ExchangeType::IKE_INTERMEDIATE,
            Self::Authentication => match exchange {
                ExchangeType::GSA_AUTH => key_wrap,
                ExchangeType::IKE_AUTH => childless,
                _ => false,
            },
            Self::Established => match exchange {
                ExchangeType::GSA_REGISTRATION => key_wrap,
                ExchangeType::INFORMATIONAL | ExchangeType::CREATE_CHILD_SA => true,
                _ => false,
            },
            Self::Closing => exchange == ExchangeType::INFORMATIONAL,
            Self::AwaitingDecision(_) | Self::Closed => false,
        }
    }

    /// Returns whether the peer has yet to authenticate.
    pub(super) fn is_half_open(&self) -> bool {
        matches!(self, Self::KeyExchange(_) | Self::Authentication)
    }

    /// Returns whether the peer's registration is still in progress.
    pub(super) fn is_registering(&self) -> bool {
        self.is_half_open() || matches!(self, Self::AwaitingDecision(_))
    }
}

/// The peer's capabilities and NAT status, learned in IKE_SA_INIT.
pub(super) struct PeerInfo {
    /// Whether the peer supports IKE fragmentation.
    pub(super) fragmentation: bool,
    /// Whether the peer supports the getvpn private extensions.
    pub(super) is_getvpn: bool,
    /// The signature hash algorithms that the peer supports.
    pub(super) hashes: Vec<HashAlgorithmId>,
    /// Whether the peer is behind a NAT.
    pub(super) behind_nat: bool,
    /// Whether either endpoint is behind a NAT.
    pub(super) nat_detected: bool,
}

impl PeerInfo {
    /// Builds the GSA payload for this peer. Omits getvpn-specific attributes if the peer is a
    /// third-party implementation.
    pub(super) fn build_gsa_payload(&self, gsa: GroupSecurityAssociation) -> Payload {
        Payload::GroupSecurityAssociation(if self.is_getvpn {
            gsa
        } else {
            gsa.without_private_attributes()
        })
    }
}

/// The last response sent, cached for retransmitted requests.
struct CachedResponse {
    message_id: u32,
    datagrams: Vec<Vec<u8>>,
    /// A copy of this response in minimum-size fragments, for a low path MTU. Empty if the response
    /// is already small enough.
    small_fragments: Vec<Vec<u8>>,
    /// The time of the last retransmission.
    retransmitted_at: Option<Instant>,
}

impl CachedResponse {
    /// Returns the cached response's datagrams, or an empty list if they were resent too recently.
    /// If a datagram exceeds `size` bytes, returns the response in minimum-size fragments instead.
    fn prepare_retransmission(&mut self, now: Instant, size: usize) -> Vec<Vec<u8>> {
        if self.retransmitted_at.is_some_and(|last| now < last + MIN_RETRANSMIT_INTERVAL) {
            return Vec::new();
        }
        self.retransmitted_at = Some(now);
        let fits = self.datagrams.iter().all(|datagram| datagram.len() <= size);
        if fits || self.small_fragments.is_empty() {
            self.datagrams.clone()
        } else {
            self.small_fragments.clone()
        }
    }
}

/// Minimum interval between retransmissions of a response.
const MIN_RETRANSMIT_INTERVAL: Duration = Duration::from_millis(100);

/// An IKE SA on the key server.
pub(super) struct IkeSa {
    pub(super) serial: u64,
    pub(super) initiator_spi: IkeSpi,
    pub(super) responder_spi: IkeSpi,
    /// The source address of the IKE_SA_INIT request, used for the per-source half-open limit.
    pub(super) source: SocketAddr,
    pub(super) reply_path: ReplyPath,
    pub(super) peer: PeerInfo,
    pub(super) schedule: KeySchedule,
    /// The IKE_SA_INIT messages, cleared after authentication.
    pub(super) transcript: Transcript,
    pub(super) state: State,
    pub(super) identity: Option<Identification>,
    pub(super) certificate: Option<PeerCertificate>,
    pub(super) window: ReceiveWindow,
    pub(super) reassembly: ReassemblyBuffer,
    pub(super) request_ids: MessageIdCounter,
    /// The key server's in-flight request, if any.
    pub(super) pending_exchange: Option<PendingExchange>,
    /// Whether to delete the IKE SA once the in-flight request completes.
    pub(super) close_after_response: bool,
    /// The time at which the current state times out.
    pub(super) deadline: Instant,
    /// The earliest time at which this SA may be closed as idle, if the application has set one.
    keep_open_until: Option<Instant>,
    /// The deadline currently registered in the responder's timer queue.
    pub(super) timer: Option<Instant>,
    pub(super) fragment_size: usize,
    last_request: Option<(u32, [u8; 32])>,
    cached_response: Option<CachedResponse>,
}

impl IkeSa {
    /// Creates an IKE SA that has just completed IKE_SA_INIT.
    pub(super) fn new(
        now: Instant,
        config: &Config,
        serial: u64,
        reply_path: ReplyPath,
        peer: PeerInfo,
        schedule: KeySchedule,
        transcript: Transcript,
    ) -> Self {
        let additional = schedule.suite().additional_method;
        let last_request = Some((0, sha256(&[&transcript.request])));
        let cached_response = Some(CachedResponse {
            message_id: 0,
            datagrams: vec![transcript.response.clone()],
            small_fragments: Vec::new(),
            retransmitted_at: None,
        });
        Self {
            serial,
            initiator_spi: schedule.init_params().initiator_spi,
            responder_spi: schedule.init_params().responder_spi,
            source: reply_path.remote,
            reply_path,
            peer,
            schedule,
            transcript,
            state: additional.map_or(State::Authentication, State::KeyExchange),
            identity: None,
            certificate: None,
            window: ReceiveWindow::starting_at(1),
            reassembly: ReassemblyBuffer::default(),
            request_ids: MessageIdCounter::default(),
            pending_exchange: None,
            close_after_response: false,
            deadline: now + config.limits.half_open_lifetime,
            keep_open_until: None,
            timer: None,
            fragment_size: config.fragment_size,
            last_request,
            cached_response,
        }
    }

    /// Sets the time at which this SA times out as idle. The deadline is never set earlier than
    /// `self.keep_open_until`.
    pub(super) fn set_idle_deadline(&mut self, deadline: Instant) {
        self.deadline = self.keep_open_until.map_or(deadline, |kept| kept.max(deadline));
    }

    /// Prevents this SA from timing out as idle before `deadline`. Later exchanges cannot shorten
    /// this period.
    pub(super) fn keep_open_until(&mut self, deadline: Instant) {
        self.keep_open_until = self.keep_open_until.max(Some(deadline));
        self.deadline = self.deadline.max(deadline);
    }

    /// Records the hash of an unfragmented request or first fragment, to recognize retransmissions.
    pub(super) fn record_request_hash(&mut self, message: &Message<'_>, datagram: &[u8]) {
        if protect::is_unfragmented_or_first_fragment(message) {
            self.last_request = Some((message.header.message_id, sha256(&[datagram])));
        }
        self.update_fragment_size(message, datagram);
    }

    /// Lowers the response fragment size to match an authenticated request. Small request fragments
    /// suggest that the peer has detected a low path MTU.
    fn update_fragment_size(&mut self, message: &Message<'_>, datagram: &[u8]) {
        if let Some(size) = protect::response_fragment_size(message, datagram) {
            self.fragment_size = self.fragment_size.min(size);
        }
    }

    /// Returns the cached response if `datagram` is a retransmission of the last request. The
    /// datagram must be identical to the original or have a valid ICV.
    ///
    /// Responses are larger than requests, so an attacker could use them for traffic amplification.
    /// They are therefore resent at a limited rate, and only to the original IP address.
    ///
    /// The address restriction also applies to peers behind a NAT, because any peer can pretend to
    /// be behind one. Such a peer could otherwise register from an authorized address, then have
    /// the response resent to an unauthorized address.
    pub(super) fn retransmit_response(
        &mut self,
        now: Instant,
        remote: SocketAddr,
        message: &Message<'_>,
        datagram: &[u8],
    ) -> Vec<Vec<u8>> {
        let message_id = message.header.message_id;
        let is_identical = self.last_request == Some((message_id, sha256(&[datagram])));
        let is_retransmission = protect::is_unfragmented_or_first_fragment(message)
            && remote.ip() == self.reply_path.remote.ip()
            && (is_identical || self.schedule.has_valid_icv(message));
        if !is_retransmission {
            return Vec::new();
        }
        self.update_fragment_size(message, datagram);
        match &mut self.cached_response {
            Some(cached_response) if cached_response.message_id == message_id => {
                cached_response.prepare_retransmission(now, self.fragment_size)
            }
            _ => Vec::new(),
        }
    }

    /// Returns the cached IKE_SA_INIT response if `datagram` is a retransmitted IKE_SA_INIT
    /// request. Returns an empty list if the response was resent too recently. Returns `None` for
    /// any other datagram, or once a later exchange has started.
    pub(super) fn retransmit_sa_init_response(
        &mut self,
        now: Instant,
        datagram: &[u8],
    ) -> Option<Vec<Vec<u8>>> {
        let is_retransmission = self.last_request == Some((0, sha256(&[datagram])));
        let cached_response = self.cached_response.as_mut();
        cached_response
            .filter(|cached_response| is_retransmission && cached_response.message_id == 0)
            .map(|cached_response| cached_response.prepare_retransmission(now, self.fragment_size))
    }

    fn build_header(&self, exchange: ExchangeType, response: bool, message_id: u32) -> Header {
        Header {
            initiator_spi: self.initiator_spi,
            responder_spi: self.responder_spi,
            next_payload: PayloadType::ENCRYPTED,
            exchange,
            flags: Flags::new(false, response),
            message_id,
        }
    }

    /// Encrypts and caches the response to `request`. Returns its datagrams without the non-ESP
    /// marker.
    pub(super) fn seal_response(
        &mut self,
        request: &Header,
        payloads: &[Payload],
    ) -> Result<Vec<Vec<u8>>, WriteError> {
        let exchange = request.exchange;
        let message_id = request.message_id;
        let chain = PayloadChain::write(payloads)?;
        let header = self.build_header(exchange, true, message_id);
        if exchange == ExchangeType::IKE_INTERMEDIATE {
            self.schedule.update_intermediate_mac(Role::Responder, &header, 0, &chain)?;
        }
        let fragment_size = self.peer.fragmentation.then_some(self.fragment_size);
        let datagrams = self.schedule.seal(&header, &chain, fragment_size)?;
        let is_short = |datagram: &Vec<u8>| datagram.len() <= MIN_FRAGMENT_SIZE;
        let small_fragments = if self.peer.fragmentation && !datagrams.iter().all(is_short) {
            // If the path MTU is low, the response may have to be resent in small fragments.
            // Encrypt and cache those fragments now. At retransmission time, the plaintext is no
            // longer available and the keys may have changed.
            self.schedule.seal_small_fragments(&header, &chain, &datagrams)
        } else {
            Vec::new()
        };
        self.cached_response = Some(CachedResponse {
            message_id,
            datagrams: datagrams.clone(),
            small_fragments,
            retransmitted_at: None,
        });
        Ok(datagrams)
    }

    /// Encrypts a request to the peer and returns its Message ID and datagrams.
    pub(super) fn seal_request(
        &mut self,
        exchange: ExchangeType,
        payloads: &[Payload],
    ) -> Option<(u32, Vec<Vec<u8>>)> {
        let message_id = self.request_ids.allocate()?;
        let chain = PayloadChain::write(payloads).ok()?;
        let header = self.build_header(exchange, false, message_id);
        let fragment_size = self.peer.fragmentation.then_some(self.fragment_size);
        let datagrams = self.schedule.seal(&header, &chain, fragment_size).ok()?;
        Some((message_id, datagrams))
    }

    /// Updates the address and port for replies to match a new, authenticated request. Always
    /// accepts a port change, such as the switch to 4500. Accepts an address change only if a NAT
    /// was detected (RFC 7296 §2.23).
    pub(super) fn update_reply_path(&mut self, reply_path: ReplyPath) {
        if reply_path.remote.ip() == self.reply_path.remote.ip() || self.peer.nat_detected {
            self.reply_path = reply_path;
        }
    }

    /// Returns the time at which this SA's next timer expires. The SA has a timer for its current
    /// state, one for retransmission and one for reassembly.
    pub(super) fn next_timeout(&self) -> Instant {
        let mut next = self.deadline;
        if let Some(pending) = &self.pending_exchange {
            next = next.min(pending.outstanding.deadline());
        }
        if let Some(deadline) = self.reassembly.deadline() {
            next = next.min(deadline);
        }
        next
    }
}
