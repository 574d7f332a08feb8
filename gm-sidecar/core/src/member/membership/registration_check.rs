//! Periodically checks that the key servers still have this member's registration and that it has
//! missed no rekey.
//!
//! Key servers that lost their volumes or were restored from snapshots cannot contact a member that
//! they have no record of. Without this check, the member would use its keys until they expire,
//! even after an eviction. A timeout has no effect: members keep their keys while no key server is
//! reachable.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gikev2::Entropy;
use gikev2::exchange::datagram::strip_non_esp_marker;
use gikev2::rekey::REGISTRATION_CHECK_INTERVAL;
use gikev2::rekey::time::CheckResponse;

use super::Membership;
use super::protocol::Receiver;
use crate::member::event::{MemberEventKind, RegistrationReason};
use crate::member::jitter;

/// Time to wait for a response before the next key server is tried.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Number of check-triggered registrations without an intervening rekey before the check interval
/// starts doubling. The backoff is needed because an on-path attacker can forge the response.
const REGISTRATIONS_BEFORE_BACKOFF: u32 = 3;
/// Maximum number of times the check interval doubles, which caps it at 80 seconds.
const MAX_DOUBLINGS: u32 = 3;

/// State of a membership's periodic registration check.
#[derive(Debug, Default)]
pub(super) struct RegistrationCheck {
    /// Time of the next request.
    pub(super) due: Option<Instant>,
    /// Nonce of the outstanding request.
    nonce: Option<u64>,
    /// Index of the key server to try first.
    first: usize,
    /// Number of key servers that did not respond in this round.
    unresponsive: usize,
    /// Number of registrations triggered by checks since the last rekey.
    registrations: u32,
}

impl RegistrationCheck {
    /// Schedules the next round of checks. The interval is shortened by random jitter to spread out
    /// the members' requests.
    pub(super) fn schedule(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        let doublings = self
            .registrations
            .saturating_sub(REGISTRATIONS_BEFORE_BACKOFF);
        let interval = REGISTRATION_CHECK_INTERVAL * (1 << doublings.min(MAX_DOUBLINGS));
        self.due = Some(now + interval - jitter::up_to(interval / 4, entropy));
        self.nonce = None;
        self.unresponsive = 0;
    }

    /// Postpones the next check and resets the backoff after an authenticated rekey.
    pub(super) fn handle_rekey(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        self.registrations = 0;
        if self.due.is_some() {
            self.schedule(now, entropy);
        }
    }
}

impl Membership {
    /// Sends a registration check request if it is due.
    pub(super) fn send_registration_check(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        let check = &mut self.registration_check;
        if check.due.take_if(|due| *due <= now).is_none() {
            return;
        }
        let (Some(registered), Some(Receiver::GIkev2(receiver))) =
            (&self.registered, &self.receiver)
        else {
            return;
        };
        let mut key_servers = vec![registered.key_server];
        key_servers.extend(self.settings.key_servers.iter().filter(|other| {
            **other != registered.key_server && other.is_ipv4() == registered.local.is_ipv4()
        }));
        check.unresponsive += usize::from(check.nonce.is_some());
        // End the round if no key server responded, or if a scheduled registration makes the check
        // redundant.
        if check.unresponsive >= key_servers.len() || self.next_attempt.is_some() {
            return check.schedule(now, entropy);
        }
        let mut nonce = [0; 8];
        entropy.fill(&mut nonce);
        let nonce = u64::from_be_bytes(nonce);
        let Some(request) = receiver.build_registration_check(nonce) else {
            return;
        };
        check.nonce = Some(nonce);
        check.due = Some(now + RESPONSE_TIMEOUT);
        let key_server = key_servers[(check.first + check.unresponsive) % key_servers.len()];
        let (local, remote) = registered.path_to(key_server);
        self.send(local, remote, request);
    }

    /// Handles a datagram that may be the response to the last request.
    pub(in crate::member) fn handle_check_response(
        &mut self,
        now: Instant,
        local: SocketAddr,
        remote: SocketAddr,
        datagram: &[u8],
        entropy: &mut dyn Entropy,
    ) {
        let check = &mut self.registration_check;
        let (Some(nonce), Some(Receiver::GIkev2(receiver))) = (check.nonce, &self.receiver) else {
            return;
        };
        let message = strip_non_esp_marker(local, remote, datagram);
        let Some(response) = message.and_then(|it| receiver.parse_check_response(nonce, it)) else {
            return;
        };
        check.first += check.unresponsive;
        let lost = response == CheckResponse::RegisterAgain;
        check.registrations = check.registrations.saturating_add(lost.into());
        check.schedule(now, entropy);
        if lost {
            self.registration_lost = true;
            self.events
                .push_back(MemberEventKind::RegistrationLost { key_server: remote });
            self.request_registration(now, RegistrationReason::RegistrationLost, Duration::ZERO);
        }
    }
}
