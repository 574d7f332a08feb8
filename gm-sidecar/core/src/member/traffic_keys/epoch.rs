//! Key rollover from one epoch to the next.
//!
//! Members keep sending with the old keys until the new keys activate. The key servers may have
//! lost the old keys, so the member retires them on its own.

use std::time::{Duration, Instant};

use super::{CandidateKey, TrafficKey, TrafficKeys};

impl TrafficKeys {
    /// Prepares for an epoch whose first keys activate at `activation`. Call
    /// [`Self::update_schedule`] afterwards.
    ///
    /// If the old keys expire before then, the new keys are used early, which works because
    /// receivers accept a key as soon as they have it. The list of expired SPIs is cleared, because
    /// key servers restored from a snapshot may allocate them again.
    pub(in crate::member) fn start_epoch(
        &mut self,
        now: Instant,
        activation: Instant,
        deactivation_delay: Option<Duration>,
    ) {
        self.expired_spis.clear();
        for key in &mut self.keys {
            // Retire the keys of an epoch that was replaced before it began, because other members
            // may never have received them.
            if key.starts_epoch && key.deleted.is_some() && key.activate_at > now {
                key.retired = Some(now);
            }
        }
        self.update_schedule(deactivation_delay);
        for index in 0..self.keys.len() {
            let key = &self.keys[index];
            if key.activate_at != activation {
                continue;
            }
            let is_earlier =
                |old: &&TrafficKey| old.lineage() == key.lineage() && old.activate_at < activation;
            let ends = self
                .keys
                .iter()
                .filter(is_earlier)
                .map(|old| old.last_use(deactivation_delay));
            let end = ends.fold(now, Instant::max);
            self.keys[index].early_activation = (end < activation).then_some(end);
            self.keys[index].starts_epoch = true;
        }
    }

    /// Returns keys to the staged phase if a registration reactivates an older key, for example
    /// after the key servers were suspended.
    ///
    /// Otherwise the older key would count as their successor, and they would be deleted before the
    /// group uses them.
    pub(in crate::member) fn restage(&mut self, candidates: &[CandidateKey], now: Instant) {
        for earlier in candidates.iter().filter(|it| it.activate_at() <= now) {
            if self.contains(earlier.spi()) {
                continue;
            }
            for later in candidates
                .iter()
                .filter(|it| it.0.lineage() == earlier.0.lineage())
            {
                let known = self.keys.iter_mut().find(|key| key.spi == later.spi());
                if let Some(known) = known.filter(|_| later.activate_at() > now) {
                    known.activate_at = later.activate_at();
                }
            }
        }
    }

    /// Retires staged keys of an old epoch that would activate after a newer key, such as a key
    /// issued after an eviction.
    pub(super) fn retire_superseded(&mut self, deactivation_delay: Duration) {
        for index in 0..self.keys.len() {
            let old = &self.keys[index];
            if old.deleted.is_none() || !old.will_be_used() {
                continue;
            }
            let overtakes = |new: &&TrafficKey| {
                new.lineage() == old.lineage()
                    && new.deleted.is_none()
                    && new.received > old.received
                    && new.activate_at < old.activate_at
            };
            let overtaken = self
                .keys
                .iter()
                .filter(overtakes)
                .map(|new| new.activate_at)
                .min();
            if let Some(at) = overtaken {
                self.keys[index].retired = Some(at);
                self.keys[index].delete(at + deactivation_delay);
            }
        }
    }
}

impl TrafficKey {
    /// Returns the last time at which sending with this key leaves receivers `deactivation_delay`
    /// to accept the packet.
    fn last_use(&self, deactivation_delay: Option<Duration>) -> Instant {
        let margin = deactivation_delay.and_then(|delay| self.delete_at.checked_sub(delay));
        margin.map_or(self.stop_sending_at, |at| at.min(self.stop_sending_at))
    }
}
