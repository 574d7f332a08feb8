//! Retransmission by the side that sent a request (RFC 7296 §2.1, §2.4).
//!
//! Repeats are byte-identical. With them go, after two copies without an answer, the same messages cut small, since the way may
//! lose large packets (RFC 7383 §2.5.1). The waiting time grows by half with each try up to a maximum and is
//! spread by a random quarter, so that members that lost the same key server do not come back in step.

use std::time::{Duration, Instant};

use super::Turn;
use crate::Entropy;
use crate::wire::{ExchangeType, Header};

/// How often and how patiently a request is repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetransmissionPolicy {
    /// Wait before the first repetition.
    pub initial: Duration,
    /// Longest wait between two repetitions.
    pub maximum: Duration,
    /// Repetitions before the exchange is given up.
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
    /// The wait before repetition number `repetition` (from zero), spread by up to a quarter either way.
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
        // Between 3/4 and 5/4 of the wait: 49152/65536 + up to 32767/65536.
        wait.saturating_mul(49_152 + spread / 2) / 65_536
    }
}

/// The first repetition that is also sent small.
const FIRST_SMALL: u32 = 2;

/// A request that waits for its answer.
pub struct Outstanding {
    datagrams: Vec<Vec<u8>>,
    /// The same message, cut small; empty when it is not.
    small: Vec<Vec<u8>>,
    repetition: u32,
    deadline: Instant,
}

/// A request of our own in an IKE SA: one at a time (RFC 7296 §2.3).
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

/// What to do when the waiting time of an outstanding request is over.
#[derive(Debug, PartialEq, Eq)]
pub enum Due {
    /// The wait is not over yet.
    NotYet,
    /// Send [`Outstanding::datagrams`] again.
    Repeat,
    /// Every repetition was used.
    GiveUp,
}

impl Outstanding {
    /// Starts waiting for the answer to `datagrams`, which are being sent now.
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

    /// The same with the message also cut small.
    pub(crate) fn or_small(self, small: Vec<Vec<u8>>) -> Self {
        Self { small, ..self }
    }

    /// The datagrams of the request to send now, without the non-ESP marker. The small ones come first: whoever gets those
    /// answers in their size. Only by the others does a peer recognise a request whose answer changed its keys.
    pub fn datagrams(&self) -> Vec<Vec<u8>> {
        let small: &[Vec<u8>] = if self.repetition < FIRST_SMALL {
            &[]
        } else {
            &self.small
        };
        [small, &self.datagrams].concat()
    }

    /// When [`Self::handle_timeout`] has something to say.
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Says what is due at `now` and starts the next wait.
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
