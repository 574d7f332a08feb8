//! Asks a key server what the group's pseudotime is, when a rekey or packets of others give reason to doubt our estimate.
//!
//! The question says what we take it for: a key server whose machine stood still does not know that its time is behind.

use std::net::SocketAddr;
use std::time::Instant;

use gikev2::Entropy;
use gikev2::exchange::datagram::without_marker;

use super::Membership;
use super::protocol::Receiver;
use crate::member::pseudotime::PATIENCE;

/// How often a question without an answer is repeated, each time as a new one.
const REPETITIONS: u8 = 2;

/// A question under way.
pub(super) struct TimeQuestion {
    nonce: u64,
    asked: Instant,
    local: SocketAddr,
    remote: SocketAddr,
    repetitions_left: u8,
}

impl TimeQuestion {
    /// When an answer comes too late to be used.
    pub(super) fn due(&self) -> Instant {
        self.asked + PATIENCE
    }
}

impl Membership {
    /// Asks the key server that a rekey came from, unless a question is under way.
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

    /// Takes note that packets of others are of another time than ours: asks the key server that admitted us whose is wrong.
    pub(in crate::member) fn doubt_time(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        let Some(registered) = &self.registered else {
            return;
        };
        let (local, remote) = registered.path_to(registered.key_server);
        self.ask_time(now, local, remote, entropy);
    }

    /// Asks again, or gives up, when an answer is overdue.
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

    /// Takes in a datagram that may be the answer.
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
        // The keys from before a reset keep their times, as they do at members that missed its message.
        if let Some(correction) = corrected.filter(|_| !self.reset_received) {
            self.keys.correct(correction, now);
            self.list.correct(correction, now);
            self.settle(now);
        }
    }
}
