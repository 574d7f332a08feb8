//! Queries a key server for the group's pseudotime when a rekey or peer traffic suggests that the
//! local estimate is wrong.
//!
//! The query includes the local estimate, so that a key server that was suspended can detect that
//! its own pseudotime is behind.

use std::net::SocketAddr;
use std::time::Instant;

use gikev2::Entropy;
use gikev2::exchange::datagram::without_marker;

use super::Membership;
use super::protocol::Receiver;
use crate::member::pseudotime::PATIENCE;

/// Number of retries for an unanswered pseudotime query. Each retry uses a new nonce.
const REPETITIONS: u8 = 2;

/// An outstanding pseudotime query.
pub(super) struct TimeQuestion {
    nonce: u64,
    asked: Instant,
    local: SocketAddr,
    remote: SocketAddr,
    repetitions_left: u8,
}

impl TimeQuestion {
    /// Returns the time at which the query times out.
    pub(super) fn due(&self) -> Instant {
        self.asked + PATIENCE
    }
}

impl Membership {
    /// Queries the key server at `remote` for the pseudotime, unless a query is already
    /// outstanding.
    pub(super) fn ask_time(
        &mut self,
        now: Instant,
        local: SocketAddr,
        remote: SocketAddr,
        entropy: &mut dyn Entropy,
    ) {
        if self.time_question.is_none() {
            self.send_question(now, local, remote, REPETITIONS, entropy);
        }
    }

    /// Queries the current key server for the pseudotime, because peer traffic disagrees with the
    /// local estimate.
    pub(in crate::member) fn doubt_time(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        let Some(registered) = &self.registered else {
            return;
        };
        let (local, remote) = registered.path_to(registered.key_server);
        self.ask_time(now, local, remote, entropy);
    }

    /// Retries a pseudotime query that has timed out, or abandons it after the last retry.
    pub(super) fn check_question(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        let overdue = self.time_question.take_if(|question| question.due() <= now);
        if let Some(question) = overdue
            && let Some(left) = question.repetitions_left.checked_sub(1)
        {
            self.send_question(now, question.local, question.remote, left, entropy);
        }
    }

    fn send_question(
        &mut self,
        now: Instant,
        local: SocketAddr,
        remote: SocketAddr,
        repetitions_left: u8,
        entropy: &mut dyn Entropy,
    ) {
        let mut nonce = [0; 8];
        entropy.fill(&mut nonce);
        let nonce = u64::from_be_bytes(nonce);
        let estimate = self.pseudotime.get();
        let estimate_ms = estimate.map_or(0, |estimate| estimate.milliseconds_at(now));
        let Some(Receiver::GIkev2(receiver)) = &self.receiver else {
            return;
        };
        let Some(message) = receiver.ask_pseudotime(nonce, estimate_ms) else {
            return;
        };
        self.send(local, remote, message);
        self.time_question = Some(TimeQuestion {
            nonce,
            asked: now,
            local,
            remote,
            repetitions_left,
        });
    }

    /// Handles a datagram that may be the response to the outstanding pseudotime query.
    pub(in crate::member) fn handle_time_answer(
        &mut self,
        now: Instant,
        local: SocketAddr,
        remote: SocketAddr,
        datagram: &[u8],
    ) {
        let (Some(question), Some(Receiver::GIkev2(receiver))) =
            (&self.time_question, &self.receiver)
        else {
            return;
        };
        let Some(milliseconds) = without_marker(local, remote, datagram)
            .and_then(|message| receiver.read_pseudotime(question.nonce, message))
        else {
            return;
        };
        let corrected = self.pseudotime.correct(question.asked, now, milliseconds);
        self.time_question = None;
        // After a reset, leave the old keys' times unchanged, to stay in step with members that
        // missed the reset.
        if let Some(correction) = corrected.filter(|_| !self.reset_received) {
            self.keys.correct(correction, now);
            self.list.correct(correction, now);
            self.settle(now);
        }
    }
}
