//! The TEKs of one group over time: current, staged, and retired ones that receivers still accept.
//!
//! RFC 9838 §2.4.1.4, §4.4.3.1.1: a new SA is accepted at once and used for sending from its
//! activation on; the one before it is no longer used for sending then, and is accepted for the
//! deactivation delay more. Without a successor an SA is used to the end of its lifetime; after
//! that there is none, and what should be encrypted is dropped.

mod candidate;
mod senders;
mod volume;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gikev2::Secret;

pub(super) use self::candidate::{Candidate, Delays, UnusablePolicy, soft_limit};
pub(super) use self::senders::Senders;

use super::pseudotime::Correction;
use crate::data_plane::{AntiReplay, SecurityAssociation};
use crate::esp::Encapsulation;
use crate::esp::{Algorithm, KeyMaterial, Numbers, Spi};
use crate::ip::Family;

/// SPIs remembered after their keys are gone.
const PAST_SPIS: usize = 256;

/// Packets after which an SA of a single sender must have been replaced (RFC 9838 §2.6).
const MOST_PACKETS: u64 = 1 << 32;

/// A rekey reaches everybody within this time.
const REKEY_TIME: Duration = Duration::from_secs(2);

/// What may be sealed with one TEK.
#[derive(Debug, Clone, Copy)]
struct Volume {
    /// Inner octets; none for no limit.
    limit: Option<u64>,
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

/// A TEK as status shows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct KeyTimes {
    pub spi: Spi,
    /// The association it belongs to.
    pub association: u16,
    pub family: Family,
    pub algorithm: Algorithm,
    /// Which packets are refused as repeated or late.
    pub anti_replay: AntiReplay,
    /// Senders use it from here on.
    pub activate_at: Instant,
    /// Senders do not use it any more from here on.
    pub stop_sending_at: Instant,
    /// Nobody accepts it any more from here on.
    pub delete_at: Instant,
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
            old.replaceable
                && key.association == old.association
                && key.family == old.family
                && key.sends_from() <= now
                && now < key.stop_sending_at
        };
        self.remembers(old.spi) && !self.contains(old.spi) && self.keys.iter().any(succeeds)
    }

    /// Whether an SA has this SPI.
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

    /// Deletes one SA at `at`, unless it ends before.
    pub(super) fn delete(&mut self, spi: Spi, at: Instant) {
        for key in self.keys.iter_mut().filter(|key| key.spi == spi) {
            key.deleted = Some(key.deleted.map_or(at, |earlier| earlier.min(at)));
        }
    }

    /// Deletes every SA but those in `kept` at `at`.
    pub(super) fn delete_others(&mut self, kept: &[Spi], at: Instant) {
        for key in self.keys.iter_mut().filter(|key| !kept.contains(&key.spi)) {
            key.deleted = Some(key.deleted.map_or(at, |earlier| earlier.min(at)));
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
            let follows = |new: &&Candidate| {
                new.0.association == key.association && new.0.family == key.family
            };
            let first = named.iter().filter(follows).map(|new| new.0.activate_at);
            let first = first.min();
            let goes_on = match first {
                Some(first) => first > now && key.sends_from() < first,
                None => key.sends_from() <= now,
            };
            if !goes_on {
                key.retired = Some(now);
            }
            let over = grace.map_or(now, |grace| first.map_or(now, |at| at.max(now)) + grace);
            key.deleted = Some(key.deleted.map_or(over, |earlier| earlier.min(over)));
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
        // Of keys that came together, without times of their own to begin, the one that lives longest is the newest.
        self.keys.sort_by_key(|key| {
            (
                key.association,
                key.family,
                key.activate_at,
                key.expires,
                key.spi,
            )
        });
        for index in 0..self.keys.len() {
            let (head, tail) = self.keys.split_at_mut(index + 1);
            let Some(key) = head.last_mut() else { continue };
            let successor = tail
                .iter()
                .take_while(|next| next.association == key.association && next.family == key.family)
                .find(|next| next.will_be_used())
                .map(|next| (next.activate_at, next.sends_from()));
            let mut stop = key.expires;
            let mut delete = key.expires;
            if let Some((at, ours)) = successor {
                stop = stop.min(ours);
                if let Some(delay) = deactivation_delay.filter(|_| key.replaceable) {
                    delete = delete.min(at + delay);
                }
            }
            if let Some(at) = key.deleted {
                delete = delete.min(at);
            }
            if let Some(at) = key.retired {
                stop = stop.min(at);
            }
            key.stop_sending_at = stop.min(delete);
            key.delete_at = delete;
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
            .filter(|key| key.association == association && key.family == family)
            .filter(|key| key.sends_from() < key.stop_sending_at)
            .map(TrafficKey::sends_from)
            .min()
    }

    /// When a registration is due because some association's last key has no successor.
    pub(super) fn soft_expiry(&self) -> Option<Instant> {
        let is_last = |key: &&TrafficKey| {
            !self.keys.iter().any(|other| {
                other.association == key.association
                    && other.family == key.family
                    && other.expires > key.expires
            })
        };
        self.keys
            .iter()
            .filter(is_last)
            .filter_map(|key| key.soft)
            .min()
    }

    /// Whether a key can be used for sending at `now`.
    pub(super) fn has_active(&self, now: Instant) -> bool {
        self.keys
            .iter()
            .any(|key| key.sends_from() <= now && now < key.stop_sending_at)
    }

    /// Whether there is no key at all.
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Times of every key, for status.
    pub(super) fn times(&self) -> Vec<KeyTimes> {
        self.keys
            .iter()
            .map(|key| KeyTimes {
                spi: key.spi,
                association: key.association,
                family: key.family,
                algorithm: key.algorithm,
                anti_replay: key.anti_replay,
                activate_at: key.sends_from(),
                stop_sending_at: key.stop_sending_at,
                delete_at: key.delete_at,
            })
            .collect()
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
