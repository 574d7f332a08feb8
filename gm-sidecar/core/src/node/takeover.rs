//! Rolling restart of the member processes when a new node agent replaces the old one.

use std::time::{Duration, Instant};

use super::KEY_WAIT_TIMEOUT;

/// Maximum number of member processes to replace concurrently. The limit avoids CPU contention,
/// which could stall a member halfway through a firewall update.
const MAX_CONCURRENT_STARTS: usize = 4;
/// Maximum time to wait for one member's keys before starting the next member.
const MEMBER_START_TIMEOUT: Duration = Duration::from_secs(2);

/// State of a rolling restart that replaces the old node agent's member processes. `M` is the
/// caller's handle to a started member.
#[derive(Debug)]
pub struct Takeover<M> {
    /// Deadline for all members to receive their keys. `None` if the old node agent is not running,
    /// in which case members start without waiting.
    deadline: Option<Instant>,
    started: Vec<M>,
}

impl<M> Takeover<M> {
    /// Starts taking over from the old node agent. Set `has_predecessor` if the old agent is still
    /// running its member processes.
    pub fn new(now: Instant, has_predecessor: bool) -> Self {
        Self {
            deadline: has_predecessor.then(|| now + KEY_WAIT_TIMEOUT),
            started: Vec::new(),
        }
    }

    /// Returns a member to wait for, and a deadline. Start the next member once the returned member
    /// has keys or the deadline passes.
    pub fn member_to_wait_for(&self, now: Instant) -> Option<(&M, Instant)> {
        let member = self.started.iter().rev().nth(MAX_CONCURRENT_STARTS - 1)?;
        Some((member, self.deadline?.min(now + MEMBER_START_TIMEOUT)))
    }

    /// Records that a member was started.
    pub fn handle_start(&mut self, member: M) {
        self.started.push(member);
    }

    /// Returns all started members and a deadline. The node agent reports ready once these members
    /// have keys or the deadline passes.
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
            assert_eq!(takeover.member_to_wait_for(now), None);
            takeover.handle_start(member);
        }
        assert_eq!(
            takeover.member_to_wait_for(now),
            Some((&0, now + MEMBER_START_TIMEOUT))
        );
        takeover.handle_start(4);
        let deadline = now + KEY_WAIT_TIMEOUT;
        assert_eq!(takeover.member_to_wait_for(deadline), Some((&1, deadline)));
        assert_eq!(takeover.finish(), Some((vec![0, 1, 2, 3, 4], deadline)));
    }

    #[test]
    fn without_a_predecessor_all_members_start_at_once() {
        let now = Instant::now();
        let mut takeover = Takeover::new(now, false);
        for member in 0..10 {
            takeover.handle_start(member);
            assert_eq!(takeover.member_to_wait_for(now), None);
        }
        assert_eq!(takeover.finish(), None);
    }
}
