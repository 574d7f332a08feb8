//! Lifecycle of a group's TEKs: staged, active and retiring (RFC 9838 §2.4.1.4, §4.4.3.1.1).
//!
//! A new SA is used for receiving immediately, and for sending from its activation time. Its
//! predecessor then stops being used for sending, but is still accepted for the deactivation delay.
//! An SA without a successor is used until it expires, after which protected traffic is dropped.

mod group_reset;
mod key_validation;
mod sender_ids;
mod volume_limits;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gikev2::Secret;
use gikev2::crypto::digest::sha256;

pub(super) use self::key_validation::{
    CandidateKey, KeyDelays, UnusablePolicy, compute_soft_expiry,
};

use super::pseudotime::ClockCorrection;
use super::{KeyPhase, TrafficKeyReport};
use crate::data_plane::{AntiReplaySettings, SecurityAssociation};
use crate::esp::{Algorithm, Encapsulation, KeyMaterial, SenderId, SequenceNumbering, Spi};
use crate::ip::Family;

/// Maximum number of SPIs remembered after their keys have expired.
const MAX_EXPIRED_SPIS: usize = 256;

/// Maximum number of packets that a single-sender SA may carry before it must be replaced
/// (RFC 9838 §2.6).
const MAX_PACKETS_PER_SA: u64 = 1 << 32;

/// Time within which a rekey is assumed to reach all members.
const REKEY_PROPAGATION_TIME: Duration = Duration::from_secs(2);

/// The volume limit of a TEK and its usage tracking.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct VolumeLifetime {
    /// Maximum number of plaintext bytes that the key may encrypt, or `None` if unlimited.
    pub(super) limit: Option<u64>,
    /// Soft volume limit, in thousandths of the hard limit (800 means 80%). It applies to both
    /// bytes and packets. On reaching it, the member notifies the key server.
    soft_permille: u64,
    /// Time of the previous usage check, and the total bytes encrypted by then.
    last_sample: Option<(Instant, u64)>,
    /// Whether the key has reached its soft limit.
    nearly_exhausted: bool,
    /// The time at which a key server was last notified that the key is nearly exhausted.
    reported_at: Option<Instant>,
    /// Number of times that this member has notified a key server that the key is nearly exhausted.
    /// Notifications in quick succession count as one.
    reports: u32,
}

/// Total packets and bytes encrypted with one SA.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SaUsage {
    pub packets: u64,
    /// Total size of the inner packets.
    pub bytes: u64,
}

/// A TEK with its policy and its activation and expiry times.
struct TrafficKey {
    spi: Spi,
    association: u16,
    family: Family,
    algorithm: Algorithm,
    secret: Secret,
    anti_replay: AntiReplaySettings,
    numbering: SequenceNumbering,
    encapsulation: Encapsulation,
    /// Whether this SA is retired when a newer SA covers the same traffic.
    ///
    /// If `false`, several SAs can coexist, for example one per sender. Each SA then accepts
    /// packets until it expires or is deleted (RFC 9838 §2.6).
    replaceable: bool,
    senders: AssignedSenderIds,
    volume: VolumeLifetime,
    /// Time at which the key was received.
    received: Instant,
    activate_at: Instant,
    /// Time at which this member starts sending with the key, if earlier than `activate_at`.
    early_activation: Option<Instant>,
    /// Whether the key was issued when the key server reset the group and replaced all keys.
    starts_epoch: bool,
    /// End of the key's lifetime.
    expires: Instant,
    /// Time at which to re-register if no successor has arrived.
    soft_expiry: Option<Instant>,
    deleted: Option<Instant>,
    /// Time from which the key must not be used for sending, even without a successor.
    retired: Option<Instant>,
    stop_sending_at: Instant,
    delete_at: Instant,
}

/// All TEKs of one group.
#[derive(Default)]
pub(super) struct TrafficKeys {
    keys: Vec<TrafficKey>,
    /// Sender-IDs from the latest registration, used for newly installed keys.
    senders: AssignedSenderIds,
    /// SPIs and fingerprints of expired keys, oldest first.
    ///
    /// A key server that was restored from a snapshot may reuse an SPI for a new key. The
    /// fingerprint distinguishes the new key from the expired one.
    expired_spis: VecDeque<(Spi, [u8; 32])>,
}

impl TrafficKey {
    /// Identifies the traffic that this key protects, by the SA number used in rules and the
    /// address family. A new key replaces only keys for the same traffic.
    fn sa_number_and_family(&self) -> (u16, Family) {
        (self.association, self.family)
    }

    fn spi_and_fingerprint(&self) -> (Spi, [u8; 32]) {
        (self.spi, sha256(&[self.secret.as_bytes()]))
    }

    fn is_active(&self, now: Instant) -> bool {
        self.effective_activation_time() <= now && now < self.stop_sending_at
    }

    /// Schedules the key's deletion for `at`, unless an earlier deletion is already scheduled.
    fn schedule_deletion(&mut self, at: Instant) {
        self.deleted = Some(self.deleted.map_or(at, |earlier| earlier.min(at)));
    }

    /// Returns the time at which this member starts sending with the key.
    fn effective_activation_time(&self) -> Instant {
        self.early_activation
            .map_or(self.activate_at, |at| at.min(self.activate_at))
    }

    /// Returns `false` if the key is retired, or if it will be deleted before it activates.
    fn will_be_used_for_sending(&self) -> bool {
        self.retired.is_none() && self.deleted.is_none_or(|at| self.activate_at < at)
    }
}

impl TrafficKeys {
    /// Returns whether the candidate's SPI is already installed with a different key.
    pub(super) fn has_spi_conflict(&self, candidate: &CandidateKey) -> bool {
        self.keys
            .iter()
            .any(|key| key.spi == candidate.0.spi && key.secret != candidate.0.secret)
    }

    /// Returns whether a received SA has already expired on this member and been replaced by an
    /// active SA.
    pub(super) fn is_already_replaced(&self, candidate: &CandidateKey, now: Instant) -> bool {
        let CandidateKey(old) = candidate;
        let succeeds = |key: &TrafficKey| {
            old.replaceable
                && key.sa_number_and_family() == old.sa_number_and_family()
                && key.is_active(now)
        };
        self.expired_spis.contains(&old.spi_and_fingerprint())
            && !self.contains(old.spi)
            && self.keys.iter().any(succeeds)
    }

    /// Returns whether this member has an active or staged key whose SPI is not in `listed`.
    /// Ignores keys that are scheduled for deletion.
    pub(super) fn has_outbound_key_not_in(&self, listed: &[Spi], now: Instant) -> bool {
        self.keys.iter().any(|key| {
            key.deleted.is_none() && now < key.stop_sending_at && !listed.contains(&key.spi)
        })
    }

    /// Prevents sending with staged keys that a rekey no longer lists. Affects only SAs for which
    /// the rekey lists another key.
    pub(super) fn retire_staged_keys_not_in(&mut self, listed: &[Spi], now: Instant) {
        let listed_keys = self.keys.iter().filter(|key| listed.contains(&key.spi));
        let listed_sas = Vec::from_iter(listed_keys.map(TrafficKey::sa_number_and_family));
        for key in &mut self.keys {
            if key.deleted.is_none()
                && key.effective_activation_time() > now
                && !listed.contains(&key.spi)
                && listed_sas.contains(&key.sa_number_and_family())
            {
                key.retired = Some(now);
            }
        }
    }

    pub(super) fn contains(&self, spi: Spi) -> bool {
        self.keys.iter().any(|key| key.spi == spi)
    }

    /// Installs an SA, or updates the times of an already installed SA. A different key with the
    /// same SPI is replaced immediately.
    pub(super) fn install(&mut self, candidate: CandidateKey, now: Instant) {
        let CandidateKey(mut new) = candidate;
        self.keys
            .retain(|key| key.spi != new.spi || key.secret == new.secret);
        match self.keys.iter_mut().find(|key| key.spi == new.spi) {
            Some(existing) => {
                // Keep the activation time of a key that is already active. Only a future
                // activation can be rescheduled.
                if existing.activate_at <= now {
                    new.activate_at = existing.activate_at;
                }
                new.early_activation = existing.early_activation;
                new.received = existing.received;
                new.senders = existing.senders.clone();
                new.volume = VolumeLifetime {
                    limit: new.volume.limit,
                    ..existing.volume
                };
                *existing = new;
            }
            None => {
                new.senders = self.senders.clone();
                // Keys are sorted by `activate_at`. If this member started using an older key ahead
                // of schedule, that key could sort after the new one. Move it just before the new
                // key. An earlier time would also delete its predecessor early, which other members
                // still use.
                let just_before = new.activate_at.checked_sub(Duration::from_millis(1));
                for old in &mut self.keys {
                    if old.sa_number_and_family() == new.sa_number_and_family()
                        && old.is_active(now)
                        && old.expires < new.expires
                        && old.activate_at > new.activate_at
                    {
                        old.activate_at = old
                            .effective_activation_time()
                            .max(just_before.unwrap_or(now));
                    }
                }
                self.keys.push(new);
            }
        }
    }

    /// Activates newly received keys early if the old keys would otherwise expire first.
    ///
    /// This can happen when a GDOI rekey arrives late. The rekey has no timestamp, so the member
    /// cannot subtract its age from the activation delay.
    pub(super) fn activate_new_keys_before_old_expire(
        &mut self,
        now: Instant,
        deactivation_delay: Duration,
    ) {
        for index in 0..self.keys.len() {
            let new = &self.keys[index];
            let older = self.keys.iter().filter(|old| {
                old.sa_number_and_family() == new.sa_number_and_family()
                    && old.activate_at < new.activate_at
            });
            let expiry = older.map(|old| old.expires).max().unwrap_or(now);
            if new.received == now
                && expiry > now
                && expiry < new.activate_at + REKEY_PROPAGATION_TIME
            {
                let on_time = expiry.checked_sub(deactivation_delay).unwrap_or(now);
                self.keys[index].early_activation =
                    Some(on_time.max(now + REKEY_PROPAGATION_TIME).min(expiry));
            }
        }
    }

    /// Updates the SA number of each installed key to match a new access list.
    ///
    /// Rules refer to SAs by number, and a new list can change the numbers. Renumbering lets the
    /// installed keys carry traffic until their replacements activate. `replaced` holds pairs of
    /// `(old number, new number)`.
    pub(super) fn update_sa_numbers(&mut self, replaced: &[(u16, u16)]) {
        for key in &mut self.keys {
            if let Some((_, new)) = replaced.iter().find(|(old, _)| *old == key.association) {
                key.association = *new;
            }
        }
    }

    /// Schedules the deletion of each SA whose SPI satisfies the predicate. An SA that expires
    /// earlier is not affected.
    pub(super) fn schedule_deletion(&mut self, at: Instant, matches: impl Fn(Spi) -> bool) {
        for key in self.keys.iter_mut().filter(|key| matches(key.spi)) {
            key.schedule_deletion(at);
        }
    }

    /// Phases out all installed SAs that are not among the newly received `candidates`.
    ///
    /// The member keeps sending with an old SA until the SA's successor activates. After a policy
    /// change or a group reset, that activation may be in the future. If there is no successor, the
    /// member keeps sending until `switchover`, when the new access list takes effect.
    ///
    /// After that, the old SA still accepts inbound packets for the `grace` period. If `grace` is
    /// `None`, the SA is deleted immediately.
    pub(super) fn retire_keys_not_in(
        &mut self,
        candidates: &[CandidateKey],
        now: Instant,
        switchover: Option<Instant>,
        grace: Option<Duration>,
    ) {
        for key in &mut self.keys {
            if candidates.iter().any(|new| new.spi() == key.spi) {
                continue;
            }
            let following = candidates
                .iter()
                .filter(|new| new.0.sa_number_and_family() == key.sa_number_and_family());
            let first = following
                .map(CandidateKey::activation_time)
                .min()
                .or(switchover);
            let keeps_sending = match first {
                Some(first) => first > now && key.effective_activation_time() < first,
                None => key.effective_activation_time() <= now,
            };
            if !keeps_sending {
                key.retired = Some(now);
            }
            let delete_at = grace.map_or(now, |grace| first.map_or(now, |at| at.max(now)) + grace);
            key.schedule_deletion(delete_at);
        }
    }

    /// Returns whether the installed keys are newer than the `candidates` that a key server sent.
    /// If so, that key server's state is stale.
    ///
    /// The result is `true` if this member has already deleted one of the candidates. It is also
    /// `true` if an installed key is missing from the candidates and expires after all of them.
    pub(super) fn is_newer_than(&self, candidates: &[CandidateKey]) -> bool {
        let existing = |spi| self.keys.iter().find(|key| key.spi == spi);
        let deleted =
            |spi| existing(spi).map_or(self.is_expired_spi(spi), |key| key.deleted.is_some());
        let last = candidates.iter().map(|new| new.0.expires).max();
        let outlives = |key: &TrafficKey| {
            key.deleted.is_none()
                && key.retired.is_none()
                && Some(key.expires) > last
                && candidates.iter().all(|new| new.0.spi != key.spi)
        };
        candidates.iter().any(|new| deleted(new.0.spi)) || self.keys.iter().any(outlives)
    }

    /// Removes all keys and Sender-IDs immediately.
    pub(super) fn clear(&mut self) {
        self.keys.clear();
        self.senders = AssignedSenderIds::default();
    }

    /// Sorts the keys and recomputes `stop_sending_at` and `delete_at` for each. Call after every
    /// change to the keys.
    pub(super) fn update_schedule(&mut self, deactivation_delay: Option<Duration>) {
        self.retire_superseded_keys(deactivation_delay.unwrap_or_default());
        // Among keys with the same activation time, treat the key that expires last as the newest.
        self.keys.sort_by_key(|key| {
            (
                key.sa_number_and_family(),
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
                .take_while(|next| next.sa_number_and_family() == key.sa_number_and_family())
                .find(|next| next.will_be_used_for_sending());
            let delay = deactivation_delay.filter(|_| key.replaceable);
            let replaced = successor.and_then(|next| Some(next.activate_at + delay?));
            let ends = [replaced, key.deleted].into_iter().flatten();
            key.delete_at = ends.fold(key.expires, Instant::min);
            let followed = successor.map(TrafficKey::effective_activation_time);
            let stops = [followed, key.retired].into_iter().flatten();
            key.stop_sending_at = stops.fold(key.delete_at, Instant::min);
        }
    }

    /// Shifts all future key deadlines by a pseudotime correction.
    pub(super) fn apply_correction(&mut self, correction: ClockCorrection, now: Instant) {
        for key in &mut self.keys {
            let times = [&mut key.activate_at, &mut key.expires].into_iter();
            let others = key.soft_expiry.iter_mut().chain(&mut key.deleted);
            times.chain(others).for_each(|at| correction.apply(at, now));
        }
    }

    /// Returns whether any key uses time-based anti-replay.
    pub(super) fn uses_time_based_anti_replay(&self) -> bool {
        let mut keys = self.keys.iter();
        keys.any(|key| key.anti_replay.time_window.is_some())
    }

    /// Removes and zeroizes expired keys. Returns whether any key was removed.
    pub(super) fn remove_expired(&mut self, now: Instant) -> bool {
        let removed = self.keys.extract_if(.., |key| now >= key.delete_at);
        let before = self.expired_spis.len();
        self.expired_spis
            .extend(removed.map(|key| key.spi_and_fingerprint()));
        let expired = self.expired_spis.len() != before;
        while self.expired_spis.len() > MAX_EXPIRED_SPIS {
            self.expired_spis.pop_front();
        }
        expired
    }

    /// Returns whether `spi` belongs to a recently expired SA. If a peer still uses such an SPI,
    /// the peer has missed a rekey.
    pub(super) fn is_expired_spi(&self, spi: Spi) -> bool {
        self.expired_spis.iter().any(|(expired, _)| *expired == spi)
    }

    /// Returns the next time at which [`TrafficKeys::remove_expired`] removes a key.
    pub(super) fn next_expiry(&self) -> Option<Instant> {
        self.keys.iter().map(|key| key.delete_at).min()
    }

    /// Returns the activation time of the first outbound key for this SA number and address family.
    /// Returns `None` if there is no such key.
    pub(super) fn earliest_activation_time(
        &self,
        association: u16,
        family: Family,
    ) -> Option<Instant> {
        self.keys
            .iter()
            .filter(|key| key.sa_number_and_family() == (association, family))
            .filter(|key| key.effective_activation_time() < key.stop_sending_at)
            .map(TrafficKey::effective_activation_time)
            .min()
    }

    /// Returns the time at which the member must re-register to get new TEKs. This is the earliest
    /// soft expiry of any key that has no replacement yet.
    pub(super) fn soft_expiry(&self) -> Option<Instant> {
        let is_last = |key: &&TrafficKey| {
            let mut others = self.keys.iter();
            !others.any(|other| {
                other.sa_number_and_family() == key.sa_number_and_family()
                    && other.expires > key.expires
            })
        };
        let last = self.keys.iter().filter(is_last);
        last.filter_map(|key| key.soft_expiry).min()
    }

    /// Returns whether any key is usable for sending at `now`.
    pub(super) fn has_active_key(&self, now: Instant) -> bool {
        self.keys.iter().any(|key| key.is_active(now))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Returns the status of every key at `now`.
    pub(super) fn status(&self, now: Instant) -> Vec<TrafficKeyReport> {
        let until = |at: Instant| at.saturating_duration_since(now).as_secs_f64();
        let milliseconds = |window: Duration| u64::try_from(window.as_millis()).ok();
        let status = |key: &TrafficKey| TrafficKeyReport {
            spi: key.spi.to_string(),
            association: key.association,
            ip_version: if key.family == Family::V4 { 4 } else { 6 },
            algorithm: format!("{:?}", key.algorithm),
            time_window_milliseconds: key.anti_replay.time_window.and_then(milliseconds),
            phase: if now < key.effective_activation_time() {
                KeyPhase::Staged
            } else if now < key.stop_sending_at {
                KeyPhase::Active
            } else {
                KeyPhase::Retiring
            },
            activates_in_seconds: until(key.effective_activation_time()),
            stops_in_seconds: until(key.stop_sending_at),
            remaining_seconds: until(key.delete_at),
            ..TrafficKeyReport::default()
        };
        self.keys.iter().map(status).collect()
    }

    /// Builds the SAs for the data plane. Per-sender replay windows are disabled if the Sender-ID
    /// length is unknown.
    pub(super) fn build_security_associations(
        &self,
        group: usize,
    ) -> Vec<Arc<SecurityAssociation>> {
        self.keys
            .iter()
            .filter_map(|key| {
                let material = KeyMaterial::new(key.algorithm, key.secret.as_bytes()).ok()?;
                let AssignedSenderIds { ids, bits } = &key.senders;
                let mut anti_replay = key.anti_replay;
                anti_replay.sender_window &=
                    bits.is_some() || key.numbering == SequenceNumbering::Sequential;
                Some(Arc::new(SecurityAssociation {
                    spi: key.spi,
                    group,
                    association: key.association,
                    family: key.family,
                    key: material.with_sequence_numbering(key.numbering),
                    sender_id_bits: bits.unwrap_or(8),
                    sender_ids: match bits {
                        Some(_) => ids.clone(),
                        None => Vec::new(),
                    },
                    byte_limit: key.volume.limit,
                    activate_at: key.effective_activation_time(),
                    stop_sending_at: key.stop_sending_at,
                    delete_at: key.delete_at,
                    anti_replay,
                    encapsulation: key.encapsulation,
                }))
            })
            .collect()
    }
}

/// The Sender-IDs that this member received in one registration.
///
/// A Sender-ID is part of the IV. When the key server resets the group, it reassigns the Sender-IDs
/// (RFC 9838 §2.5). The previous owner of an ID might still send with the old keys. If this member
/// used the ID with a key older than the registration, both members could produce the same IV.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct AssignedSenderIds {
    /// The Sender-IDs, one for each send queue.
    pub(super) ids: Vec<SenderId>,
    /// Width of the Sender-ID field in the IV. If `None`, senders cannot be distinguished.
    pub(super) bits: Option<u8>,
}
