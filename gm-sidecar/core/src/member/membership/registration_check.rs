//! Periodically polls a key server to check that this member is still registered and has not missed
//! a rekey.
//!
//! A key server can forget a member after losing its disk or being restored from a snapshot. It
//! then cannot contact that member, not even to ban it from the group. Without polling, the member
//! would use its keys until they expire.
//!
//! If no key server responds to a poll, the member keeps its keys.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gikev2::exchange::datagram::strip_non_esp_marker;
use gikev2::rekey::REGISTRATION_CHECK_INTERVAL;
use gikev2::rekey::time::RegistrationCheckResponse;
use gikev2::{Entropy, Transmit};

use super::{Membership, Standing};
use crate::member::event::{MemberEventKind, RegistrationReason};
use crate::member::jitter;

/// Time to wait for a response before the next key server is tried.
const KEY_SERVER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Number of re-registrations that polls can trigger before the member starts to poll less often.
///
/// A key server can respond to a poll with "register again", and an on-path attacker can forge that
/// response. Exponential backoff limits how often the attacker can force a re-registration. A rekey
/// resets the count.
const MAX_REREGISTRATIONS_WITHOUT_BACKOFF: u32 = 3;
/// Maximum number of times that the polling interval doubles. This caps the interval at 80 seconds.
const MAX_BACKOFF_EXPONENT: u32 = 3;

/// State for periodically asking the key servers whether this member is still registered.
#[derive(Debug, Default)]
pub(super) struct RegistrationCheck {
    /// Time at which to poll a key server next.
    due: Option<Instant>,
    /// Nonce and send time of the outstanding request to a key server, if any.
    request: Option<(u64, Instant)>,
    /// Index into the key server list of the first server to query.
    first: usize,
    /// Number of key servers that have timed out during the current poll.
    unresponsive: usize,
    /// Number of "register again" responses received since the last rekey.
    registrations: u32,
}

impl RegistrationCheck {
    pub(super) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Schedules the next poll of the key servers. Random jitter shortens the interval, so that
    /// members do not all poll at once.
    pub(super) fn schedule_next_check(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        let doublings = self.registrations.saturating_sub(MAX_REREGISTRATIONS_WITHOUT_BACKOFF);
        let interval = REGISTRATION_CHECK_INTERVAL * (1 << doublings.min(MAX_BACKOFF_EXPONENT));
        self.due = Some(now + interval - jitter::random_delay(interval / 4, entropy));
        self.request = None;
        self.unresponsive = 0;
    }

    /// Postpones the next poll of the registration status and resets the backoff. Call this when an
    /// authenticated rekey arrives.
    pub(super) fn handle_rekey(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        self.registrations = 0;
        if self.due.is_some() {
            self.schedule_next_check(now, entropy);
        }
    }
}

impl Membership {
    /// Asks a key server whether this member is still registered. Does nothing until the polling
    /// timer expires.
    pub(super) fn send_registration_check(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        let check = &mut self.registration_check;
        if check.due.take_if(|due| *due <= now).is_none() {
            return;
        }
        let (Some(registered), Some(receiver)) = (&self.registered, self.rekey_sa.gikev2()) else {
            return;
        };
        let key_servers = registered.paths(&self.settings.key_servers);
        check.unresponsive += usize::from(check.request.is_some());
        // Wait for the next interval if all key servers have timed out, or if a registration is
        // already scheduled.
        if check.unresponsive >= key_servers.len() || self.retries.due().is_some() {
            return check.schedule_next_check(now, entropy);
        }
        let mut nonce = [0; 8];
        entropy.fill(&mut nonce);
        let nonce = u64::from_be_bytes(nonce);
        let Some(request) = receiver.build_registration_check(nonce) else {
            return;
        };
        check.request = Some((nonce, now));
        check.due = Some(now + KEY_SERVER_RESPONSE_TIMEOUT);
        let (local, remote) = key_servers[(check.first + check.unresponsive) % key_servers.len()];
        self.transmits.push_back(Transmit::ike(local, remote, request));
    }

    /// Handles a key server's response that says whether this member is still registered. Ignores
    /// any other datagram.
    pub(in crate::member) fn handle_registration_check_response(
        &mut self,
        now: Instant,
        local: SocketAddr,
        remote: SocketAddr,
        datagram: &[u8],
        entropy: &mut dyn Entropy,
    ) {
        let check = &mut self.registration_check;
        let (Some((nonce, sent_at)), Some(receiver)) = (check.request, self.rekey_sa.gikev2())
        else {
            return;
        };
        let message = strip_non_esp_marker(local, remote, datagram);
        let Some(response) =
            message.and_then(|it| receiver.parse_registration_check_response(nonce, it))
        else {
            return;
        };
        check.first += check.unresponsive;
        let lost = response == RegistrationCheckResponse::RegisterAgain;
        check.registrations = check.registrations.saturating_add(lost.into());
        check.schedule_next_check(now, entropy);
        if let RegistrationCheckResponse::Registered { pseudotime_ms } = response {
            let corrected = self.clock.estimate.correct_clock_drift(sent_at, now, pseudotime_ms);
            self.adjust_key_deadlines(now, corrected);
            if self.clock.estimate.is_clock_too_far_ahead() {
                self.report_clock_ahead(now, entropy);
            }
        } else {
            self.standing = self.standing.max(Standing::Forgotten);
            self.events.push(MemberEventKind::RegistrationLost { key_server: remote });
            self.request_registration(now, RegistrationReason::RegistrationLost, Duration::ZERO);
        }
    }
}
