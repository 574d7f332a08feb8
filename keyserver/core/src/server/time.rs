//! The group's pseudotime: members that doubt their estimate ask for it, and when this machine stood still everybody is
//! told.
//!
//! A machine that stands still, as a virtual one that is saved or moved, does not notice: its monotonic clock goes on from
//! where it stood, and the group's time with it. Members count on meanwhile. Who registers afterwards has the key server's
//! time, and packets between it and the others are outside of their windows. Then a rekey has all members ask what the time
//! is. It changes no key but where members went over to the next one already: that one becomes current for all.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gikev2::Transmit;
use gikev2::exchange::datagram::{with_marker, without_marker};
use gikev2::rekey::time;

use super::{KeyServer, Role};
use crate::audit::AuditEvent;
use crate::log_time::LogTime;
use crate::state::group::Group;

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

    /// Takes in for how long this machine stood still since the last look, as far as its clocks tell. Call it every few
    /// seconds, and before datagrams are handled.
    ///
    /// The group's time does not follow: a wall clock may be set to anything. One that was set forward costs a rekey.
    pub fn handle_standstill(&mut self, stood: Duration) {
        if stood < APART {
            return;
        }
        let told = |group: &&Group| group.rekey_sa.is_some() && !group.members.is_empty();
        let groups = self.state.groups().iter();
        for (group_id, _) in groups.filter(|(_, group)| told(group)) {
            self.doubts.add(*group_id, stood);
        }
        self.agenda.look_at_all();
        self.audit.push_back(AuditEvent::StoodStill { stood });
    }

    /// Takes in a member's question for the pseudotime. Answers `false` when the datagram is something else.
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
        let knows = self.has_primary();
        let asker = self.state.groups().iter().find_map(|(group_id, group)| {
            let member = group.members.get(question.registration_id)?;
            Some((*group_id, group, member.acknowledgement_key.to_secret()))
        });
        let Some((group_id, group, key)) =
            asker.filter(|(_, _, key)| knows && question.verify(key))
        else {
            return true;
        };
        let time = self.group_time(now);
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
