//! Synchronization of the pseudotime (the group's anti-replay clock) with a key server.
//!
//! The member queries a key server when rekeys or ESP packets suggest that the local pseudotime is
//! wrong. The query includes the local pseudotime. A key server can use that value to detect that
//! its own clock stopped during a suspend.

use std::net::SocketAddr;
use std::time::Instant;

use gikev2::Entropy;
use gikev2::exchange::datagram::strip_non_esp_marker;

use super::Membership;
use super::protocol::RekeyReceiver;
use crate::member::pseudotime::{ClockCorrection, TIME_QUERY_TIMEOUT};

/// Number of retries for an unanswered pseudotime query. Each retry uses a new nonce.
const MAX_QUERY_RETRIES: u8 = 2;

/// An outstanding pseudotime query.
pub(super) struct TimeQuery {
    nonce: u64,
    message: Vec<u8>,
    sent_at: Instant,
    local: SocketAddr,
    remote: SocketAddr,
    retries_left: u8,
}

impl TimeQuery {
    /// Returns the time at which the query times out.
    pub(super) fn deadline(&self) -> Instant {
        self.sent_at + TIME_QUERY_TIMEOUT
    }
}

impl Membership {
    /// Queries the key server at `remote` for the pseudotime, unless a query is already
    /// outstanding.
    pub(super) fn query_pseudotime(
        &mut self,
        now: Instant,
        local: SocketAddr,
        remote: SocketAddr,
        entropy: &mut dyn Entropy,
    ) {
        if self.time_query.is_none() {
            self.send_time_query(now, local, remote, MAX_QUERY_RETRIES, entropy);
        }
    }

    /// Requests the group's anti-replay clock (pseudotime) from the current key server. Called when
    /// packets from peers suggest that the local copy is wrong.
    pub(in crate::member) fn resync_pseudotime(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        let Some(registered) = &self.registered else {
            return;
        };
        let (local, remote) = registered.local_and_remote_addresses(registered.key_server);
        self.query_pseudotime(now, local, remote, entropy);
    }

    /// Retries a pseudotime query that has timed out, or abandons it after the last retry.
    pub(super) fn retry_time_query(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        let overdue = self.time_query.take_if(|query| query.deadline() <= now);
        if let Some(query) = overdue
            && let Some(left) = query.retries_left.checked_sub(1)
        {
            self.send_time_query(now, query.local, query.remote, left, entropy);
        }
    }

    /// Builds a pseudotime query. Returns its nonce and the encoded message.
    fn build_time_query(&self, now: Instant, entropy: &mut dyn Entropy) -> Option<(u64, Vec<u8>)> {
        let mut nonce = [0; 8];
        entropy.fill(&mut nonce);
        let nonce = u64::from_be_bytes(nonce);
        let estimate = self.pseudotime.get();
        let estimate_ms = estimate.map_or(0, |estimate| estimate.milliseconds_at(now));
        let Some(RekeyReceiver::GIkev2(receiver)) = &self.receiver else {
            return None;
        };
        Some((nonce, receiver.build_pseudotime_query(nonce, estimate_ms)?))
    }

    fn send_time_query(
        &mut self,
        now: Instant,
        local: SocketAddr,
        remote: SocketAddr,
        retries_left: u8,
        entropy: &mut dyn Entropy,
    ) {
        let Some((nonce, message)) = self.build_time_query(now, entropy) else {
            return;
        };
        self.send(local, remote, message.clone());
        self.time_query = Some(TimeQuery {
            message,
            nonce,
            sent_at: now,
            local,
            remote,
            retries_left,
        });
    }

    /// Handles a datagram that may be the response to the outstanding pseudotime query.
    pub(in crate::member) fn handle_time_response(
        &mut self,
        now: Instant,
        local: SocketAddr,
        remote: SocketAddr,
        datagram: &[u8],
    ) {
        let (Some(query), Some(RekeyReceiver::GIkev2(receiver))) =
            (&self.time_query, &self.receiver)
        else {
            return;
        };
        let Some(milliseconds) = strip_non_esp_marker(local, remote, datagram)
            .and_then(|message| receiver.parse_pseudotime_response(query.nonce, message))
        else {
            return;
        };
        let corrected = self
            .pseudotime
            .apply_time_response(query.sent_at, now, milliseconds);
        if let Some(query) = self.time_query.take()
            && matches!(corrected, Some(ClockCorrection::Later(lead)) if lead > TIME_QUERY_TIMEOUT)
        {
            self.send_to_key_servers(&query.message, Some(query.remote));
        }
        self.adjust_key_deadlines(now, corrected);
    }

    /// Notifies the key servers that this member's clock is ahead of theirs.
    ///
    /// The notification is a time query, which carries this member's pseudotime. The member ignores
    /// the responses, because a rekey will correct the clocks of all members at once.
    pub(super) fn report_clock_ahead(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        if let Some((_, query)) = self.build_time_query(now, entropy) {
            self.send_to_key_servers(&query, None);
        }
    }

    /// Sends a pseudotime query to all key servers, skipping `except`. Only the primary key server
    /// can resynchronise the group, and the member does not know which server is the primary.
    fn send_to_key_servers(&mut self, query: &[u8], except: Option<SocketAddr>) {
        let Some(registered) = &self.registered else {
            return;
        };
        let paths = registered
            .reachable_key_servers(&self.settings.key_servers)
            .into_iter()
            .map(|it| registered.local_and_remote_addresses(it))
            .filter(|(_, remote)| Some(*remote) != except);
        for (local, remote) in Vec::from_iter(paths) {
            self.send(local, remote, query.to_vec());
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
        if let Some(correction) = corrected.filter(|_| !self.reset_received) {
            self.keys.apply_correction(correction, now);
            self.list.apply_clock_correction(correction, now);
            self.refresh_keys_and_rules(now);
        }
    }
}
