//! Rolling restart of the member processes when a new node agent replaces the old one.

use std::time::{Duration, Instant};

use super::KEY_WAIT_TIMEOUT;

/// Maximum number of member processes to replace concurrently. The limit avoids CPU contention,
/// which could stall a member halfway through a firewall update.
const MAX_CONCURRENT_STARTS: usize = 4;
/// Maximum time to wait for one member's keys before starting the next member.
const MEMBER_START_TIMEOUT: Duration = Duration::from_secs(2);

/// State of a rolling restart, in which a new node agent replaces all member processes. `M` is a
/// handle to a member process.
#[derive(Debug)]
pub struct RollingRestart<M> {
    /// Deadline for all restarted members to receive their keys. This is `None` if no previous node
    /// agent is running. Members then start all at once.
    deadline: Option<Instant>,
    started: Vec<M>,
}

impl<M> RollingRestart<M> {
    /// Starts taking over from the old node agent. Set `has_predecessor` if the old agent is still
    /// running its member processes.
    pub fn new(now: Instant, has_predecessor: bool) -> Self {
        Self {
            deadline: has_predecessor.then(|| now + KEY_WAIT_TIMEOUT),
            started: Vec::new(),
        }
    }

    /// Returns the member process to wait for before starting another, and a deadline. The caller
    /// waits until that process has its keys. This limits the number of concurrent starts.
    pub fn member_to_wait_for(&self, now: Instant) -> Option<(&M, Instant)> {
        let member = self.started.iter().rev().nth(MAX_CONCURRENT_STARTS - 1)?;
        Some((member, self.deadline?.min(now + MEMBER_START_TIMEOUT)))
    }

    /// Records that a member was started.
    pub fn record_started_member(&mut self, member: M) {
        self.started.push(member);
    }

    /// Ends the rolling restart. Returns the started members and the deadline for them to receive
    /// their keys. The node agent becomes ready when all of them have keys, or at the deadline.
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
        let mut takeover = RollingRestart::new(now, true);
        for member in 0..4 {
            assert_eq!(takeover.member_to_wait_for(now), None);
            takeover.record_started_member(member);
        }
        assert_eq!(
            takeover.member_to_wait_for(now),
            Some((&0, now + MEMBER_START_TIMEOUT))
        );
        takeover.record_started_member(4);
        let deadline = now + KEY_WAIT_TIMEOUT;
        assert_eq!(takeover.member_to_wait_for(deadline), Some((&1, deadline)));
        assert_eq!(takeover.finish(), Some((vec![0, 1, 2, 3, 4], deadline)));
    }

    #[test]
    fn without_a_predecessor_all_members_start_at_once() {
        let now = Instant::now();
        let mut takeover = RollingRestart::new(now, false);
        for member in 0..10 {
            takeover.record_started_member(member);
            assert_eq!(takeover.member_to_wait_for(now), None);
        }
        assert_eq!(takeover.finish(), None);
    }
}
