//! Per-member rate limit for registrations.
//!
//! Each registration consumes a log entry and Sender-IDs that cannot be reused under the same keys.
//! A member that registers in a loop would exhaust the Sender-IDs and force all members to
//! re-register.
//!
//! The limiter counts committed registrations at their log timestamps. All key servers therefore
//! share one limit, and late or replayed commands count at their original time. The limiter is not
//! part of the replicated state and only controls which registrations are proposed.

use std::collections::BTreeMap;
use std::time::Instant;

use super::KeyServer;
use crate::audit::RefusalCause;
use crate::identity::MemberIdentity;
use crate::log_time::LogTime;

/// Number of registrations that a member may make in a burst. This allows for a process that
/// crashes and restarts.
const AT_ONCE: u64 = 10;
/// Time in milliseconds after which a member may make one more registration.
const EACH_MS: u64 = 5_000;

/// A token bucket for the registrations of each member in each group.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// The time at which each token bucket is full again, keyed by group ID and member identity.
    whole: BTreeMap<(u32, MemberIdentity), LogTime>,
    /// The time at which full token buckets are next removed from the map.
    sweep: LogTime,
}

impl Pace {
    /// Returns whether a member may register at `time`.
    fn allows(&self, time: LogTime, group_id: u32, identity: &MemberIdentity) -> bool {
        let whole = self.whole.get(&(group_id, identity.clone()));
        whole.is_none_or(|whole| whole.millis_since(time) <= (AT_ONCE - 1) * EACH_MS)
    }

    /// Records a registration made at `time`. Concurrent registrations can exceed the burst size,
    /// in which case the member waits longer afterwards.
    pub(super) fn count(&mut self, time: LogTime, group_id: u32, identity: &MemberIdentity) {
        if time >= self.sweep {
            self.whole.retain(|_, whole| *whole > time);
            self.sweep = time.plus_millis(AT_ONCE * EACH_MS);
        }
        let member = (group_id, identity.clone());
        let whole = self.whole.entry(member).or_insert(time);
        *whole = (*whole).max(time).plus_millis(EACH_MS);
    }
}

impl KeyServer {
    /// Checks that a member does not register with a group too often.
    pub(super) fn hold_to_pace(
        &self,
        now: Instant,
        group_id: u32,
        identity: &MemberIdentity,
    ) -> Result<(), RefusalCause> {
        let pace = &self.registrations.pace;
        if pace.allows(self.group_time(now), group_id, identity) {
            Ok(())
        } else {
            Err(RefusalCause::TooOften)
        }
    }
}

#[cfg(test)]
mod tests {
    use gikev2::wire::Identification;

    use super::*;

    fn member(name: &str) -> MemberIdentity {
        MemberIdentity::new(&Identification::fqdn(name), None)
    }

    /// Registers a member repeatedly at `time` and returns how many registrations the limiter
    /// allows.
    fn admitted(pace: &mut Pace, time: LogTime, group_id: u32, name: &str) -> u64 {
        let mut count = 0;
        while pace.allows(time, group_id, &member(name)) {
            pace.count(time, group_id, &member(name));
            count += 1;
        }
        count
    }

    #[test]
    fn a_member_registers_ten_times_at_once_and_then_once_in_five_seconds() {
        let (mut pace, start) = (Pace::default(), LogTime::from_millis(1_782_864_000_000));
        let after = |milliseconds| start.plus_millis(milliseconds);
        assert_eq!(admitted(&mut pace, start, 7, "m-1"), 10);
        assert_eq!(admitted(&mut pace, after(4_999), 7, "m-1"), 0);
        assert_eq!(admitted(&mut pace, after(5_000), 7, "m-1"), 1);
        assert_eq!(
            admitted(&mut pace, after(5_000), 8, "m-1"),
            10,
            "another group"
        );
        assert_eq!(
            admitted(&mut pace, after(5_000), 7, "m-2"),
            10,
            "another member"
        );
        assert_eq!(admitted(&mut pace, after(600_000), 7, "m-1"), 10);
        assert_eq!(pace.whole.len(), 1, "full buckets should have been removed");
    }

    #[test]
    fn what_was_under_way_at_once_is_waited_for_afterwards() {
        let (mut pace, start) = (Pace::default(), LogTime::from_millis(1_000));
        for _ in 0..20 {
            pace.count(start, 7, &member("m-1"));
        }
        assert_eq!(admitted(&mut pace, start.plus_millis(54_999), 7, "m-1"), 0);
        assert_eq!(admitted(&mut pace, start.plus_millis(55_000), 7, "m-1"), 1);
    }
}
