//! Responds to members' queries for the pseudotime (the group's anti-replay clock). Members also
//! use these queries to check that they are still registered.
//!
//! Suspending a key server's virtual machine stops its monotonic clock and its pseudotime. The
//! members' clocks keep running. A member that registers afterwards gets a lagging pseudotime.
//! Packets between new and old members then fall outside the replay window.
//!
//! If a member's clock is ahead of the key server's clock, the primary (Raft leader) sends a rekey.
//! This rekey creates no keys, but makes all members query the pseudotime. If some members already
//! use the next traffic key, the rekey also activates that key for all members.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gikev2::exchange::datagram::strip_non_esp_marker;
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

/// Minimum time between a rekey and the next resync of the anti-replay clock (pseudotime), in
/// milliseconds.
///
/// A member whose clock is ahead normally triggers a resync. Just after a rekey, however, the
/// member may still be correcting its clock.
const PSEUDOTIME_RESYNC_COOLDOWN_MS: u64 = 30_000;

impl KeyServer {
    /// Returns this key server's estimate of the cluster-wide clock, which is replicated through
    /// the Raft log.
    pub fn cluster_time(&self, now: Instant) -> LogTime {
        self.clock.log().time_at(now)
    }

    /// Handles a possible jump of this host's clock by `gap`. A gap below `CLOCK_SKEW_THRESHOLD` is
    /// ignored. Call this every few seconds, and before handling datagrams.
    ///
    /// A jump means that the host was suspended, the wall clock was set, or a VM memory snapshot
    /// was restored. The key server cannot distinguish these cases, so it treats its state as
    /// stale. If it is the Raft leader, it replaces all keys, which also resynchronises the
    /// members' anti-replay clocks (pseudotime).
    ///
    /// The gap is not added to the pseudotime, because the wall clock can be set to any value.
    pub fn handle_clock_jump(&mut self, now: Instant, gap: Duration, entropy: &mut dyn Entropy) {
        if gap < CLOCK_SKEW_THRESHOLD {
            return;
        }
        self.audit.push_back(AuditEvent::Suspended { duration: gap });
        self.distrust_state(&self.role.clone());
        self.run_pending_work(now, entropy);
    }

    /// Responds to a member's pseudotime query. The query may also ask whether the member is still
    /// registered. Returns `false` if `datagram` is not a pseudotime query.
    pub(super) fn handle_pseudotime_query(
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
        // Answer the time query only if this key server's state and clock are up to date. Both may
        // be stale on a secondary that has just started.
        if self.role != Role::Primary && !(self.is_witness() && self.clock.is_synced(&self.role)) {
            return true;
        }
        let time = self.clock.timestamp(now, &self.role);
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
                self.transmits.push_back(Transmit::ike(local, remote, response));
            }
            return true;
        };
        let pseudotime_ms = group.pseudotime_ms(time);
        if let Ok(time_response) = query.build_response(pseudotime_ms, &key) {
            self.transmits.push_back(Transmit::ike(local, remote, time_response));
        }
        let ahead = Duration::from_millis(query.estimate_ms.saturating_sub(pseudotime_ms));
        let last = group.sent.last();
        let recently_rekeyed = last
            .is_some_and(|sent| time.millis_since(sent.committed) < PSEUDOTIME_RESYNC_COOLDOWN_MS);
        if self.role == Role::Primary
            && ahead >= CLOCK_SKEW_THRESHOLD
            && !recently_rekeyed
            && self.work.entry(group_id).or_default().request_resync(ahead)
        {
            self.timers.set_deadline(group_id, Some(now));
            self.audit.push_back(AuditEvent::MemberAhead {
                group: group.policy.name.clone(),
                registration_id: query.registration_id,
                ahead,
            });
        }
        true
    }
}

/// Returns whether a member has received all rekeys, based on its reported Rekey SA SPI and next
/// Message ID. Ignores rekeys that are still being delivered.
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
