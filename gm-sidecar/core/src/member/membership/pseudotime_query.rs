//! Synchronization of the pseudotime (the group's anti-replay clock) with a key server.
//!
//! The member queries a key server when rekeys or ESP packets suggest that the local pseudotime is
//! wrong. The query includes the local pseudotime. A key server can use that value to detect that
//! its own clock stopped during a suspend.

use std::net::SocketAddr;
use std::time::Instant;

use gikev2::{Entropy, Transmit};

use super::rekey_sa::RekeySa;
use super::{Membership, PendingReset};
use crate::member::pseudotime::{ClockCorrection, PseudotimeEstimate, TIME_QUERY_TIMEOUT};
use gikev2::exchange::datagram::strip_non_esp_marker;

/// Number of retries for an unanswered pseudotime query. Each retry uses a new nonce.
const MAX_QUERY_RETRIES: u8 = 2;

#[derive(Default)]
pub(super) struct GroupClock {
    pub(super) estimate: PseudotimeEstimate,
    query: Option<TimeQuery>,
}

struct TimeQuery {
    nonce: u64,
    message: Vec<u8>,
    sent_at: Instant,
    path: (SocketAddr, SocketAddr),
    retries: u8,
}

impl GroupClock {
    pub(super) fn milliseconds_at(&self, now: Instant) -> Option<u64> {
        Some(self.estimate.get()?.milliseconds_at(now))
    }

    pub(super) fn query_deadline(&self) -> Option<Instant> {
        Some(self.query.as_ref()?.sent_at + TIME_QUERY_TIMEOUT)
    }

    pub(super) fn cancel_query(&mut self) {
        self.query = None;
    }

    /// Starts a query on the `(local, remote)` path, unless one is outstanding.
    pub(super) fn query(
        &mut self,
        now: Instant,
        path: (SocketAddr, SocketAddr),
        sa: &RekeySa,
        entropy: &mut dyn Entropy,
    ) -> Option<Transmit> {
        if self.query.is_some() {
            return None;
        }
        let (nonce, message) = self.build_query(now, sa, entropy)?;
        self.query =
            Some(TimeQuery { nonce, message: message.clone(), sent_at: now, path, retries: 0 });
        Some(Transmit::ike(path.0, path.1, message))
    }

    pub(super) fn retry_query(
        &mut self,
        now: Instant,
        sa: &RekeySa,
        entropy: &mut dyn Entropy,
    ) -> Option<Transmit> {
        let overdue = self.query.take_if(|it| it.sent_at + TIME_QUERY_TIMEOUT <= now);
        let old = overdue.filter(|it| it.retries < MAX_QUERY_RETRIES)?;
        let transmit = self.query(now, old.path, sa, entropy);
        self.query.as_mut()?.retries = old.retries + 1;
        transmit
    }

    /// Returns the nonce and the message.
    fn build_query(
        &self,
        now: Instant,
        sa: &RekeySa,
        entropy: &mut dyn Entropy,
    ) -> Option<(u64, Vec<u8>)> {
        let mut nonce = [0; 8];
        entropy.fill(&mut nonce);
        let nonce = u64::from_be_bytes(nonce);
        let estimate = self.milliseconds_at(now);
        Some((nonce, sa.gikev2()?.build_pseudotime_query(nonce, estimate.unwrap_or(0))?))
    }

    fn handle_response(
        &mut self,
        now: Instant,
        sa: &RekeySa,
        message: &[u8],
    ) -> Option<(TimeQuery, ClockCorrection)> {
        let theirs = sa.gikev2()?.parse_pseudotime_response(self.query.as_ref()?.nonce, message)?;
        let query = self.query.take()?;
        let correction = self.estimate.apply_time_response(query.sent_at, now, theirs)?;
        Some((query, correction))
    }
}

impl Membership {
    /// Requests the pseudotime from the key server of the last registration.
    pub(in crate::member) fn resync_pseudotime(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        for path in self.registered.iter().flat_map(|it| it.paths(&[])) {
            self.transmits.extend(self.clock.query(now, path, &self.rekey_sa, entropy));
        }
    }

    /// Handles a datagram that may be the response to the outstanding pseudotime query.
    pub(in crate::member) fn handle_time_response(
        &mut self,
        now: Instant,
        local: SocketAddr,
        remote: SocketAddr,
        datagram: &[u8],
    ) {
        let message = strip_non_esp_marker(local, remote, datagram);
        if let Some((query, correction)) =
            message.and_then(|it| self.clock.handle_response(now, &self.rekey_sa, it))
        {
            if matches!(correction, ClockCorrection::Later(lead) if lead > TIME_QUERY_TIMEOUT) {
                self.send_to_key_servers(&query.message, Some(query.path.1));
            }
            self.adjust_key_deadlines(now, Some(correction));
        }
    }

    /// Notifies the key servers that this member's clock is ahead of theirs. The member ignores
    /// the responses, because a rekey will correct the clocks of all members at once.
    pub(super) fn report_clock_ahead(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        if let Some((_, query)) = self.clock.build_query(now, &self.rekey_sa, entropy) {
            self.send_to_key_servers(&query, None);
        }
    }

    /// Only the primary can resynchronise the group, and the member does not know which it is.
    fn send_to_key_servers(&mut self, query: &[u8], except: Option<SocketAddr>) {
        let paths = self.registered.iter().flat_map(|it| it.paths(&self.settings.key_servers));
        for (local, remote) in paths.filter(|(_, remote)| Some(*remote) != except) {
            self.transmits.push_back(Transmit::ike(local, remote, query.to_vec()));
        }
    }

    /// Shifts the keys' activation and expiry times after a clock correction.
    ///
    /// All members must switch keys together, but members that miss a group reset keep the old
    /// times. To stay in step with them, this function does nothing after a reset until this member
    /// has re-registered.
    pub(super) fn adjust_key_deadlines(
        &mut self,
        now: Instant,
        corrected: Option<ClockCorrection>,
    ) {
        if let Some(correction) = corrected.filter(|_| self.reset != Some(PendingReset::GIkev2)) {
            self.keys.apply_correction(correction, now);
            self.list.apply_clock_correction(correction, now);
            self.refresh_keys_and_rules(now);
        }
    }
}
