//! One phase 1 association of a key server.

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

/// Shortest pause between two repetitions of an answer.
const REPETITION_PAUSE: Duration = Duration::from_millis(100);

/// One association, half-open or up.
pub(super) struct Association {
    pub(super) cookies: Cookies,
    /// Source of the first message, under which it is counted.
    pub(super) source: SocketAddr,
    /// When it began.
    pub(super) since: Instant,
    /// The way of the last message that was accepted.
    pub(super) arrival: Arrival,
    pub(super) state: State,
    /// The last one of main mode.
    pub(super) request: Request,
    /// When it ends if nothing happens.
    pub(super) deadline: Instant,
}

/// Where an association stands.
pub(super) enum State {
    /// Message 2 is sent.
    Chosen(Chosen),
    /// Message 4 is sent.
    Exchanged(Box<Unproven>),
    /// The member proved itself.
    Established(Box<Established>),
}

/// What message 3 is read with.
pub(super) struct Chosen {
    /// Body of the member's SA payload.
    pub(super) offer: Vec<u8>,
    pub(super) proposal: Proposal,
    pub(super) method: Method,
    /// Whether both ends traverse NAT.
    pub(super) traverses_nat: bool,
}

/// What message 5 is read with.
pub(super) struct Unproven {
    pub(super) proposal: Proposal,
    pub(super) method: Method,
    /// Whether the member is behind a NAT.
    pub(super) behind_nat: bool,
    /// How many more chains of certificates are looked at.
    pub(super) chains_left: u8,
    pub(super) keys: Keys,
    pub(super) exchanged: Exchanged,
    pub(super) iv: Iv,
}

/// Phase 1 after main mode.
pub(super) struct Established {
    pub(super) proposal: Proposal,
    pub(super) phase1: Phase1,
    pub(super) certificate: Option<PeerCertificate>,
    /// By message ID.
    pub(super) pulls: BTreeMap<u32, Pull>,
}

/// What names an association where it is counted: a later one is greater.
pub(super) type Name = (Instant, IkeSpi);

impl Association {
    pub(super) fn name(&self) -> Name {
        (self.since, self.cookies.responder)
    }

    pub(super) fn is_half_open(&self) -> bool {
        !matches!(self.state, State::Established(_))
    }
}

/// The last request of an exchange, and its answer as soon as there is one, for repetitions.
pub(super) struct Request {
    hash: [u8; 32],
    answer: Vec<u8>,
    repeated: Option<Instant>,
}

impl Request {
    /// A request without an answer yet.
    pub(super) fn new(message: &[u8]) -> Self {
        Self {
            hash: sha256(&[message]),
            answer: Vec::new(),
            repeated: None,
        }
    }

    /// Keeps the answer, and gives it back to be sent.
    pub(super) fn answer(&mut self, answer: Vec<u8>) -> Vec<u8> {
        self.answer.clone_from(&answer);
        answer
    }

    /// Whether `message` is this request once more.
    pub(super) fn is(&self, message: &[u8]) -> bool {
        self.hash == sha256(&[message])
    }

    /// The answer once more, if there is one that was not repeated just now.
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

/// One registration.
pub(super) struct Pull {
    pub(super) step: Step,
    /// IV of the next message.
    pub(super) iv: Iv,
    /// The member's nonce, then both.
    pub(super) nonces: Vec<u8>,
    /// What was offered.
    pub(super) policy: GroupPolicy,
    pub(super) request: Request,
}

/// Where a registration stands.
#[derive(PartialEq, Eq)]
pub(super) enum Step {
    /// Message 1 lies with the owner.
    Asked,
    /// Message 2 is sent.
    Offered,
    /// Message 3 lies with the owner.
    Accepted,
    /// Message 4 is sent, or the registration was refused.
    Done,
}
