//! Request retransmission (RFC 7296 §2.1, §2.4).
//!
//! Retransmissions are byte-identical. After two transmissions without a response, the request is
//! also sent in small fragments, in case the path drops large packets (RFC 7383 §2.5.1). The
//! timeout grows by 50% per attempt up to a maximum. It has ±25% jitter, so that members that lost
//! the same key server do not retry in lockstep.

use std::time::{Duration, Instant};

use super::Turn;
use crate::Entropy;
use crate::wire::{ExchangeType, Header};

/// Backoff and retry limit for request retransmission.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetransmissionPolicy {
    /// Timeout before the first retransmission.
    pub initial: Duration,
    /// Maximum timeout between retransmissions.
    pub maximum: Duration,
    /// Number of retransmissions before the exchange fails.
    pub repetitions: u32,
}

impl Default for RetransmissionPolicy {
    fn default() -> Self {
        Self {
            initial: Duration::from_millis(500),
            maximum: Duration::from_secs(8),
            repetitions: 7,
        }
    }
}

impl RetransmissionPolicy {
    /// Returns the timeout before retransmission number `attempt` (zero-based), with ±25% jitter.
    pub fn wait(&self, repetition: u32, entropy: &mut dyn Entropy) -> Duration {
        let mut wait = self.initial;
        for _ in 0..repetition {
            wait = wait.saturating_add(wait / 2);
            if wait >= self.maximum {
                break;
            }
        }
        let wait = wait.min(self.maximum);
        let mut random = [0u8; 2];
        entropy.fill(&mut random);
        let spread = u32::from(u16::from_be_bytes(random));
        // Scale the timeout by a factor between 3/4 and 5/4: 49152/65536 plus up to 32767/65536.
        wait.saturating_mul(49_152 + spread / 2) / 65_536
    }
}

/// The first retransmission that is also sent in small fragments.
const FIRST_SMALL: u32 = 2;

/// Retransmission state of a request that is awaiting its response.
pub struct Outstanding {
    datagrams: Vec<Vec<u8>>,
    /// The same request in minimum-size fragments, or empty if there is no such fallback.
    small: Vec<Vec<u8>>,
    repetition: u32,
    deadline: Instant,
}

/// A locally initiated exchange that is awaiting its response. An IKE SA has at most one
/// (RFC 7296 §2.3).
pub(crate) struct Asked {
    pub(crate) exchange: ExchangeType,
    pub(crate) message_id: u32,
    pub(crate) outstanding: Outstanding,
}

impl Asked {
    pub(crate) fn is_answered_by(&self, header: &Header) -> bool {
        (self.exchange, self.message_id) == (header.exchange, header.message_id)
    }
}

/// The action to take after checking a request's retransmission timer.
#[derive(Debug, PartialEq, Eq)]
pub enum Due {
    /// The timer has not expired yet.
    NotYet,
    /// Send [`OutstandingRequest::datagrams`] again.
    Repeat,
    /// The retransmission limit has been reached.
    GiveUp,
}

impl Outstanding {
    /// Starts the retransmission timer for `datagrams`, which the caller is about to send.
    pub fn new(
        datagrams: Vec<Vec<u8>>,
        policy: &RetransmissionPolicy,
        turn: &mut Turn<'_>,
    ) -> Self {
        Self {
            datagrams,
            small: Vec::new(),
            repetition: 0,
            deadline: turn.now + policy.wait(0, turn.entropy),
        }
    }

    /// Adds a copy of the request in small fragments, for use in later retransmissions.
    pub(crate) fn or_small(self, small: Vec<Vec<u8>>) -> Self {
        Self { small, ..self }
    }

    /// Returns the datagrams to send for the current attempt, without the non-ESP marker.
    ///
    /// Small fragments come first, so that the peer responds with the same fragment size. The
    /// original datagrams are still needed: if the exchange changed the peer's keys, it can only
    /// recognize an identical retransmission.
    pub fn datagrams(&self) -> Vec<Vec<u8>> {
        let small: &[Vec<u8>] = if self.repetition < FIRST_SMALL {
            &[]
        } else {
            &self.small
        };
        [small, &self.datagrams].concat()
    }

    /// Returns the time at which [`Self::handle_timeout`] must be called.
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Returns the action that is due at `now`, and restarts the timer on a retransmission.
    pub fn handle_timeout(
        &mut self,
        policy: &RetransmissionPolicy,
        now: Instant,
        entropy: &mut dyn Entropy,
    ) -> Due {
        if now < self.deadline {
            return Due::NotYet;
        }
        if self.repetition >= policy.repetitions {
            return Due::GiveUp;
        }
        self.repetition += 1;
        self.deadline = now + policy.wait(self.repetition, entropy);
        Due::Repeat
    }
}

#[cfg(test)]
mod tests {
    use test_support::constant_entropy;

    use super::*;

    #[test]
    fn waits_grow_stay_within_a_quarter_and_stop_at_the_maximum() {
        let policy = RetransmissionPolicy::default();
        assert_eq!(
            policy.wait(0, &mut constant_entropy(0)),
            Duration::from_millis(375)
        );
        assert!(policy.wait(0, &mut constant_entropy(0xff)) <= Duration::from_millis(625));
        assert!(
            policy.wait(2, &mut constant_entropy(0)) > policy.wait(1, &mut constant_entropy(0))
        );
        assert!(policy.wait(1000, &mut constant_entropy(0xff)) <= Duration::from_secs(10));
    }

    #[test]
    fn a_request_is_repeated_the_given_number_of_times_and_then_given_up() {
        let policy = RetransmissionPolicy {
            repetitions: 3,
            ..RetransmissionPolicy::default()
        };
        let mut entropy = constant_entropy(1);
        let mut outstanding = Outstanding::new(
            vec![vec![1]],
            &policy,
            &mut Turn {
                now: Instant::now(),
                entropy: &mut entropy,
            },
        );
        let before = outstanding.deadline() - Duration::from_millis(1);
        assert_eq!(
            outstanding.handle_timeout(&policy, before, &mut entropy),
            Due::NotYet
        );
        for _ in 0..3 {
            let now = outstanding.deadline();
            assert_eq!(
                outstanding.handle_timeout(&policy, now, &mut entropy),
                Due::Repeat
            );
        }
        let now = outstanding.deadline();
        assert_eq!(
            outstanding.handle_timeout(&policy, now, &mut entropy),
            Due::GiveUp
        );
    }
}
