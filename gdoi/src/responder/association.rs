//! Per-SA state of the responder.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gikev2::crypto::PeerCertificate;
use gikev2::crypto::digest::sha256;
use gikev2::exchange::datagram::Arrival;
use gikev2::wire::IkeSpi;

use crate::crypto::Iv;
use crate::phase1::keys::{Exchanged, Keys};
use crate::phase1::{Method, Phase1, Proposal};
use crate::wire::{Cookies, GroupPolicy};

/// Minimum interval between retransmissions of a response.
const REPETITION_PAUSE: Duration = Duration::from_millis(100);

/// A half-open or established phase 1 SA.
pub(super) struct Association {
    pub(super) cookies: Cookies,
    /// Source address of main mode message 1, used for the per-source limit.
    pub(super) source: SocketAddr,
    /// Creation time of the SA.
    pub(super) since: Instant,
    /// Reply path of the last accepted message.
    pub(super) arrival: Arrival,
    pub(super) state: State,
    /// Last main mode request and its cached response.
    pub(super) request: Request,
    /// Time at which the SA is removed unless there is further activity.
    pub(super) deadline: Instant,
}

/// State of a phase 1 SA at the responder.
pub(super) enum State {
    /// Main mode message 2 was sent.
    Chosen(Chosen),
    /// Main mode message 4 was sent.
    Exchanged(Box<Unproven>),
    /// The member is authenticated.
    Established(Box<Established>),
}

/// State needed to process main mode message 3.
pub(super) struct Chosen {
    /// Body of the member's SA payload.
    pub(super) offer: Vec<u8>,
    pub(super) proposal: Proposal,
    pub(super) method: Method,
    /// Whether both peers support NAT traversal.
    pub(super) traverses_nat: bool,
}

/// State needed to process main mode message 5.
pub(super) struct Unproven {
    pub(super) proposal: Proposal,
    pub(super) method: Method,
    /// Whether the member is behind a NAT.
    pub(super) behind_nat: bool,
    /// Remaining number of certificate chain validations allowed on this SA.
    pub(super) chains_left: u8,
    pub(super) keys: Keys,
    pub(super) exchanged: Exchanged,
    pub(super) iv: Iv,
}

/// State of an SA after main mode has completed.
pub(super) struct Established {
    pub(super) proposal: Proposal,
    pub(super) phase1: Phase1,
    pub(super) certificate: Option<PeerCertificate>,
    /// GROUPKEY-PULL exchanges, keyed by message ID.
    pub(super) pulls: BTreeMap<u32, Pull>,
}

/// Key of an SA in the half-open and per-peer tables. Keys sort by creation time.
pub(super) type Name = (Instant, IkeSpi);

impl Association {
    pub(super) fn name(&self) -> Name {
        (self.since, self.cookies.responder)
    }

    pub(super) fn is_half_open(&self) -> bool {
        !matches!(self.state, State::Established(_))
    }
}

/// Hash of the last request in an exchange and its response, if any. Used to handle
/// retransmissions.
pub(super) struct Request {
    hash: [u8; 32],
    answer: Vec<u8>,
    repeated: Option<Instant>,
}

impl Request {
    /// Records a request that has no response yet.
    pub(super) fn new(message: &[u8]) -> Self {
        Self {
            hash: sha256(&[message]),
            answer: Vec::new(),
            repeated: None,
        }
    }

    /// Caches `response` and returns it for sending.
    pub(super) fn answer(&mut self, answer: Vec<u8>) -> Vec<u8> {
        self.answer.clone_from(&answer);
        answer
    }

    /// Returns whether `message` is a retransmission of the recorded request.
    pub(super) fn is(&self, message: &[u8]) -> bool {
        self.hash == sha256(&[message])
    }

    /// Returns the cached response for retransmission. Returns `None` if there is no response yet
    /// or it was retransmitted too recently.
    pub(super) fn repeat(&mut self, now: Instant) -> Option<Vec<u8>> {
        let repeated = self.repeated;
        let too_soon = repeated.is_some_and(|last| now < last + REPETITION_PAUSE);
        if too_soon || self.answer.is_empty() {
            return None;
        }
        self.repeated = Some(now);
        Some(self.answer.clone())
    }
}

/// State of one GROUPKEY-PULL exchange.
pub(super) struct Pull {
    pub(super) step: Step,
    /// IV of the next message.
    pub(super) iv: Iv,
    /// The member's nonce, followed by the key server's nonce once message 2 has been sent.
    pub(super) nonces: Vec<u8>,
    /// Group policy sent in message 2.
    pub(super) policy: GroupPolicy,
    pub(super) request: Request,
}

/// Progress of a GROUPKEY-PULL exchange.
#[derive(PartialEq, Eq)]
pub(super) enum Step {
    /// Message 1 was received, and the caller must supply the policy.
    Asked,
    /// Message 2, which carries the policy, was sent.
    Offered,
    /// Message 3 was received, and the caller must supply the keys.
    Accepted,
    /// Message 4 was sent, or the registration was rejected.
    Done,
}
