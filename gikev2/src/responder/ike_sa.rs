//! The key server's per-IKE-SA data: state, Message ID window and cached response.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::crypto::certificate::PeerCertificate;
use crate::crypto::digest::sha256;
use crate::exchange::authentication::Transcript;
use crate::exchange::datagram::Arrival;
use crate::exchange::key_schedule::{KeySchedule, Role};
use crate::exchange::message_id::{ReceiveWindow, SendCounter};
use crate::exchange::protect::{self, SMALLEST_FRAGMENT_SIZE};
use crate::exchange::reassembly::Reassembly;
use crate::exchange::retransmit::Asked;
use crate::wire::payload::Chain;
use crate::wire::{
    ExchangeType, Flags, GroupSecurityAssociation, HashAlgorithmId, Header, Identification, IkeSpi,
    KeyExchangeMethod, Message, Payload, PayloadType, WriteError,
};

use super::Config;

/// The state of an IKE SA. Requests that the current state does not allow are dropped silently.
pub(super) enum State {
    /// IKE_SA_INIT is complete. Waiting for the additional key exchange.
    KeyExchange(KeyExchangeMethod),
    /// The keys are established. Waiting for the peer to authenticate.
    Authentication,
    /// The peer is authenticated. Waiting for the caller to accept or reject its registration.
    Deciding(Box<Deciding>),
    /// Authenticated and idle.
    Established,
    /// A Delete request was sent to the peer.
    Closing,
    /// The IKE SA is closed, and only responds to retransmissions of the last request.
    Over,
}

/// A registration that is waiting for the caller's decision.
pub(super) struct Deciding {
    /// The header of the GSA_AUTH or GSA_REGISTRATION request.
    pub(super) request: Header,
    /// The IDr, CERT and AUTH payloads that start a GSA_AUTH response.
    pub(super) proof: Vec<Payload>,
    /// Whether the member acknowledges rekeys, and so needs the registration ID in the response.
    pub(super) acknowledges: bool,
}

impl State {
    /// Returns whether a request of type `exchange` is allowed in this state.
    pub(super) fn allows(&self, exchange: ExchangeType, key_wrap: bool, childless: bool) -> bool {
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
            Self::Deciding(_) | Self::Over => false,
        }
    }

    /// Returns whether the peer has yet to authenticate.
    pub(super) fn is_half_open(&self) -> bool {
        matches!(self, Self::KeyExchange(_) | Self::Authentication)
    }

    /// Returns whether the peer's registration is still in progress.
    pub(super) fn is_under_way(&self) -> bool {
        self.is_half_open() || matches!(self, Self::Deciding(_))
    }
}

/// The peer's capabilities and NAT status, learned in IKE_SA_INIT.
pub(super) struct Peer {
    /// Whether the peer supports IKE fragmentation.
    pub(super) fragmentation: bool,
    /// Whether the peer supports the getvpn private extensions.
    pub(super) ours: bool,
    /// The signature hash algorithms that the peer supports.
    pub(super) hashes: Vec<HashAlgorithmId>,
    /// Whether the peer is behind a NAT.
    pub(super) behind_nat: bool,
    /// Whether either endpoint is behind a NAT.
    pub(super) nat: bool,
}

impl Peer {
    /// Builds the GSA payload for this peer, omitting private attributes for third-party peers.
    pub(super) fn policy(&self, gsa: GroupSecurityAssociation) -> Payload {
        Payload::GroupSecurityAssociation(if self.ours {
            gsa
        } else {
            gsa.without_private_attributes()
        })
    }
}

/// The last response sent, cached for retransmitted requests.
struct Answered {
    message_id: u32,
    datagrams: Vec<Vec<u8>>,
    /// The same response in minimum-size fragments, or empty if it is already small enough.
    small: Vec<Vec<u8>>,
    /// The time of the last retransmission.
    repeated: Option<Instant>,
}

impl Answered {
    /// Returns the datagrams to retransmit, using the small fragments if the originals exceed
    /// `size` bytes. Returns an empty list when rate-limited.
    fn repeat(&mut self, now: Instant, size: usize) -> Vec<Vec<u8>> {
        if self
            .repeated
            .is_some_and(|last| now < last + REPETITION_PAUSE)
        {
            return Vec::new();
        }
        self.repeated = Some(now);
        let fits = self.datagrams.iter().all(|datagram| datagram.len() <= size);
        if fits || self.small.is_empty() {
            self.datagrams.clone()
        } else {
            self.small.clone()
        }
    }
}

/// Minimum interval between retransmissions of a response.
const REPETITION_PAUSE: Duration = Duration::from_millis(100);

/// An IKE SA on the key server.
pub(super) struct IkeSa {
    pub(super) serial: u64,
    pub(super) initiator_spi: IkeSpi,
    pub(super) responder_spi: IkeSpi,
    /// The source address of the IKE_SA_INIT request, used for the per-source half-open limit.
    pub(super) source: SocketAddr,
    pub(super) arrival: Arrival,
    pub(super) peer: Peer,
    pub(super) schedule: KeySchedule,
    /// The IKE_SA_INIT messages, cleared after authentication.
    pub(super) transcript: Transcript,
    pub(super) state: State,
    pub(super) identity: Option<Identification>,
    pub(super) certificate: Option<PeerCertificate>,
    pub(super) window: ReceiveWindow,
    pub(super) reassembly: Reassembly,
    pub(super) own_requests: SendCounter,
    /// The key server's in-flight request, if any.
    pub(super) asked: Option<Asked>,
    /// Whether to delete the IKE SA once the in-flight request completes.
    pub(super) close_when_answered: bool,
    /// The time at which the current state times out.
    pub(super) deadline: Instant,
    /// The time until which the caller requested that the SA stay open, even if idle.
    kept_until: Option<Instant>,
    /// The deadline currently registered in the responder's timer queue.
    pub(super) timer: Option<Instant>,
    pub(super) fragment_size: usize,
    last_request: Option<(u32, [u8; 32])>,
    answered: Option<Answered>,
}

impl IkeSa {
    /// Creates an IKE SA that has just completed IKE_SA_INIT.
    pub(super) fn new(
        now: Instant,
        config: &Config,
        serial: u64,
        arrival: Arrival,
        peer: Peer,
        schedule: KeySchedule,
        transcript: Transcript,
    ) -> Self {
        let additional = schedule.suite().additional;
        let last_request = Some((0, sha256(&[&transcript.request])));
        let answered = Some(Answered {
            message_id: 0,
            datagrams: vec![transcript.response.clone()],
            small: Vec::new(),
            repeated: None,
        });
        Self {
            serial,
            initiator_spi: schedule.opening().initiator_spi,
            responder_spi: schedule.opening().responder_spi,
            source: arrival.remote,
            arrival,
            peer,
            schedule,
            transcript,
            state: additional.map_or(State::Authentication, State::KeyExchange),
            identity: None,
            certificate: None,
            window: ReceiveWindow::starting_at(1),
            reassembly: Reassembly::default(),
            own_requests: SendCounter::default(),
            asked: None,
            close_when_answered: false,
            deadline: now + config.limits.half_open_lifetime,
            kept_until: None,
            timer: None,
            fragment_size: config.fragment_size,
            last_request,
            answered,
        }
    }

    /// Sets the idle timeout to `deadline`, or to `keep_open_until` if that is later.
    pub(super) fn idle_until(&mut self, end: Instant) {
        self.deadline = self.kept_until.map_or(end, |kept| kept.max(end));
    }

    /// Keeps the SA open until at least `deadline`, even if later exchanges reset the idle timeout.
    pub(super) fn keep_until(&mut self, end: Instant) {
        self.kept_until = self.kept_until.max(Some(end));
        self.deadline = self.deadline.max(end);
    }

    /// Records the hash of an unfragmented request or first fragment, to recognize retransmissions.
    pub(super) fn remember_request(&mut self, message: &Message<'_>, datagram: &[u8]) {
        if protect::asks_for_answer(message) {
            self.last_request = Some((message.header.message_id, sha256(&[datagram])));
        }
        self.fit(message, datagram);
    }

    /// Lowers the response fragment size to that of an authentic request, because the peer may know
    /// that the path drops larger packets.
    fn fit(&mut self, message: &Message<'_>, datagram: &[u8]) {
        if let Some(size) = protect::size_asked_for(message, datagram) {
            self.fragment_size = self.fragment_size.min(size);
        }
    }

    /// Returns the cached response if `datagram` is a retransmission of the last request. A copy
    /// that is not byte-identical must have a valid ICV.
    ///
    /// An attacker can replay a request from any address, and responses are larger than requests.
    /// To prevent amplification, retransmissions are rate-limited and only sent to the original IP
    /// address. This also applies behind a NAT. Otherwise a peer could claim a NAT and have a
    /// response for an authorized address resent to an unauthorized address.
    pub(super) fn repeated_answer(
        &mut self,
        now: Instant,
        remote: SocketAddr,
        message: &Message<'_>,
        datagram: &[u8],
    ) -> Vec<Vec<u8>> {
        let message_id = message.header.message_id;
        let known = self.last_request == Some((message_id, sha256(&[datagram])));
        let credible = protect::asks_for_answer(message)
            && remote.ip() == self.arrival.remote.ip()
            && (known || self.schedule.verifies(message));
        if !credible {
            return Vec::new();
        }
        self.fit(message, datagram);
        match &mut self.answered {
            Some(answered) if answered.message_id == message_id => {
                answered.repeat(now, self.fragment_size)
            }
            _ => Vec::new(),
        }
    }

    /// Returns the cached IKE_SA_INIT response if `datagram` retransmits that request and no later
    /// request has arrived. The list is empty when rate-limited.
    pub(super) fn repeated_opening(
        &mut self,
        now: Instant,
        datagram: &[u8],
    ) -> Option<Vec<Vec<u8>>> {
        let repeats = self.last_request == Some((0, sha256(&[datagram])));
        let answered = self.answered.as_mut();
        answered
            .filter(|answered| repeats && answered.message_id == 0)
            .map(|answered| answered.repeat(now, self.fragment_size))
    }

    fn header(&self, exchange: ExchangeType, response: bool, message_id: u32) -> Header {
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
    pub(super) fn answer(
        &mut self,
        request: &Header,
        payloads: &[Payload],
    ) -> Result<Vec<Vec<u8>>, WriteError> {
        let (exchange, message_id) = (request.exchange, request.message_id);
        let chain = Chain::write(payloads)?;
        let header = self.header(exchange, true, message_id);
        if exchange == ExchangeType::IKE_INTERMEDIATE {
            self.schedule.fold(Role::Responder, &header, 0, &chain)?;
        }
        let fragment_size = self.peer.fragmentation.then_some(self.fragment_size);
        let datagrams = self.schedule.seal(&header, &chain, fragment_size)?;
        let is_short = |datagram: &Vec<u8>| datagram.len() <= SMALLEST_FRAGMENT_SIZE;
        let small = if self.peer.fragmentation && !datagrams.iter().all(is_short) {
            // Encrypt the small fragments now, because the keys may change and the plaintext is not
            // kept.
            self.schedule.seal_small(&header, &chain, &datagrams)
        } else {
            Vec::new()
        };
        self.answered = Some(Answered {
            message_id,
            datagrams: datagrams.clone(),
            small,
            repeated: None,
        });
        Ok(datagrams)
    }

    /// Encrypts a request to the peer and returns its Message ID and datagrams.
    pub(super) fn request(
        &mut self,
        exchange: ExchangeType,
        payloads: &[Payload],
    ) -> Option<(u32, Vec<Vec<u8>>)> {
        let message_id = self.own_requests.take()?;
        let chain = Chain::write(payloads).ok()?;
        let header = self.header(exchange, false, message_id);
        let fragment_size = self.peer.fragmentation.then_some(self.fragment_size);
        let datagrams = self.schedule.seal(&header, &chain, fragment_size).ok()?;
        Some((message_id, datagrams))
    }

    /// Updates the reply path from a new, authenticated request. A port change, such as the switch
    /// to 4500, is always accepted. An address change is only accepted if a NAT was detected
    /// (RFC 7296 §2.23).
    pub(super) fn follow(&mut self, arrival: Arrival) {
        if arrival.remote.ip() == self.arrival.remote.ip() || self.peer.nat {
            self.arrival = arrival;
        }
    }

    /// Returns the earliest of the state, retransmission and reassembly deadlines.
    pub(super) fn next_timeout(&self) -> Instant {
        let mut next = self.deadline;
        if let Some(asked) = &self.asked {
            next = next.min(asked.outstanding.deadline());
        }
        if let Some(deadline) = self.reassembly.deadline() {
            next = next.min(deadline);
        }
        next
    }
}
