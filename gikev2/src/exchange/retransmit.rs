//! Retransmission of IKE requests (RFC 7296 §2.1, §2.4).
//!
//! A request is resent unchanged. After two unanswered attempts, the path MTU may be too low. Later
//! attempts therefore also send the request in small fragments (RFC 7383 §2.5.1).
//!
//! The timeout grows by 50% per attempt, up to a maximum. A jitter of ±25% keeps members from
//! retrying in lockstep after a key server fails.

use std::time::{Duration, Instant};

use super::ExchangeContext;
use crate::Entropy;
use crate::wire::{ExchangeType, Header};

/// Backoff and retry limit for request retransmission.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetransmissionPolicy {
    /// Timeout before the first retransmission.
    pub initial_timeout: Duration,
    /// Maximum timeout between retransmissions.
    pub max_timeout: Duration,
    /// Number of retransmissions before the exchange fails.
    pub max_retransmissions: u32,
}

impl Default for RetransmissionPolicy {
    fn default() -> Self {
        Self {
            initial_timeout: Duration::from_millis(500),
            max_timeout: Duration::from_secs(8),
            max_retransmissions: 7,
        }
    }
}

impl RetransmissionPolicy {
    /// Returns the timeout before retransmission number `attempt` (zero-based), with ±25% jitter.
    pub fn backoff_delay(&self, attempt: u32, entropy: &mut dyn Entropy) -> Duration {
        let mut timeout = self.initial_timeout;
        for _ in 0..attempt {
            timeout = timeout.saturating_add(timeout / 2);
            if timeout >= self.max_timeout {
                break;
            }
        }
        let timeout = timeout.min(self.max_timeout);
        let mut random = [0u8; 2];
        entropy.fill(&mut random);
        let jitter = u32::from(u16::from_be_bytes(random));
        // Apply jitter: multiply the timeout by a random factor between 0.75 and 1.25. The factor
        // is scaled by 65536 for integer arithmetic.
        timeout.saturating_mul(49_152 + jitter / 2) / 65_536
    }
}

/// Number of retransmissions after which a low path MTU is suspected. From then on, the request is
/// also sent in small fragments.
const RETRIES_BEFORE_SMALL_FRAGMENTS: u32 = 2;

/// Retransmission state of a request that is awaiting its response.
pub struct OutstandingRequest {
    datagrams: Vec<Vec<u8>>,
    /// A copy of this request in minimum-size fragments, as a fallback for a low path MTU. May be
    /// empty.
    small_fragments: Vec<Vec<u8>>,
    retransmissions: u32,
    deadline: Instant,
}

/// A locally initiated exchange that is awaiting its response. An IKE SA has at most one
/// (RFC 7296 §2.3).
pub(crate) struct PendingExchange {
    pub(crate) exchange: ExchangeType,
    pub(crate) message_id: u32,
    pub(crate) outstanding: OutstandingRequest,
}

impl PendingExchange {
    pub(crate) fn matches_response(&self, header: &Header) -> bool {
        (self.exchange, self.message_id) == (header.exchange, header.message_id)
    }
}

/// The action to take after checking a request's retransmission timer.
#[derive(Debug, PartialEq, Eq)]
pub enum RetransmitAction {
    /// The timer has not expired yet.
    Wait,
    /// Send [`OutstandingRequest::datagrams`] again.
    Resend,
    /// The retransmission limit has been reached.
    GiveUp,
}

impl OutstandingRequest {
    /// Starts the retransmission timer for `datagrams`, which the caller is about to send.
    pub fn new(
        datagrams: Vec<Vec<u8>>,
        policy: &RetransmissionPolicy,
        cx: &mut ExchangeContext<'_>,
    ) -> Self {
        Self {
            datagrams,
            small_fragments: Vec::new(),
            retransmissions: 0,
            deadline: cx.now + policy.backoff_delay(0, cx.entropy),
        }
    }

    /// Sets the fallback for a low path MTU: the same request, split into small fragments. Later
    /// retransmissions include these fragments.
    pub(crate) fn with_small_fragments(self, small_fragments: Vec<Vec<u8>>) -> Self {
        Self { small_fragments, ..self }
    }

    /// Returns the datagrams to send in this attempt, without the non-ESP marker.
    ///
    /// Repeated timeouts suggest a low path MTU. The result then holds two copies of the request:
    ///
    /// * A copy in small fragments comes first. It makes the peer respond in small fragments too.
    /// * The original follows, in case the peer has already processed it and switched to new IKE SA
    ///   keys. After that switch, the peer recognizes a retransmission only if it is
    ///   byte-identical.
    pub fn datagrams(&self) -> Vec<Vec<u8>> {
        let small_fragments: &[Vec<u8>] = if self.retransmissions < RETRIES_BEFORE_SMALL_FRAGMENTS {
            &[]
        } else {
            &self.small_fragments
        };
        [small_fragments, &self.datagrams].concat()
    }

    /// Returns the time at which [`Self::handle_timeout`] must be called.
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Checks the retransmission timer and returns the action to take. Restarts the timer if the
    /// action is to resend.
    pub fn handle_timeout(
        &mut self,
        policy: &RetransmissionPolicy,
        now: Instant,
        entropy: &mut dyn Entropy,
    ) -> RetransmitAction {
        if now < self.deadline {
            return RetransmitAction::Wait;
        }
        if self.retransmissions >= policy.max_retransmissions {
            return RetransmitAction::GiveUp;
        }
        self.retransmissions += 1;
        self.deadline = now + policy.backoff_delay(self.retransmissions, entropy);
        RetransmitAction::Resend
    }
}

#[cfg(test)]
mod tests {
    use test_support::constant_entropy;

    use super::*;

    #[test]
    fn backoff_grows_with_jitter_up_to_maximum() {
        let policy = RetransmissionPolicy::default();
        assert_eq!(policy.backoff_delay(0, &mut constant_entropy(0)), Duration::from_millis(375));
        assert!(policy.backoff_delay(0, &mut constant_entropy(0xff)) <= Duration::from_millis(625));
        assert!(
            policy.backoff_delay(2, &mut constant_entropy(0))
                > policy.backoff_delay(1, &mut constant_entropy(0))
        );
        assert!(policy.backoff_delay(1000, &mut constant_entropy(0xff)) <= Duration::from_secs(10));
    }

    #[test]
    fn gives_up_after_max_retransmissions() {
        let policy =
            RetransmissionPolicy { max_retransmissions: 3, ..RetransmissionPolicy::default() };
        let mut entropy = constant_entropy(1);
        let mut outstanding = OutstandingRequest::new(
            vec![vec![1]],
            &policy,
            &mut ExchangeContext { now: Instant::now(), entropy: &mut entropy },
        );
        let before = outstanding.deadline() - Duration::from_millis(1);
        assert_eq!(
            outstanding.handle_timeout(&policy, before, &mut entropy),
            RetransmitAction::Wait
        );
        for _ in 0..3 {
            let now = outstanding.deadline();
            assert_eq!(
                outstanding.handle_timeout(&policy, now, &mut entropy),
                RetransmitAction::Resend
            );
        }
        let now = outstanding.deadline();
        assert_eq!(
            outstanding.handle_timeout(&policy, now, &mut entropy),
            RetransmitAction::GiveUp
        );
    }
}
