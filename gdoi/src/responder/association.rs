//! Per-SA state of the responder.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gikev2::crypto::PeerCertificate;
use gikev2::crypto::digest::sha256;
use gikev2::exchange::datagram::ReplyPath;
use gikev2::wire::IkeSpi;

use crate::crypto::Iv;
use crate::phase1::keys::{Phase1Keys, Transcript};
use crate::phase1::{AuthMethod, Phase1Sa, Proposal};
use crate::wire::{Cookies, GroupPolicy};

/// Minimum interval between retransmissions of a response.
const MIN_RETRANSMIT_INTERVAL: Duration = Duration::from_millis(100);

/// A half-open or established phase 1 SA.
pub(super) struct ResponderSa {
    pub(super) cookies: Cookies,
    /// Source address of main mode message 1. Half-open SAs are limited per source address.
    pub(super) source: SocketAddr,
    /// Creation time of the SA.
    pub(super) created_at: Instant,
    /// Local and remote addresses for replying to the member. Taken from the last accepted message.
    pub(super) reply_path: ReplyPath,
    pub(super) state: State,
    /// Last main mode request and its cached response.
    pub(super) response_cache: ResponseCache,
    /// Time at which the SA is removed unless there is further activity.
    pub(super) deadline: Instant,
}

/// State of a phase 1 SA at the responder.
pub(super) enum State {
    /// Main mode message 2 was sent.
    AwaitingKeyExchange(KeyExchangeState),
    /// Main mode message 4 was sent.
    AwaitingAuth(Box<AuthState>),
    /// The member is authenticated.
    Established(Box<EstablishedSa>),
}

/// State needed to process main mode message 3.
pub(super) struct KeyExchangeState {
    /// Body of the member's SA payload.
    pub(super) offer: Vec<u8>,
    pub(super) proposal: Proposal,
    pub(super) method: AuthMethod,
    /// Whether both peers support NAT traversal.
    pub(super) nat_traversal: bool,
}

/// State needed to process main mode message 5.
pub(super) struct AuthState {
    pub(super) proposal: Proposal,
    pub(super) method: AuthMethod,
    /// Whether the member is behind a NAT.
    pub(super) behind_nat: bool,
    /// Number of certificate authentication attempts that the peer has left on this SA.
    pub(super) chain_validations_left: u8,
    pub(super) keys: Phase1Keys,
    pub(super) transcript: Transcript,
    pub(super) iv: Iv,
}

/// State of an SA after main mode has completed.
pub(super) struct EstablishedSa {
    pub(super) proposal: Proposal,
    pub(super) phase1: Phase1Sa,
    pub(super) certificate: Option<PeerCertificate>,
    /// GROUPKEY-PULL exchanges, keyed by message ID.
    pub(super) pulls: BTreeMap<u32, PullExchange>,
}

/// Lookup key of an SA: (creation time, responder cookie). The oldest SA sorts first. Used in
/// `HalfOpenTable` and `PeerSaTable`.
pub(super) type SaTableKey = (Instant, IkeSpi);

impl ResponderSa {
    pub(super) fn table_key(&self) -> SaTableKey {
        (self.created_at, self.cookies.responder)
    }

    pub(super) fn is_half_open(&self) -> bool {
        !matches!(self.state, State::Established(_))
    }
}

/// Cache for answering retransmitted requests. Holds a hash of the last request and, once
/// available, the response.
pub(super) struct ResponseCache {
    request_hash: [u8; 32],
    response: Vec<u8>,
    retransmitted_at: Option<Instant>,
}

impl ResponseCache {
    /// Records a request that has no response yet.
    pub(super) fn new(message: &[u8]) -> Self {
        Self { request_hash: sha256(&[message]), response: Vec::new(), retransmitted_at: None }
    }

    /// Caches `response` and returns it for sending.
    pub(super) fn cache_response(&mut self, response: Vec<u8>) -> Vec<u8> {
        self.response.clone_from(&response);
        response
    }

    /// Returns whether `message` is a retransmission of the recorded request.
    pub(super) fn is_retransmission(&self, message: &[u8]) -> bool {
        self.request_hash == sha256(&[message])
    }

    /// Returns the cached response for retransmission. Returns `None` if there is no response yet
    /// or it was retransmitted too recently.
    pub(super) fn prepare_retransmission(&mut self, now: Instant) -> Option<Vec<u8>> {
        let retransmitted_at = self.retransmitted_at;
        let too_soon = retransmitted_at.is_some_and(|last| now < last + MIN_RETRANSMIT_INTERVAL);
        if too_soon || self.response.is_empty() {
            return None;
        }
        self.retransmitted_at = Some(now);
        Some(self.response.clone())
    }
}

/// State of one GROUPKEY-PULL exchange.
pub(super) struct PullExchange {
    pub(super) state: PullState,
    /// IV of the next message.
    pub(super) iv: Iv,
    /// The concatenated nonces. Starts as the member's nonce; the key server's nonce is appended
    /// when it is sent.
    pub(super) nonces: Vec<u8>,
    /// Group policy that was sent to the member (GROUPKEY-PULL message 2).
    pub(super) policy: GroupPolicy,
    pub(super) response_cache: ResponseCache,
}

/// Progress of a GROUPKEY-PULL exchange.
#[derive(PartialEq, Eq)]
pub(super) enum PullState {
    /// The member requested the policy (message 1). The responder is waiting for its caller to
    /// supply the policy.
    PolicyRequested,
    /// The key server has sent the group policy (message 2).
    PolicySent,
    /// The member accepted the policy (message 3). The responder is waiting for its caller to
    /// supply the keys.
    Accepted,
    /// The key server has sent the keys (message 4) or rejected the registration.
    Done,
}
