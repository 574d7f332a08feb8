//! Pacing of member starts when an agent takes over from a previous one.

use std::time::{Duration, Instant};

use super::KEYS_TIMEOUT;

/// Maximum number of members that are replaced concurrently. With more, a member would wait for a
/// CPU in the middle of changing its pod's firewall rules.
const MAX_CONCURRENT: usize = 4;
/// Maximum time for which one member delays the start of another.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// A takeover in progress. `M` is the caller's handle to a started member.
#[derive(Debug)]
pub struct Takeover<M> {
    /// `None` if no previous agent is running. Its pods then have no members, so nothing waits.
    deadline: Option<Instant>,
    started: Vec<M>,
}

impl<M> Takeover<M> {
    /// Begins a takeover. `has_predecessor` is whether the previous agent still runs its members.
    pub fn new(now: Instant, has_predecessor: bool) -> Self {
        Self {
            deadline: has_predecessor.then(|| now + KEYS_TIMEOUT),
            started: Vec::new(),
        }
    }

    /// Returns the member that should have keys before another one starts, and a deadline for it.
    pub fn blocker(&self, now: Instant) -> Option<(&M, Instant)> {
        let member = self.started.iter().rev().nth(MAX_CONCURRENT - 1)?;
        Some((member, self.deadline?.min(now + STEP_TIMEOUT)))
    }

    /// Records that a member was started.
    pub fn handle_start(&mut self, member: M) {
        self.started.push(member);
    }

    /// Returns the members that should have keys before the agent is ready, and their deadline.
    pub fn finish(self) -> Option<(Vec<M>, Instant)> {
        Some((self.started, self.deadline?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_members_are_replaced_four_at_a_time_within_one_deadline() {
        let now = Instant::now();
        let mut takeover = Takeover::new(now, true);
        for member in 0..4 {
            assert_eq!(takeover.blocker(now), None);
            takeover.handle_start(member);
        }
        assert_eq!(takeover.blocker(now), Some((&0, now + STEP_TIMEOUT)));
        takeover.handle_start(4);
        let deadline = now + KEYS_TIMEOUT;
        assert_eq!(takeover.blocker(deadline), Some((&1, deadline)));
        assert_eq!(takeover.finish(), Some((vec![0, 1, 2, 3, 4], deadline)));
    }

    #[test]
    fn without_a_predecessor_all_members_start_at_once() {
        let now = Instant::now();
        let mut takeover = Takeover::new(now, false);
        for member in 0..10 {
            takeover.handle_start(member);
            assert_eq!(takeover.blocker(now), None);
        }
        assert_eq!(takeover.finish(), None);
    }
}
