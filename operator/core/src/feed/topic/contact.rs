//! Tracks whether the operator receives acknowledgements from a member.

use std::time::{Duration, Instant};

use crds::feed::HEARTBEAT_INTERVAL;

/// Time without an acknowledgement after which a member is silent. A working member acknowledges
/// every heartbeat.
pub(super) const SILENCE_THRESHOLD: Duration =
    HEARTBEAT_INTERVAL.saturating_add(Duration::from_secs(2));

/// The latest period in which a member was never silent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Contact {
    pub(super) first: Instant,
    pub(super) last: Instant,
}

impl Contact {
    pub(super) fn new(now: Instant) -> Self {
        Self { first: now, last: now }
    }

    pub(super) fn record_ack(&mut self, now: Instant) {
        if now > self.last + SILENCE_THRESHOLD {
            self.first = now;
        }
        self.last = now;
    }

    /// Returns the part of a stream's contact that applies to a pod that joined it at `joined_at`.
    pub(super) fn since(self, joined_at: Instant) -> Self {
        Self { first: self.first.max(joined_at), last: self.last.max(joined_at) }
    }
}
