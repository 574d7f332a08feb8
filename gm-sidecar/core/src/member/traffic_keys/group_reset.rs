//! Key rollover after a group reset. A reset replaces all keys and starts a new *epoch*.
//!
//! Members keep sending with the old keys until the new keys activate. The key servers might have
//! lost the old keys, and then cannot request their deletion. Each member therefore retires the old
//! keys itself.

use std::time::{Duration, Instant};

use super::{CandidateKey, TrafficKey, TrafficKeys};

impl TrafficKeys {
    /// Prepares the key rollover after a group reset. Call [`Self::update_schedule`] afterwards.
    ///
    /// The new keys normally become active at `activation`. If the old keys expire before then, the
    /// member activates the new keys early. This works because peers can decrypt with a key as soon
    /// as they receive it.
    ///
    /// Also clears the list of expired SPIs. A key server might reuse those SPIs after being
    /// restored from a snapshot.
    pub(in crate::member) fn prepare_rollover_after_reset(
        &mut self,
        now: Instant,
        activation: Instant,
        deactivation_delay: Option<Duration>,
    ) {
        self.expired_spis.clear();
        for key in &mut self.keys {
            // If the group is reset twice in quick succession, the keys from the first reset may
            // not be active yet. Never send with them, because other members might not have them.
            if key.starts_epoch && key.deleted.is_some() && key.effective_activation_time() > now {
                key.retired = Some(now);
            }
        }
        self.update_schedule(deactivation_delay);
        for index in 0..self.keys.len() {
            let key = &self.keys[index];
            if key.activate_at != activation {
                continue;
            }
            let is_earlier = |old: &&TrafficKey| {
                old.sa_number_and_family() == key.sa_number_and_family()
                    && old.activate_at < activation
            };
            let ends = self
                .keys
                .iter()
                .filter(is_earlier)
                .map(|old| old.send_deadline(deactivation_delay));
            let end = ends.fold(now, Instant::max);
            self.keys[index].early_activation = (end < activation).then_some(end);
            self.keys[index].starts_epoch = true;
        }
    }

    /// Postpones the activation of installed keys when the key server goes back to an older key.
    ///
    /// After resuming from suspend, a key server can send a key that has expired here. If the
    /// installed keys kept their activation times, the member would treat that older key as the
    /// latest. It would then delete the newer keys before the group uses them.
    pub(in crate::member) fn postpone_newer_keys(&mut self, candidates: &[CandidateKey]) {
        for earlier in candidates {
            if self.contains(earlier.spi()) {
                continue;
            }
            for later in candidates
                .iter()
                .filter(|it| it.0.sa_number_and_family() == earlier.0.sa_number_and_family())
            {
                let known = self.keys.iter_mut().find(|key| key.spi == later.spi());
                if let Some(known) =
                    known.filter(|_| later.activation_time() > earlier.activation_time())
                {
                    known.activate_at = later.activation_time();
                    known.expires = later.0.expires;
                }
            }
        }
    }

    /// Cancels superseded keys that are left over from before a group reset.
    ///
    /// A leftover key may still be waiting to activate. It is superseded if the member has since
    /// received another key that activates sooner. The leftover key must not replace that newer
    /// key, which might have been issued to lock out a member, for example.
    pub(super) fn retire_superseded_keys(&mut self, deactivation_delay: Duration) {
        for index in 0..self.keys.len() {
            let old = &self.keys[index];
            if old.deleted.is_none() || !old.will_be_used_for_sending() {
                continue;
            }
            let overtakes = |new: &&TrafficKey| {
                new.sa_number_and_family() == old.sa_number_and_family()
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
                self.keys[index].schedule_deletion(at + deactivation_delay);
            }
        }
    }
}

impl TrafficKey {
    /// Returns the latest time at which this member may send with the key. This is at least one
    /// deactivation delay before the key's deletion, so that peers can still decrypt packets in
    /// flight.
    fn send_deadline(&self, deactivation_delay: Option<Duration>) -> Instant {
        let margin = deactivation_delay.and_then(|delay| self.delete_at.checked_sub(delay));
        margin.map_or(self.stop_sending_at, |at| at.min(self.stop_sending_at))
    }
}
