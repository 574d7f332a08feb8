//! The TEKs of one group: a [`chain`] for each SA and IP version, whose deadlines come from
//! [`schedule`].

mod chain;
mod key_validation;
mod schedule;
mod sender_ids;
mod volume_limits;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use gikev2::Secret;
use gikev2::crypto::digest::sha256;

use self::chain::KeyChain;
pub(super) use self::key_validation::{KeyDelays, UnusablePolicy, compute_soft_expiry};
use self::schedule::{Deadlines, KeyTimes};
pub(super) use self::sender_ids::AssignedSenderIds;
pub use self::volume_limits::SaUsage;
use self::volume_limits::VolumeLifetime;
use super::pseudotime::ClockCorrection;
use super::{KeyPhase, TrafficKeyReport};
use crate::data_plane::{AntiReplaySettings, SecurityAssociation};
use crate::esp::{Algorithm, Encapsulation, KeyMaterial, SequenceNumbering, Spi};
use crate::ip::Family;

const MAX_EXPIRED_SPIS: usize = 256;

/// Time within which a rekey is assumed to reach all members.
const REKEY_PROPAGATION_TIME: Duration = Duration::from_secs(2);

/// The SA number that rules refer to, and the IP version.
type ChainId = (u16, Family);

pub(super) struct TrafficKey {
    spi: Spi,
    chain: ChainId,
    algorithm: Algorithm,
    secret: Secret,
    anti_replay: AntiReplaySettings,
    numbering: SequenceNumbering,
    encapsulation: Encapsulation,
    senders: AssignedSenderIds,
    volume: VolumeLifetime,
    times: KeyTimes,
    received: Instant,
    /// Time at which to re-register if no successor has arrived.
    soft_expiry: Option<Instant>,
    /// Whether this is the first key after the key server has replaced all keys.
    starts_epoch: bool,
}

#[derive(Default)]
pub(super) struct TrafficKeys {
    chains: BTreeMap<ChainId, KeyChain>,
    deactivation_delay: Option<Duration>,
    /// The SA numbers whose last key was for pairs. They outlive the keys.
    pair_associations: BTreeSet<u16>,
    /// SPIs and fingerprints of expired keys, oldest first. A key server that was restored from a
    /// snapshot may reuse an SPI for a new key.
    expired_spis: VecDeque<(Spi, [u8; 32])>,
    /// Time at which this member's first keys become active. Until then, other members encrypt with
    /// older keys that this member lacks.
    awaited_activation: Option<Instant>,
    could_send: bool,
}

impl TrafficKey {
    pub(super) fn spi(&self) -> Spi {
        self.spi
    }

    pub(super) fn activation(&self) -> Instant {
        self.times.activation()
    }

    fn fingerprint(&self) -> (Spi, [u8; 32]) {
        (self.spi, sha256(&[self.secret.as_bytes()]))
    }
}

impl TrafficKeys {
    fn keys(&self) -> impl Iterator<Item = &TrafficKey> {
        self.chains.values().flat_map(KeyChain::iter)
    }

    fn keys_mut(&mut self) -> impl Iterator<Item = &mut TrafficKey> {
        self.chains.values_mut().flat_map(KeyChain::iter_mut)
    }

    fn get(&self, spi: Spi) -> Option<&TrafficKey> {
        self.keys().find(|key| key.spi == spi)
    }

    /// Returns the keys with their deadlines, in the reverse order of [`Self::keys`].
    fn scheduled(&self) -> impl Iterator<Item = (&TrafficKey, Deadlines)> {
        self.chains.values().rev().flat_map(|it| it.schedule(self.deactivation_delay))
    }

    pub(super) fn contains(&self, spi: Spi) -> bool {
        self.get(spi).is_some()
    }

    pub(super) fn has_spi_conflict(&self, new: &TrafficKey) -> bool {
        self.get(new.spi).is_some_and(|key| key.secret != new.secret)
    }

    /// Returns whether a received key has already expired here, and has an active successor.
    pub(super) fn is_already_replaced(&self, old: &TrafficKey, now: Instant) -> bool {
        old.times.announced.replaceable
            && self.expired_spis.contains(&old.fingerprint())
            && !self.contains(old.spi)
            && self.scheduled().any(|(key, it)| key.chain == old.chain && it.is_sending(now))
    }

    /// Returns whether an active or staged key is neither `listed` nor about to be deleted.
    pub(super) fn has_outbound_key_not_in(&self, listed: &[Spi], now: Instant) -> bool {
        self.scheduled().any(|(key, it)| {
            key.times.deleted.is_none() && now < it.stop_sending && !listed.contains(&key.spi)
        })
    }

    /// Prevents sending with staged keys that a rekey no longer lists. Affects only SAs for which
    /// the rekey lists another key.
    pub(super) fn retire_staged_keys_not_in(&mut self, listed: &[Spi], now: Instant) {
        let chains =
            self.chains.values_mut().filter(|it| it.iter().any(|key| listed.contains(&key.spi)));
        for key in chains.flat_map(KeyChain::iter_mut) {
            if key.times.deleted.is_none() && key.times.start() > now && !listed.contains(&key.spi)
            {
                key.times.retired = Some(now);
            }
        }
    }

    /// Installs or updates the keys of one message. Another key with the same SPI is removed.
    pub(super) fn install(&mut self, listed: Vec<TrafficKey>, now: Instant) {
        let mut by_chain = BTreeMap::<_, Vec<_>>::new();
        for mut new in listed {
            if let Some(known) = self.get(new.spi).filter(|it| it.secret == new.secret) {
                new.times.active_since = Some(known.activation()).filter(|at| *at <= now);
                new.times.early_start = known.times.early_start;
                (new.received, new.senders) = (known.received, known.senders.clone());
                new.volume.continue_from(known.volume);
            }
            self.retain(|it| {
                it.spi != new.spi || (it.secret == new.secret && it.chain == new.chain)
            });
            match new.algorithm {
                Algorithm::Aes256GcmPairs => self.pair_associations.insert(new.chain.0),
                _ => self.pair_associations.remove(&new.chain.0),
            };
            by_chain.entry(new.chain).or_default().push(new);
        }
        for (id, listed) in by_chain {
            self.chains.entry(id).or_default().install(listed);
        }
    }

    /// Installs the keys of a registration. `epoch_start` is their first activation, if the key
    /// server has just replaced all keys.
    pub(super) fn install_registration(
        &mut self,
        listed: Vec<TrafficKey>,
        now: Instant,
        epoch_start: Option<Instant>,
    ) {
        let unknown = listed.iter().filter(|it| !self.contains(it.spi));
        let unknown: Vec<_> = unknown.map(|it| (it.chain, it.activation())).collect();
        self.renew_sender_ids(&listed);
        self.install(listed, now);
        // A key server that was suspended can go back to a key that has expired here. The keys
        // after it then wait for their turn again.
        for key in self.keys_mut().filter(|it| !it.times.is_withdrawn()) {
            if unknown
                .iter()
                .any(|(chain, at)| *chain == key.chain && *at < key.times.announced.activates)
            {
                key.times.active_since = None;
            }
        }
        let had_keys = self.has_active_key(now) && self.awaited_activation.is_none();
        self.awaited_activation = epoch_start.filter(|_| !had_keys);
        if let Some(activation) = epoch_start {
            self.expired_spis.clear();
            for chain in self.chains.values_mut() {
                chain.start_epoch(now, activation, self.deactivation_delay);
            }
        }
    }

    /// Starts the `new` keys early if the old keys would otherwise expire first. A GDOI rekey has
    /// no timestamp, so the member cannot subtract its age from the activation delay.
    pub(super) fn start_before_old_keys_expire(&mut self, new: &[Spi], now: Instant) {
        for chain in self.chains.values_mut() {
            let mut expiry = now;
            for TrafficKey { spi, times, .. } in chain.iter_mut() {
                if new.contains(spi)
                    && expiry > now
                    && expiry < times.activation() + REKEY_PROPAGATION_TIME
                {
                    let on_time = expiry
                        .checked_sub(self.deactivation_delay.unwrap_or_default())
                        .unwrap_or(now);
                    times.early_start = Some(on_time.max(now + REKEY_PROPAGATION_TIME).min(expiry));
                }
                expiry = expiry.max(times.announced.expires);
            }
        }
    }

    /// Gives chains the SA numbers of a new access list, so that they carry traffic until their
    /// replacements activate. `replaced` holds pairs of `(old number, new number)`.
    pub(super) fn update_sa_numbers(&mut self, replaced: &[(u16, u16)]) {
        for ((number, family), mut chain) in std::mem::take(&mut self.chains) {
            let new = replaced.iter().find(|(old, _)| *old == number);
            let id = (new.map_or(number, |(_, new)| *new), family);
            chain.iter_mut().for_each(|key| key.chain = id);
            self.chains.entry(id).or_default().merge(chain);
        }
    }

    pub(super) fn schedule_deletion(&mut self, at: Instant, matches: impl Fn(Spi) -> bool) {
        for key in self.keys_mut().filter(|key| matches(key.spi)) {
            key.times.delete_by(at);
        }
    }

    /// Phases out the keys that a registration has not `listed`. The key servers may have lost
    /// them, and then cannot request their deletion.
    ///
    /// Such a key sends until its successor activates, or else until the new access list takes
    /// effect at `switchover`. It then receives for the deactivation delay.
    pub(super) fn retire_keys_not_in(
        &mut self,
        listed: &[TrafficKey],
        now: Instant,
        switchover: Option<Instant>,
    ) {
        let grace = self.deactivation_delay.unwrap_or_default();
        for key in self.keys_mut().filter(|key| listed.iter().all(|it| it.spi != key.spi)) {
            let successors = listed.iter().filter(|it| it.chain == key.chain);
            let end = successors.map(TrafficKey::activation).min().or(switchover);
            let start = key.times.start();
            if end.map_or(start > now, |end| end <= now.max(start)) {
                key.times.retired = Some(now);
            }
            key.times.delete_by(end.map_or(now, |at| at.max(now)) + grace);
        }
    }

    /// Returns whether the key server that sent `listed` has stale state. That is the case if this
    /// member has deleted one of those keys, or has another key that expires after all of them.
    pub(super) fn is_newer_than(&self, listed: &[TrafficKey]) -> bool {
        let is_deleted =
            |spi| self.get(spi).map_or(self.is_expired_spi(spi), |key| key.times.deleted.is_some());
        let last = listed.iter().map(|it| it.times.announced.expires).max();
        let outlives = |key: &TrafficKey| {
            !key.times.is_withdrawn()
                && Some(key.times.announced.expires) > last
                && listed.iter().all(|it| it.spi != key.spi)
        };
        listed.iter().any(|it| is_deleted(it.spi)) || self.keys().any(outlives)
    }

    pub(super) fn clear(&mut self) {
        self.chains.clear();
    }

    pub(super) fn set_deactivation_delay(&mut self, delay: Option<Duration>) {
        self.deactivation_delay = delay;
    }

    pub(super) fn apply_correction(&mut self, correction: ClockCorrection, now: Instant) {
        for TrafficKey { times, soft_expiry, .. } in self.keys_mut() {
            let announced = [&mut times.announced.activates, &mut times.announced.expires];
            let others = [soft_expiry, &mut times.early_start, &mut times.deleted];
            for at in others.into_iter().flatten().chain(announced) {
                correction.apply(at, now);
            }
        }
    }

    pub(super) fn pair_associations(&self) -> BTreeSet<u16> {
        let keys = self.keys().filter(|it| it.algorithm == Algorithm::Aes256GcmPairs);
        &self.pair_associations | &keys.map(|it| it.chain.0).collect()
    }

    pub(super) fn uses_time_based_anti_replay(&self) -> bool {
        self.keys().any(|key| key.anti_replay.time_window.is_some())
    }

    fn retain(&mut self, keeps: impl Fn(&TrafficKey) -> bool) {
        self.chains.retain(|_, chain| chain.retain(&keeps));
    }

    /// Removes and zeroizes expired keys. Returns whether any key was removed.
    pub(super) fn remove_expired(&mut self, now: Instant) -> bool {
        let expired = self.scheduled().filter(|(_, it)| it.delete <= now);
        let expired: Vec<_> = expired.map(|(key, _)| key.fingerprint()).collect();
        self.retain(|key| expired.iter().all(|(spi, _)| *spi != key.spi));
        self.expired_spis.extend(&expired);
        self.expired_spis.drain(..self.expired_spis.len().saturating_sub(MAX_EXPIRED_SPIS));
        self.could_send |= self.has_active_key(now);
        !expired.is_empty()
    }

    /// Returns `true` once after the last key has stopped sending.
    pub(super) fn has_just_run_out(&mut self, now: Instant) -> bool {
        !self.has_active_key(now) && std::mem::take(&mut self.could_send)
    }

    pub(super) fn awaited_activation(&self) -> Option<Instant> {
        self.awaited_activation
    }

    /// Returns `true` once when the awaited activation has come.
    pub(super) fn finish_waiting(&mut self, now: Instant) -> bool {
        self.awaited_activation.take_if(|at| *at <= now).is_some()
    }

    /// Returns whether `spi` belongs to a recently expired SA. If a peer still uses such an SPI,
    /// the peer has missed a rekey.
    pub(super) fn is_expired_spi(&self, spi: Spi) -> bool {
        self.expired_spis.iter().any(|(expired, _)| *expired == spi)
    }

    pub(super) fn next_expiry(&self) -> Option<Instant> {
        self.scheduled().map(|(_, it)| it.delete).min()
    }

    /// Returns the time from which a chain can send.
    pub(super) fn first_start(&self, chain: ChainId) -> Option<Instant> {
        let keys = self.chains.get(&chain)?.schedule(self.deactivation_delay);
        keys.filter(|(_, it)| it.start_sending < it.stop_sending)
            .map(|(_, it)| it.start_sending)
            .min()
    }

    /// Returns the time at which the member must re-register, because a chain is running out.
    pub(super) fn soft_expiry(&self) -> Option<Instant> {
        let of_last_key = |chain: &KeyChain| {
            chain.iter().max_by_key(|key| key.times.announced.expires)?.soft_expiry
        };
        self.chains.values().filter_map(of_last_key).min()
    }

    fn has_active_key(&self, now: Instant) -> bool {
        self.scheduled().any(|(_, it)| it.is_sending(now))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.chains.is_empty()
    }

    pub(super) fn status(&self, now: Instant) -> Vec<TrafficKeyReport> {
        let until = |at: Instant| at.saturating_duration_since(now).as_secs_f64();
        let milliseconds = |window: Duration| u64::try_from(window.as_millis()).ok();
        let status = |(key, times): (&TrafficKey, Deadlines)| TrafficKeyReport {
            spi: key.spi.to_string(),
            association: key.chain.0,
            ip_version: if key.chain.1 == Family::V4 { 4 } else { 6 },
            algorithm: format!("{:?}", key.algorithm),
            time_window_milliseconds: key.anti_replay.time_window.and_then(milliseconds),
            phase: if now < times.start_sending {
                KeyPhase::Staged
            } else if now < times.stop_sending {
                KeyPhase::Active
            } else {
                KeyPhase::Retiring
            },
            activates_in_seconds: until(times.start_sending),
            stops_in_seconds: until(times.stop_sending),
            remaining_seconds: until(times.delete),
            ..TrafficKeyReport::default()
        };
        self.scheduled().collect::<Vec<_>>().into_iter().rev().map(status).collect()
    }

    /// Builds the SAs for the data plane. Per-sender replay windows are disabled if the Sender-ID
    /// length is unknown.
    pub(super) fn build_security_associations(
        &self,
        group: usize,
    ) -> Vec<Arc<SecurityAssociation>> {
        self.scheduled()
            .collect::<Vec<_>>()
            .into_iter()
            .rev()
            .filter_map(|(key, times)| {
                let material = KeyMaterial::new(key.algorithm, key.secret.as_bytes()).ok()?;
                let AssignedSenderIds { ids, bits } = &key.senders;
                let mut anti_replay = key.anti_replay;
                anti_replay.sender_window &=
                    bits.is_some() || key.numbering == SequenceNumbering::Sequential;
                Some(Arc::new(SecurityAssociation {
                    spi: key.spi,
                    group,
                    association: key.chain.0,
                    family: key.chain.1,
                    key: material.with_sequence_numbering(key.numbering),
                    sender_id_bits: bits.unwrap_or(8),
                    sender_ids: match bits {
                        Some(_) => ids.clone(),
                        None => Vec::new(),
                    },
                    byte_limit: key.volume.limit,
                    activate_at: times.start_sending,
                    stop_sending_at: times.stop_sending,
                    delete_at: times.delete,
                    anti_replay,
                    encapsulation: key.encapsulation,
                }))
            })
            .collect()
    }
}
