//! The TEKs of one group over time: current, staged, and retired ones that receivers still accept.
//!
//! RFC 9838 §2.4.1.4, §4.4.3.1.1: a new SA is accepted at once and used for sending from its
//! activation on; the one before it is no longer used for sending then, and is accepted for the
//! deactivation delay more. Without a successor an SA is used to the end of its lifetime; after
//! that there is none, and what should be encrypted is dropped.

mod candidate;
mod epoch;
mod senders;
mod volume;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gikev2::Secret;

pub(super) use self::candidate::{Candidate, Delays, UnusablePolicy, soft_limit};

use super::pseudotime::Correction;
use super::{KeyPhase, TrafficKeyReport};
use crate::data_plane::{AntiReplay, SecurityAssociation};
use crate::esp::{Algorithm, Encapsulation, KeyMaterial, Numbers, SenderId, Spi};
use crate::ip::Family;

/// SPIs remembered after their keys are gone.
const PAST_SPIS: usize = 256;

/// Packets after which an SA of a single sender must have been replaced (RFC 9838 §2.6).
const MOST_PACKETS: u64 = 1 << 32;

/// A rekey reaches everybody within this time.
const REKEY_TIME: Duration = Duration::from_secs(2);

/// What may be sealed with one TEK.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Volume {
    /// Inner octets; none for no limit.
    pub(super) limit: Option<u64>,
    /// Thousandths of limit and packets at which the key server is told.
    soft: u64,
    /// What was sealed at the last look, and when that was.
    seen: Option<(Instant, u64)>,
    /// Whether it is nearly used up.
    used: bool,
    /// Whether a key server knows that.
    told: bool,
}

/// What was sealed with one SA so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sealed {
    pub packets: u64,
    /// Inner octets.
    pub octets: u64,
}

/// One TEK with its policy and times.
struct TrafficKey {
    spi: Spi,
    association: u16,
    family: Family,
    algorithm: Algorithm,
    secret: Secret,
    anti_replay: AntiReplay,
    numbers: Numbers,
    encapsulation: Encapsulation,
    /// Whether a newer SA of its association takes its place. Else it has equals, perhaps one for each sender, and is
    /// accepted until it is deleted or its lifetime ends (RFC 9838 §2.6).
    replaceable: bool,
    senders: Senders,
    volume: Volume,
    /// When we got it.
    received: Instant,
    activate_at: Instant,
    /// When we use it for sending, if before its time.
    ahead: Option<Instant>,
    /// Whether it is the first key of its association in a new epoch.
    starts_epoch: bool,
    /// End of its lifetime.
    expires: Instant,
    /// When to register again if no successor came by then.
    soft: Option<Instant>,
    deleted: Option<Instant>,
    /// No longer used for sending, whatever comes next.
    retired: Option<Instant>,
    stop_sending_at: Instant,
    delete_at: Instant,
}

/// All TEKs of one group.
#[derive(Default)]
pub(super) struct TrafficKeys {
    keys: Vec<TrafficKey>,
    /// What the last registration granted, for keys to come.
    senders: Senders,
    /// SPIs that were ours, the oldest first.
    past: VecDeque<Spi>,
}

impl TrafficKey {
    /// Keys with the same one follow each other.
    fn lineage(&self) -> (u16, Family) {
        (self.association, self.family)
    }

    fn is_active(&self, now: Instant) -> bool {
        self.sends_from() <= now && now < self.stop_sending_at
    }

    /// Ends it at `at`, unless it was deleted for an earlier time.
    fn delete(&mut self, at: Instant) {
        self.deleted = Some(self.deleted.map_or(at, |earlier| earlier.min(at)));
    }

    /// From when on we send with it.
    fn sends_from(&self) -> Instant {
        self.ahead
            .map_or(self.activate_at, |at| at.min(self.activate_at))
    }

    /// Whether the key lives when its activation comes.
    fn will_be_used(&self) -> bool {
        self.retired.is_none() && self.deleted.is_none_or(|at| self.activate_at < at)
    }
}

impl TrafficKeys {
    /// Whether the SA is known with another key.
    pub(super) fn contradicts(&self, candidate: &Candidate) -> bool {
        self.keys
            .iter()
            .any(|key| key.spi == candidate.0.spi && key.secret != candidate.0.secret)
    }

    /// Whether this SA was forgotten for a successor that is in use.
    pub(super) fn has_left(&self, candidate: &Candidate, now: Instant) -> bool {
        let Candidate(old) = candidate;
        let succeeds = |key: &TrafficKey| {
            old.replaceable && key.lineage() == old.lineage() && key.is_active(now)
        };
        self.remembers(old.spi) && !self.contains(old.spi) && self.keys.iter().any(succeeds)
    }

    pub(super) fn contains(&self, spi: Spi) -> bool {
        self.keys.iter().any(|key| key.spi == spi)
    }

    /// Installs an SA, or takes over new times of one that is known. Another key under its SPI takes its place at once.
    pub(super) fn install(&mut self, candidate: Candidate, now: Instant) {
        let Candidate(mut new) = candidate;
        self.keys
            .retain(|key| key.spi != new.spi || key.secret == new.secret);
        match self.keys.iter_mut().find(|key| key.spi == new.spi) {
            Some(known) => {
                // What is in use stays in use; what is staged may be called earlier or later.
                if known.activate_at <= now {
                    new.activate_at = known.activate_at;
                }
                new.ahead = known.ahead;
                new.received = known.received;
                new.senders = known.senders.clone();
                new.volume = Volume {
                    limit: new.volume.limit,
                    ..known.volume
                };
                *known = new;
            }
            None => {
                new.senders = self.senders.clone();
                self.keys.push(new);
            }
        }
    }

    /// Lets the keys of replaced associations go on under the new numbers. The access list names only those, and at first
    /// their own keys are not active yet: without the old ones nothing could be sent until then.
    pub(super) fn renumber(&mut self, replaced: &[(u16, u16)]) {
        for key in &mut self.keys {
            if let Some((_, new)) = replaced.iter().find(|(old, _)| *old == key.association) {
                key.association = *new;
            }
        }
    }

    /// Deletes the SAs that are `meant` at `at`, unless they end before.
    pub(super) fn delete(&mut self, at: Instant, meant: impl Fn(Spi) -> bool) {
        for key in self.keys.iter_mut().filter(|key| meant(key.spi)) {
            key.delete(at);
        }
    }

    /// Keeps only the SAs in `named` for sending; the others are accepted for `grace` more, or end at once without any.
    ///
    /// While the policy changes, or a new epoch begins, there may be none among them that is in use: then those held so far
    /// go on until there is, as they do with everybody.
    pub(super) fn retire_others(
        &mut self,
        named: &[Candidate],
        now: Instant,
        grace: Option<Duration>,
    ) {
        for key in &mut self.keys {
            if named.iter().any(|new| new.spi() == key.spi) {
                continue;
            }
            let following = named.iter().filter(|new| new.0.lineage() == key.lineage());
            let first = following.map(Candidate::activate_at).min();
            let goes_on = match first {
                Some(first) => first > now && key.sends_from() < first,
                None => key.sends_from() <= now,
            };
            if !goes_on {
                key.retired = Some(now);
            }
            let over = grace.map_or(now, |grace| first.map_or(now, |at| at.max(now)) + grace);
            key.delete(over);
        }
    }

    /// Whether a key server that names these SAs has missed changes of the group: one of them is deleted here, or another
    /// one that we hold outlives them all.
    pub(super) fn outdate(&self, named: &[Candidate]) -> bool {
        let known = |spi| self.keys.iter().find(|key| key.spi == spi);
        let deleted = |spi| known(spi).map_or(self.remembers(spi), |key| key.deleted.is_some());
        let last = named.iter().map(|new| new.0.expires).max();
        let outlives = |key: &TrafficKey| {
            key.deleted.is_none()
                && key.retired.is_none()
                && Some(key.expires) > last
                && named.iter().all(|new| new.0.spi != key.spi)
        };
        named.iter().any(|new| deleted(new.0.spi)) || self.keys.iter().any(outlives)
    }

    /// Forgets every key and Sender-ID at once.
    pub(super) fn clear(&mut self) {
        self.keys.clear();
        self.senders = Senders::default();
    }

    /// Works out who follows whom. Call after every change.
    pub(super) fn settle(&mut self, deactivation_delay: Option<Duration>) {
        self.retire_overtaken(deactivation_delay.unwrap_or_default());
        // Of keys that came together, without times of their own to begin, the one that lives longest is the newest.
        self.keys
            .sort_by_key(|key| (key.lineage(), key.activate_at, key.expires, key.spi));
        for index in 0..self.keys.len() {
            let (head, tail) = self.keys.split_at_mut(index + 1);
            let Some(key) = head.last_mut() else { continue };
            let successor = tail
                .iter()
                .take_while(|next| next.lineage() == key.lineage())
                .find(|next| next.will_be_used());
            let delay = deactivation_delay.filter(|_| key.replaceable);
            let replaced = successor.and_then(|next| Some(next.activate_at + delay?));
            let ends = [replaced, key.deleted].into_iter().flatten();
            key.delete_at = ends.fold(key.expires, Instant::min);
            let followed = successor.map(TrafficKey::sends_from);
            let stops = [followed, key.retired].into_iter().flatten();
            key.stop_sending_at = stops.fold(key.delete_at, Instant::min);
        }
    }

    /// Moves what is still to come: it was counted from a wrong estimate of the group's time.
    pub(super) fn correct(&mut self, correction: Correction, now: Instant) {
        for key in &mut self.keys {
            let times = [&mut key.activate_at, &mut key.expires].into_iter();
            let others = key.soft.iter_mut().chain(&mut key.deleted);
            times.chain(others).for_each(|at| correction.apply(at, now));
        }
    }

    /// Whether any key is used with a time window.
    pub(super) fn uses_time(&self) -> bool {
        let mut keys = self.keys.iter();
        keys.any(|key| key.anti_replay.time_window.is_some())
    }

    /// Drops and wipes keys whose time is over; `true` when there were any.
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        let over = self.keys.extract_if(.., |key| now >= key.delete_at);
        let before = self.past.len();
        self.past.extend(over.map(|key| key.spi));
        let expired = self.past.len() != before;
        while self.past.len() > PAST_SPIS {
            self.past.pop_front();
        }
        expired
    }

    /// Whether an SA of the past had this SPI: whoever still uses it missed something, not we.
    pub(super) fn remembers(&self, spi: Spi) -> bool {
        self.past.contains(&spi)
    }

    /// When [`TrafficKeys::expire`] has something to do.
    pub(super) fn next_end(&self) -> Option<Instant> {
        self.keys.iter().map(|key| key.delete_at).min()
    }

    /// From when on an association has keys to send with; `None` when it has none.
    pub(super) fn in_use_since(&self, association: u16, family: Family) -> Option<Instant> {
        self.keys
            .iter()
            .filter(|key| key.lineage() == (association, family))
            .filter(|key| key.sends_from() < key.stop_sending_at)
            .map(TrafficKey::sends_from)
            .min()
    }

    /// When a registration is due because some association's last key has no successor.
    pub(super) fn soft_expiry(&self) -> Option<Instant> {
        let is_last = |key: &&TrafficKey| {
            let mut others = self.keys.iter();
            !others.any(|other| other.lineage() == key.lineage() && other.expires > key.expires)
        };
        let last = self.keys.iter().filter(is_last);
        last.filter_map(|key| key.soft).min()
    }

    /// Whether a key can be used for sending at `now`.
    pub(super) fn has_active(&self, now: Instant) -> bool {
        self.keys.iter().any(|key| key.is_active(now))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// The state of every key at `now`.
    pub(super) fn status(&self, now: Instant) -> Vec<TrafficKeyReport> {
        let until = |at: Instant| at.saturating_duration_since(now).as_secs_f64();
        let milliseconds = |window: Duration| u64::try_from(window.as_millis()).ok();
        let status = |key: &TrafficKey| TrafficKeyReport {
            spi: key.spi.to_string(),
            association: key.association,
            ip_version: if key.family == Family::V4 { 4 } else { 6 },
            algorithm: format!("{:?}", key.algorithm),
            time_window_milliseconds: key.anti_replay.time_window.and_then(milliseconds),
            phase: if now < key.sends_from() {
                KeyPhase::Staged
            } else if now < key.stop_sending_at {
                KeyPhase::Active
            } else {
                KeyPhase::Retiring
            },
            activates_in_seconds: until(key.sends_from()),
            stops_in_seconds: until(key.stop_sending_at),
            remaining_seconds: until(key.delete_at),
            ..TrafficKeyReport::default()
        };
        self.keys.iter().map(status).collect()
    }

    /// The SAs as the packet path wants them. Where senders cannot be told apart, the window per sender is off.
    pub(super) fn associations(&self, group: usize) -> Vec<Arc<SecurityAssociation>> {
        self.keys
            .iter()
            .filter_map(|key| {
                let material = KeyMaterial::new(key.algorithm, key.secret.as_bytes()).ok()?;
                let Senders { ids, bits } = &key.senders;
                let mut anti_replay = key.anti_replay;
                anti_replay.sender_window &= bits.is_some() || key.numbers == Numbers::Sequential;
                Some(Arc::new(SecurityAssociation {
                    spi: key.spi,
                    group,
                    association: key.association,
                    family: key.family,
                    key: material.numbered(key.numbers),
                    sender_id_bits: bits.unwrap_or(8),
                    sender_ids: match bits {
                        Some(_) => ids.clone(),
                        None => Vec::new(),
                    },
                    volume: key.volume.limit,
                    activate_at: key.sends_from(),
                    stop_sending_at: key.stop_sending_at,
                    delete_at: key.delete_at,
                    anti_replay,
                    encapsulation: key.encapsulation,
                }))
            })
            .collect()
    }
}

/// What one registration granted. Nobody else has these Sender-IDs under the keys that it named and under those that rekeys
/// bring after it. Under others they may be somebody's: in a new epoch the key servers grant them again from the first,
/// while keys of the epoch before may still be in use (RFC 9838 §2.5).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Senders {
    /// One for each queue of the packet path.
    pub(super) ids: Vec<SenderId>,
    /// Bits of a Sender-ID in the IV; without them senders cannot be told apart.
    pub(super) bits: Option<u8>,
}
