//! When and where the next registration starts.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gikev2::Entropy;
use gikev2::exchange::retransmit::RetransmissionPolicy;

use super::key_servers::KeyServerList;
use crate::member::event::{FailureKind, RegistrationReason};
use crate::member::jitter::BackOff;
use crate::member::settings::GroupSettings;

/// Retransmission policy for the first attempt with each key server. It gives up after about 1.2 s,
/// so that a dead key server barely delays startup. Later attempts wait longer, in case a key
/// server is merely slow.
const INITIAL_RETRANSMISSION_POLICY: RetransmissionPolicy = RetransmissionPolicy {
    initial_timeout: Duration::from_millis(250),
    max_timeout: Duration::from_secs(4),
    max_retransmissions: 2,
};

/// Amount by which the retransmission limit grows after each failed round of registration attempts.
/// A round tries each key server once.
const EXTRA_RETRANSMISSIONS_PER_ROUND: u32 = 2;
const MAX_RETRANSMISSIONS: u32 = 8;

/// Time between attempts that changes of the local network bring forward.
const MIN_RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct RetrySchedule {
    servers: KeyServerList,
    back_off: BackOff,
    next: Next,
    /// The reason for the attempt that started last.
    reason: RegistrationReason,
    /// The earliest time for a retry, if the last attempt has reached no key server.
    unreachable_until: Option<Instant>,
    /// Whether an address or a route has changed since that attempt started.
    has_network_changed: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Next {
    Nothing,
    Wait(Instant, RegistrationReason),
    /// The I/O layer must provide a local address for this key server.
    Connect(SocketAddr),
}

impl RetrySchedule {
    pub(super) fn new(settings: &GroupSettings, now: Instant) -> Self {
        Self {
            servers: KeyServerList::new(settings.key_servers.clone()),
            back_off: BackOff::new(settings.timing.retry_initial, settings.timing.retry_max),
            next: Next::Wait(now, RegistrationReason::First),
            reason: RegistrationReason::First,
            unreachable_until: None,
            has_network_changed: false,
        }
    }

    pub(super) fn set_servers(&mut self, servers: &[SocketAddr]) {
        self.servers = KeyServerList::new(servers.to_vec());
    }

    pub(super) fn reason(&self) -> RegistrationReason {
        self.reason
    }

    pub(super) fn due(&self) -> Option<(Instant, RegistrationReason)> {
        let Next::Wait(at, reason) = self.next else {
            return None;
        };
        let early = self.unreachable_until.filter(|_| self.has_network_changed);
        Some((early.map_or(at, |early| early.min(at)), reason))
    }

    pub(super) fn connecting_to(&self) -> Option<SocketAddr> {
        match self.next {
            Next::Connect(server) => Some(server),
            _ => None,
        }
    }

    pub(super) fn wait(&mut self, until: Instant, reason: RegistrationReason) {
        self.next = Next::Wait(until, reason);
        self.unreachable_until = None;
    }

    /// Lets a change of the network shorten the current wait.
    pub(super) fn record_unreachable(&mut self, now: Instant) {
        self.unreachable_until = Some(now + MIN_RETRY_INTERVAL);
    }

    pub(super) fn record_network_change(&mut self) {
        self.has_network_changed = true;
    }

    /// Returns whether an attempt starts now.
    pub(super) fn start_if_due(&mut self, now: Instant) -> bool {
        let Some((_, reason)) = self.due().filter(|(at, _)| *at <= now) else {
            return false;
        };
        (self.next, self.reason) = (Next::Nothing, reason);
        self.has_network_changed = false;
        if reason != RegistrationReason::Retry {
            self.servers.reset();
        }
        true
    }

    pub(super) fn connect(&mut self) {
        self.next = self.servers.current().map_or(Next::Nothing, Next::Connect);
    }

    pub(super) fn stop_connecting(&mut self) {
        if let Next::Connect(_) = self.next {
            self.next = Next::Nothing;
        }
    }

    /// Connects to the next key server, or returns the time to wait if all have been tried.
    pub(super) fn fail_over(
        &mut self,
        failure: FailureKind,
        entropy: &mut dyn Entropy,
    ) -> Option<Duration> {
        if self.servers.advance_to_next_server(failure != FailureKind::KeyServerUnreachable) {
            self.connect();
            return None;
        }
        Some(self.back_off.next_delay(entropy))
    }

    pub(super) fn forget_failures(&mut self) {
        self.servers.reset();
        self.back_off.reset();
    }

    pub(super) fn clear(&mut self) {
        self.next = Next::Nothing;
        self.forget_failures();
    }

    pub(super) fn retransmission_policy(&self) -> RetransmissionPolicy {
        RetransmissionPolicy {
            max_retransmissions: self
                .servers
                .failed_round_count()
                .saturating_mul(EXTRA_RETRANSMISSIONS_PER_ROUND)
                .saturating_add(INITIAL_RETRANSMISSION_POLICY.max_retransmissions)
                .min(MAX_RETRANSMISSIONS),
            ..INITIAL_RETRANSMISSION_POLICY
        }
    }
}
