//! The group's pseudotime, and the registration checks of members, which use the same exchange.
//!
//! A suspended virtual machine does not notice the pause: its monotonic clock continues where it stopped, and so does the
//! group's time. Members keep counting. A member that registers afterwards has the key server's time, so packets between it
//! and the others fall outside of the replay window. When a member reports a later time, a rekey makes all members request
//! the time. That rekey changes no key, except that a staged key which members already use becomes current for all.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gikev2::exchange::datagram::{with_marker, without_marker};
use gikev2::rekey::time;
use gikev2::wire::RekeySpi;
use gikev2::{Entropy, Transmit};

use super::{KeyServer, Role};
use crate::audit::AuditEvent;
use crate::log_time::LogTime;
use crate::state::group::Group;
use crate::state::membership::Member;

/// How far clocks may come apart: less does no harm.
const APART: Duration = Duration::from_secs(1);

/// For so long after a rekey members may still have had another time until then: that they are ahead is no news.
const TOLD_MS: u64 = 60_000;

/// The wall clock, carried on by the monotonic clock between readings.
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

/// Groups whose members may count a later time than this key server, and are to be told; and by how much they may be ahead.
#[derive(Debug, Default)]
pub(super) struct Doubts(BTreeMap<u32, Duration>);

impl Doubts {
    pub(super) fn ahead(&self, group_id: u32) -> Option<Duration> {
        self.0.get(&group_id).copied()
    }

    /// Takes note of another doubt; whether it is the first about this group.
    fn add(&mut self, group_id: u32, ahead: Duration) -> bool {
        let known = self.0.get(&group_id).copied();
        self.0
            .insert(group_id, known.unwrap_or_default().max(ahead));
        known.is_none()
    }

    /// The members are told by a rekey.
    pub(super) fn settle(&mut self, group_id: u32) {
        self.0.remove(&group_id);
    }
}

impl KeyServer {
    /// Replicated time as this key server estimates it.
    pub fn log_time(&self, now: Instant) -> LogTime {
        self.clock.read(now)
    }

    /// Replicated time, as this key server may tell it.
    pub(super) fn group_time(&self, now: Instant) -> LogTime {
        match self.role {
            Role::Primary => self.clock.read(now),
            Role::Secondary { .. } | Role::NoQuorum => self.clock.follower(now),
        }
    }

    /// Handles a gap of `stood` between this machine's clocks. Call it every few seconds, and before datagrams are handled.
    ///
    /// The machine was suspended, its clock was set, or it was restored from a snapshot with its memory. All three look the
    /// same, so the state counts as outdated: a primary replaces all keys, which also gives members its time. The group's time
    /// does not follow the wall clock, which may be set to anything.
    pub fn handle_standstill(&mut self, now: Instant, stood: Duration, entropy: &mut dyn Entropy) {
        if stood < APART {
            return;
        }
        self.audit.push_back(AuditEvent::StoodStill { stood });
        self.start_reset();
        if self.role != Role::Primary {
            self.reset = None;
        }
        self.advance(now, entropy);
    }

    /// Responds to a request for the pseudotime or a registration check. Returns `false` when the datagram is something else.
    pub(super) fn handle_time_question(
        &mut self,
        now: Instant,
        local: SocketAddr,
        remote: SocketAddr,
        datagram: &[u8],
    ) -> bool {
        let Some(question) =
            without_marker(local, remote, datagram).and_then(|message| time::parse(message).ok())
        else {
            return false;
        };
        // A secondary that has just started knows neither the time nor the latest registrations.
        let is_informed = match self.role {
            Role::Primary => true,
            Role::Secondary { .. } => self.current && self.clock.follows(),
            Role::NoQuorum => false,
        };
        if !is_informed {
            return true;
        }
        let time = self.group_time(now);
        let asker = self.state.groups().iter().find_map(|(group_id, group)| {
            let member = group.members.get(question.registration_id)?;
            let key = member.acknowledgement_key.to_secret();
            let position = question.rekey_position();
            let current = position.is_none_or(|position| is_up_to_date(group, member, position));
            (current && question.verify(&key)).then_some((*group_id, group, key))
        });
        let Some((group_id, group, key)) = asker else {
            if question.rekey_position().is_some()
                && let Ok(response) = question.register_again()
            {
                self.transmits.push_back(Transmit {
                    local,
                    remote,
                    payload: with_marker(local, remote, response),
                });
            }
            return true;
        };
        let pseudotime_ms = group.pseudotime_ms(time);
        if let Ok(answer) = question.answer(pseudotime_ms, &key) {
            self.transmits.push_back(Transmit {
                local,
                remote,
                payload: with_marker(local, remote, answer),
            });
        }
        let ahead = Duration::from_millis(question.estimate_ms.saturating_sub(pseudotime_ms));
        let last = group.sent.last();
        let told = last.is_some_and(|sent| time.millis_since(sent.committed) < TOLD_MS);
        if self.role == Role::Primary && ahead >= APART && !told && self.doubts.add(group_id, ahead)
        {
            self.agenda.set(group_id, Some(now));
            self.audit.push_back(AuditEvent::MemberAhead {
                group: group.policy.name.clone(),
                registration_id: question.registration_id,
                ahead,
            });
        }
        true
    }
}

/// Returns whether a member at this position has every rekey, or will still be sent those that it lacks.
fn is_up_to_date(group: &Group, member: &Member, (spi, next_message_id): (RekeySpi, u32)) -> bool {
    let has_all = group
        .rekey_sa
        .as_ref()
        .is_some_and(|sa| RekeySpi::from(sa.spi) == spi && sa.next_message_id <= next_message_id);
    let mut undelivered = group.sent.undelivered();
    member.epoch == group.epoch
        && (has_all || undelivered.any(|sent| RekeySpi::from(sent.message.spi) == spi))
}
