//! One IKE SA of a key server: its state, its window, the answer it keeps for repetitions.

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

/// Where an IKE SA stands. Each state allows one set of next requests; everything else is dropped without a trace.
pub(super) enum State {
    /// IKE_SA_INIT is done; an additional key exchange comes next.
    KeyExchange(KeyExchangeMethod),
    /// Keys are agreed; the peer proves itself next.
    Authentication,
    /// The peer is authenticated and its registration lies with the owner.
    Deciding(Box<Deciding>),
    /// Authenticated and idle.
    Established,
    /// We asked the peer to delete the IKE SA.
    Closing,
    /// Over; only repetitions of the last request are still answered.
    Over,
}

/// A registration that lies with the owner.
pub(super) struct Deciding {
    /// The request to answer: GSA_AUTH or GSA_REGISTRATION.
    pub(super) request: Header,
    /// Our proof of identity, which precedes the outcome in the answer to GSA_AUTH.
    pub(super) proof: Vec<Payload>,
    /// Whether the registration identifier goes into the answer.
    pub(super) acknowledges: bool,
}

impl State {
    /// Whether a request of this exchange may come now.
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

    /// Whether the peer has not proven anything yet.
    pub(super) fn is_half_open(&self) -> bool {
        matches!(self, Self::KeyExchange(_) | Self::Authentication)
    }

    /// Whether the peer waits to be registered.
    pub(super) fn is_under_way(&self) -> bool {
        self.is_half_open() || matches!(self, Self::Deciding(_))
    }
}

/// What IKE_SA_INIT told us about the peer.
pub(super) struct Peer {
    /// It can take fragments.
    pub(super) fragmentation: bool,
    /// It has our private extensions.
    pub(super) ours: bool,
    /// Hashes of signatures it can verify.
    pub(super) hashes: Vec<HashAlgorithmId>,
    /// It is behind a NAT.
    pub(super) behind_nat: bool,
    /// There is a NAT somewhere between us.
    pub(super) nat: bool,
}

impl Peer {
    /// The GSA payload with what it may see of a policy.
    pub(super) fn policy(&self, gsa: GroupSecurityAssociation) -> Payload {
        Payload::GroupSecurityAssociation(if self.ours {
            gsa
        } else {
            gsa.without_private_attributes()
        })
    }
}

/// The last answer, for repetitions of its request.
struct Answered {
    message_id: u32,
    datagrams: Vec<Vec<u8>>,
    /// The same, cut small; empty when it is short anyway.
    small: Vec<Vec<u8>>,
    /// When it was repeated last.
    repeated: Option<Instant>,
}

impl Answered {
    /// The datagrams once more, of at most `size` octets where there is a choice; none when they were repeated just now.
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

/// Shortest pause between two repetitions of an answer.
const REPETITION_PAUSE: Duration = Duration::from_millis(100);

/// One IKE SA.
pub(super) struct IkeSa {
    pub(super) serial: u64,
    pub(super) initiator_spi: IkeSpi,
    pub(super) responder_spi: IkeSpi,
    /// Source of the IKE_SA_INIT request, under which it is counted while half-open.
    pub(super) source: SocketAddr,
    pub(super) arrival: Arrival,
    pub(super) peer: Peer,
    pub(super) schedule: KeySchedule,
    /// The IKE_SA_INIT messages, until authentication has used them.
    pub(super) transcript: Transcript,
    pub(super) state: State,
    pub(super) identity: Option<Identification>,
    pub(super) certificate: Option<PeerCertificate>,
    pub(super) window: ReceiveWindow,
    pub(super) reassembly: Reassembly,
    pub(super) own_requests: SendCounter,
    /// Our own request that waits for its answer.
    pub(super) asked: Option<Asked>,
    /// The IKE SA is to be deleted as soon as that answer is here.
    pub(super) close_when_answered: bool,
    /// When the present state ends.
    pub(super) deadline: Instant,
    /// Until when it stays up however idle it is, if the owner wants that.
    kept_until: Option<Instant>,
    /// The timer as entered in the responder's queue.
    pub(super) timer: Option<Instant>,
    pub(super) fragment_size: usize,
    last_request: Option<(u32, [u8; 32])>,
    answered: Option<Answered>,
}

impl IkeSa {
    /// The IKE SA right after IKE_SA_INIT.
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

    /// From now on it is idle: it ends at `end`, unless it is kept longer.
    pub(super) fn idle_until(&mut self, end: Instant) {
        self.deadline = self.kept_until.map_or(end, |kept| kept.max(end));
    }

    /// Keeps it up until `end` at least, whatever happens over it.
    pub(super) fn keep_until(&mut self, end: Instant) {
        self.kept_until = self.kept_until.max(Some(end));
        self.deadline = self.deadline.max(end);
    }

    /// Remembers the datagram by which repetitions of a request are recognised: the whole message, or fragment one.
    pub(super) fn remember_request(&mut self, message: &Message<'_>, datagram: &[u8]) {
        if protect::asks_for_answer(message) {
            self.last_request = Some((message.header.message_id, sha256(&[datagram])));
        }
        self.fit(message, datagram);
    }

    /// From now on answers are no larger than the fragments of an authentic request: its sender may know that larger packets
    /// do not get through.
    fn fit(&mut self, message: &Message<'_>, datagram: &[u8]) {
        if let Some(size) = protect::size_asked_for(message, datagram) {
            self.fragment_size = self.fragment_size.min(size);
        }
    }

    /// The cached answer, when `datagram` repeats the last request. Another copy than the one we know is believed
    /// only if its ICV verifies.
    ///
    /// Whoever recorded a request can send it again from any address, and answers are longer than requests: copies from
    /// another address than the one the answer went to get nothing, and that one is not answered faster than a peer
    /// repeats. A NAT makes no difference: whoever claims one could have the answer for an address that may join repeated
    /// to one that may not.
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

    /// What repeats the IKE_SA_INIT answer, when `datagram` repeats that request and nothing came after it. It is nothing when
    /// the answer was repeated just now.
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

    /// Seals the answer to a request and keeps it. The datagrams carry no marker.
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
            // Sealed now: later there may be other keys, and the payloads are not kept.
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

    /// Seals a request of our own.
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

    /// Takes over the addresses of an authenticated, new request: always a changed port of the same address (the
    /// move to 4500), another address only behind a NAT (RFC 7296 §2.23).
    pub(super) fn follow(&mut self, arrival: Arrival) {
        if arrival.remote.ip() == self.arrival.remote.ip() || self.peer.nat {
            self.arrival = arrival;
        }
    }

    /// When something is due, and why.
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
