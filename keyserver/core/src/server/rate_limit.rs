//! Per-member rate limit for registrations.
//!
//! Each registration consumes a Raft log entry and some Sender-IDs. Sender-IDs cannot be reused
//! with the same keys. A member that registers in a loop would exhaust the IDs and force all
//! members to re-register.
//!
//! The limiter is not part of the replicated state. Each key server has its own, and uses it only
//! to decide whether to propose a registration. Every limiter counts all registrations committed to
//! the Raft log, so the limit still applies across key servers. A registration is counted at its
//! log timestamp, even if it is applied late or replayed.

use std::collections::BTreeMap;
use std::time::Instant;

use super::KeyServer;
use crate::audit::RejectionCause;
use crate::identity::MemberIdentity;
use crate::log_time::LogTime;

/// Number of registrations that a member may make in a burst. This allows for a process that
/// crashes and restarts.
const REGISTRATION_BURST_SIZE: u64 = 10;
/// Refill interval of the token bucket, in milliseconds. Each refill allows one more registration.
const REFILL_INTERVAL_MS: u64 = 5_000;

/// A token bucket for the registrations of each member in each group.
#[derive(Debug, Default)]
pub(super) struct RegistrationRateLimiter {
    /// The time at which each token bucket is full again, keyed by group ID and member identity.
    full_at: BTreeMap<(u32, MemberIdentity), LogTime>,
    /// The time at which full token buckets are next removed from the map.
    next_sweep: LogTime,
}

impl RegistrationRateLimiter {
    /// Returns whether a member may register at `time`.
    fn allows_registration(&self, time: LogTime, group_id: u32, identity: &MemberIdentity) -> bool {
        let full_at = self.full_at.get(&(group_id, identity.clone()));
        full_at.is_none_or(|full_at| {
            full_at.millis_since(time) <= (REGISTRATION_BURST_SIZE - 1) * REFILL_INTERVAL_MS
        })
    }

    /// Records a registration made at `time`.
    ///
    /// Concurrent registrations can take more tokens than the member's bucket holds. The member
    /// must then wait longer before its next registration.
    pub(super) fn record_registration(
        &mut self,
        time: LogTime,
        group_id: u32,
        identity: &MemberIdentity,
    ) {
        if time >= self.next_sweep {
            self.full_at.retain(|_, full_at| *full_at > time);
            self.next_sweep = time.plus_millis(REGISTRATION_BURST_SIZE * REFILL_INTERVAL_MS);
        }
        let member = (group_id, identity.clone());
        let full_at = self.full_at.entry(member).or_insert(time);
        *full_at = (*full_at).max(time).plus_millis(REFILL_INTERVAL_MS);
    }
}

impl KeyServer {
    /// Checks that a member does not register with a group too often.
    pub(super) fn check_registration_rate(
        &self,
        now: Instant,
        group_id: u32,
        identity: &MemberIdentity,
    ) -> Result<(), RejectionCause> {
        let limiter = &self.registrations.rate_limiter;
        if limiter.allows_registration(self.clock.timestamp(now, &self.role), group_id, identity) {
            Ok(())
        } else {
            Err(RejectionCause::RateLimited)
        }
    }
}

#[cfg(test)]
mod tests {
    use gikev2::wire::Identification;

    use super::*;

    fn member(name: &str) -> MemberIdentity {
        MemberIdentity::new(&Identification::from_fqdn(name), None)
    }

    /// Registers a member repeatedly at `time` and returns how many registrations the limiter
    /// allows.
    fn count_allowed(
        limiter: &mut RegistrationRateLimiter,
        time: LogTime,
        group_id: u32,
        name: &str,
    ) -> u64 {
        let mut count = 0;
        while limiter.allows_registration(time, group_id, &member(name)) {
            limiter.record_registration(time, group_id, &member(name));
            count += 1;
        }
        count
    }

    #[test]
    fn allows_burst_of_ten_then_one_every_five_seconds() {
        let mut limiter = RegistrationRateLimiter::default();
        let start = LogTime::from_millis(1_782_864_000_000);
        let after = |milliseconds| start.plus_millis(milliseconds);
        assert_eq!(count_allowed(&mut limiter, start, 7, "m-1"), 10);
        assert_eq!(count_allowed(&mut limiter, after(4_999), 7, "m-1"), 0);
        assert_eq!(count_allowed(&mut limiter, after(5_000), 7, "m-1"), 1);
        assert_eq!(count_allowed(&mut limiter, after(5_000), 8, "m-1"), 10, "another group");
        assert_eq!(count_allowed(&mut limiter, after(5_000), 7, "m-2"), 10, "another member");
        assert_eq!(count_allowed(&mut limiter, after(600_000), 7, "m-1"), 10);
        assert_eq!(limiter.full_at.len(), 1, "full buckets should have been removed");
    }

    #[test]
    fn exceeding_burst_extends_the_wait() {
        let mut limiter = RegistrationRateLimiter::default();
        let start = LogTime::from_millis(1_000);
        for _ in 0..20 {
            limiter.record_registration(start, 7, &member("m-1"));
        }
        assert_eq!(count_allowed(&mut limiter, start.plus_millis(54_999), 7, "m-1"), 0);
        assert_eq!(count_allowed(&mut limiter, start.plus_millis(55_000), 7, "m-1"), 1);
    }
}
