//! Responds to members' pseudotime queries. Members use the same exchange to check that they are
//! still registered.
//!
//! Suspending a key server's virtual machine stops its monotonic clock and the group's pseudotime.
//! The members' clocks keep running. A member that registers afterwards gets the key server's
//! lagging time. Packets between new and old members then fall outside the replay window.
//!
//! If a member reports a later time than the key server's, the primary sends a rekey that makes all
//! members query the pseudotime. This rekey creates no keys. However, if some members already use
//! the next traffic key, the rekey activates that key for all members.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gikev2::exchange::datagram::{add_non_esp_marker, strip_non_esp_marker};
use gikev2::rekey::time;
use gikev2::wire::RekeySpi;
use gikev2::{Entropy, Transmit};

use super::{KeyServer, Role};
use crate::audit::AuditEvent;
use crate::log_time::LogTime;
use crate::state::group::Group;
use crate::state::membership::Member;

/// Clock skew below this threshold is harmless and is ignored.
const CLOCK_SKEW_THRESHOLD: Duration = Duration::from_secs(1);

/// Minimum time between a rekey and the next pseudotime resync, in milliseconds. Members need this
/// time to correct their pseudotime.
const PSEUDOTIME_RESYNC_COOLDOWN_MS: u64 = 60_000;

/// The wall clock, extrapolated with the monotonic clock between readings.
#[derive(Clone, Copy)]
pub(super) struct UnixClock {
    read_at: Instant,
    unix_ms: u64,
}

impl UnixClock {
    pub(super) fn new(read_at: Instant, unix_ms: u64) -> Self {
        Self { read_at, unix_ms }
    }

    pub(super) fn read(&self, now: Instant) -> u64 {
        let elapsed = now.saturating_duration_since(self.read_at).as_millis();
        self.unix_ms
            .saturating_add(u64::try_from(elapsed).unwrap_or(u64::MAX))
    }
}

/// Pending pseudotime resyncs. Maps each group ID to the largest clock skew between a member and
/// this key server.
#[derive(Debug, Default)]
pub(super) struct PendingPseudotimeResyncs(BTreeMap<u32, Duration>);

impl PendingPseudotimeResyncs {
    pub(super) fn max_skew(&self, group_id: u32) -> Option<Duration> {
        self.0.get(&group_id).copied()
    }

    /// Schedules a pseudotime resync for a group. `skew` is how far a member's clock is ahead of
    /// this key server's clock. Returns `true` if no resync was pending for the group.
    fn schedule_resync(&mut self, group_id: u32, skew: Duration) -> bool {
        let known = self.0.get(&group_id).copied();
        self.0.insert(group_id, known.unwrap_or_default().max(skew));
        known.is_none()
    }

    /// Clears a group's pending resync, for example after a rekey has been committed.
    pub(super) fn clear(&mut self, group_id: u32) {
        self.0.remove(&group_id);
    }
}

impl KeyServer {
    /// Returns this key server's estimate of the cluster-wide clock, which is replicated through
    /// the Raft log.
    pub fn log_time(&self, now: Instant) -> LogTime {
        self.clock.read(now)
    }

    /// Returns the cluster-wide time to use in Raft commands and in messages to members.
    pub(super) fn outgoing_timestamp(&self, now: Instant) -> LogTime {
        match self.role {
            Role::Primary => self.clock.read(now),
            Role::Secondary { .. } | Role::NoQuorum => self.clock.read_as_secondary(now),
        }
    }

    /// Handles a time jump on this host. `gap` is the size of the jump. Call this every few
    /// seconds, and before handling datagrams.
    ///
    /// A jump has three possible causes: the host was suspended, the wall clock was set, or a
    /// memory snapshot was restored. The key server cannot tell these apart, so it treats its state
    /// as stale. A primary replaces all keys, which also resynchronises the members' pseudotime.
    ///
    /// The pseudotime does not follow the wall clock, because the wall clock can be set to any
    /// value.
    pub fn handle_suspension(&mut self, now: Instant, gap: Duration, entropy: &mut dyn Entropy) {
        if gap < CLOCK_SKEW_THRESHOLD {
            return;
        }
        self.audit
            .push_back(AuditEvent::Suspended { duration: gap });
        self.start_key_reset();
        if self.role != Role::Primary {
            self.reset = None;
        }
        self.run_pending_work(now, entropy);
    }

    /// Responds to a member's pseudotime query. The query may also ask whether the member is still
    /// registered. Returns `false` for any other datagram.
    pub(super) fn handle_time_query(
        &mut self,
        now: Instant,
        local: SocketAddr,
        remote: SocketAddr,
        datagram: &[u8],
    ) -> bool {
        let Some(query) = strip_non_esp_marker(local, remote, datagram)
            .and_then(|message| time::parse(message).ok())
        else {
            return false;
        };
        // Respond only if the state and the clock are up to date. A secondary that has just started
        // knows neither the time nor the latest registrations.
        let can_respond = match self.role {
            Role::Primary => true,
            Role::Secondary { .. } => self.state_is_current && self.clock.is_synced_to_primary(),
            Role::NoQuorum => false,
        };
        if !can_respond {
            return true;
        }
        let time = self.outgoing_timestamp(now);
        let requester = self.state.groups().iter().find_map(|(group_id, group)| {
            let member = group.members.get(query.registration_id)?;
            let key = member.acknowledgement_key.to_secret();
            let position = query.rekey_position();
            let up_to_date =
                position.is_none_or(|position| is_member_up_to_date(group, member, position));
            (up_to_date && query.verify(&key)).then_some((*group_id, group, key))
        });
        let Some((group_id, group, key)) = requester else {
            if query.rekey_position().is_some()
                && let Ok(response) = query.build_reregister_response()
            {
                self.transmits.push_back(Transmit {
                    local,
                    remote,
                    payload: add_non_esp_marker(local, remote, response),
                });
            }
            return true;
        };
        let pseudotime_ms = group.pseudotime_ms(time);
        if let Ok(time_response) = query.build_response(pseudotime_ms, &key) {
            self.transmits.push_back(Transmit {
                local,
                remote,
                payload: add_non_esp_marker(local, remote, time_response),
            });
        }
        let ahead = Duration::from_millis(query.estimate_ms.saturating_sub(pseudotime_ms));
        let last = group.sent.last();
        let recently_rekeyed = last
            .is_some_and(|sent| time.millis_since(sent.committed) < PSEUDOTIME_RESYNC_COOLDOWN_MS);
        if self.role == Role::Primary
            && ahead >= CLOCK_SKEW_THRESHOLD
            && !recently_rekeyed
            && self.clock_resyncs.schedule_resync(group_id, ahead)
        {
            self.timers.set(group_id, Some(now));
            self.audit.push_back(AuditEvent::MemberAhead {
                group: group.policy.name.clone(),
                registration_id: query.registration_id,
                ahead,
            });
        }
        true
    }
}

/// Returns whether a member has all rekeys, apart from rekeys that are still being delivered. The
/// Rekey SA SPI and the next Message ID are the values that the member reported.
fn is_member_up_to_date(
    group: &Group,
    member: &Member,
    (spi, next_message_id): (RekeySpi, u32),
) -> bool {
    let has_all = group
        .rekey_sa
        .as_ref()
        .is_some_and(|sa| RekeySpi::from(sa.spi) == spi && sa.next_message_id <= next_message_id);
    let mut undelivered = group.sent.undelivered_rekeys();
    member.epoch == group.epoch
        && (has_all || undelivered.any(|sent| RekeySpi::from(sent.message.spi) == spi))
}
