//! Handles pseudotime queries and registration checks from members. Both use the same exchange.
//!
//! While a key server's virtual machine is suspended, its monotonic clock and the group's
//! pseudotime stop, but the members' clocks keep running. A member that registers afterwards gets
//! the key server's time, so packets between it and older members fall outside the replay window.
//!
//! When a member reports a later time, a rekey makes all members query the pseudotime. That rekey
//! changes no key, except that a staged key that some members already use becomes current for all.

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

/// Time after a rekey during which a member that is ahead triggers no further resync, because the
/// member may not have corrected its pseudotime yet.
const RESYNC_COOLDOWN_MS: u64 = 60_000;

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

/// Groups that need a pseudotime resync, with how far their members may be ahead of this key
/// server.
#[derive(Debug, Default)]
pub(super) struct ClockResyncs(BTreeMap<u32, Duration>);

impl ClockResyncs {
    pub(super) fn max_skew(&self, group_id: u32) -> Option<Duration> {
        self.0.get(&group_id).copied()
    }

    /// Requests a resync for a group with a member that is `ahead`. Returns `true` if no resync was
    /// pending for the group.
    fn request(&mut self, group_id: u32, ahead: Duration) -> bool {
        let known = self.0.get(&group_id).copied();
        self.0
            .insert(group_id, known.unwrap_or_default().max(ahead));
        known.is_none()
    }

    /// Clears a group's pending resync, for example after a rekey has been committed.
    pub(super) fn clear(&mut self, group_id: u32) {
        self.0.remove(&group_id);
    }
}

impl KeyServer {
    /// Returns this key server's estimate of replicated time.
    pub fn log_time(&self, now: Instant) -> LogTime {
        self.clock.read(now)
    }

    /// Returns the replicated time that this key server may send to members or write into commands.
    pub(super) fn group_time(&self, now: Instant) -> LogTime {
        match self.role {
            Role::Primary => self.clock.read(now),
            Role::Secondary { .. } | Role::NoQuorum => self.clock.follower_time(now),
        }
    }

    /// Handles a `gap` between this host's clocks. Call this every few seconds, and before handling
    /// datagrams.
    ///
    /// A gap means that the host was suspended, its clock was set, or it was restored from a memory
    /// snapshot. These cases are indistinguishable, so the state is treated as stale. A primary
    /// replaces all keys, which also resynchronises the members' pseudotime. The pseudotime does
    /// not follow the wall clock, which can be set to any value.
    pub fn handle_suspension(&mut self, now: Instant, gap: Duration, entropy: &mut dyn Entropy) {
        if gap < CLOCK_SKEW_THRESHOLD {
            return;
        }
        self.audit
            .push_back(AuditEvent::Suspended { duration: gap });
        self.start_reset();
        if self.role != Role::Primary {
            self.reset = None;
        }
        self.advance(now, entropy);
    }

    /// Responds to a pseudotime query or a registration check. Returns `false` if the datagram is
    /// neither.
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
        // A secondary that has just started knows neither the time nor the latest registrations.
        let can_respond = match self.role {
            Role::Primary => true,
            Role::Secondary { .. } => self.state_is_current && self.clock.is_synced_to_primary(),
            Role::NoQuorum => false,
        };
        if !can_respond {
            return true;
        }
        let time = self.group_time(now);
        let requester = self.state.groups().iter().find_map(|(group_id, group)| {
            let member = group.members.get(query.registration_id)?;
            let key = member.acknowledgement_key.to_secret();
            let position = query.rekey_position();
            let up_to_date = position.is_none_or(|position| is_up_to_date(group, member, position));
            (up_to_date && query.verify(&key)).then_some((*group_id, group, key))
        });
        let Some((group_id, group, key)) = requester else {
            if query.rekey_position().is_some()
                && let Ok(response) = query.build_register_again()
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
        let recently_rekeyed =
            last.is_some_and(|sent| time.millis_since(sent.committed) < RESYNC_COOLDOWN_MS);
        if self.role == Role::Primary
            && ahead >= CLOCK_SKEW_THRESHOLD
            && !recently_rekeyed
            && self.clock_resyncs.request(group_id, ahead)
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

/// Returns whether a member with this Rekey SA SPI and next Message ID has every rekey, or will
/// still be sent the missing rekeys.
fn is_up_to_date(group: &Group, member: &Member, (spi, next_message_id): (RekeySpi, u32)) -> bool {
    let has_all = group
        .rekey_sa
        .as_ref()
        .is_some_and(|sa| RekeySpi::from(sa.spi) == spi && sa.next_message_id <= next_message_id);
    let mut undelivered = group.sent.undelivered();
    member.epoch == group.epoch
        && (has_all || undelivered.any(|sent| RekeySpi::from(sent.message.spi) == spi))
}
