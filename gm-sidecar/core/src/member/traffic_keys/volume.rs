//! TEK volume limits: detects a nearly exhausted key and switches to its successor.

use std::time::{Duration, Instant};

use super::{MOST_PACKETS, REKEY_TIME, Sealed, TrafficKeys, Volume};
use crate::esp::Spi;

impl TrafficKeys {
    /// Records the cumulative usage of an SA. Returns its volume state once, when the SA reaches
    /// its soft limit or is projected to reach its hard limit before a successor could activate.
    pub(in crate::member) fn observe_sealed(
        &mut self,
        spi: Spi,
        sealed: Sealed,
        now: Instant,
        activation_delay: Duration,
    ) -> Option<Volume> {
        let key = self.keys.iter_mut().find(|key| key.spi == spi)?;
        let volume = &mut key.volume;
        let before = volume.seen.replace((now, sealed.octets));
        if volume.used {
            return None;
        }
        let soft = |most: u64| most / 1_000 * volume.soft;
        let far = |most: u64| {
            let Some((at, octets)) = before else {
                return false;
            };
            let elapsed = now.saturating_duration_since(at).as_millis().max(1);
            let rate = u128::from(sealed.octets.saturating_sub(octets));
            let ahead = (activation_delay + REKEY_TIME).as_millis();
            u128::from(most.saturating_sub(sealed.octets)) * elapsed <= rate * ahead
        };
        volume.used = sealed.packets >= soft(MOST_PACKETS)
            || volume
                .limit
                .is_some_and(|most| sealed.octets >= soft(most) || far(most));
        volume.used.then_some(*volume)
    }

    /// Returns the SPIs of nearly exhausted SAs that have not been reported to a key server.
    pub(in crate::member) fn untold(&self) -> Vec<Spi> {
        self.keys
            .iter()
            .filter(|key| key.volume.used && !key.volume.told)
            .map(|key| key.spi)
            .collect()
    }

    /// Marks these nearly exhausted SAs as reported to a key server.
    pub(in crate::member) fn told(&mut self, spis: &[Spi]) {
        for key in self.keys.iter_mut().filter(|key| spis.contains(&key.spi)) {
            key.volume.told = true;
        }
    }

    /// Starts sending with the SA's staged successor now, before the key server switches the other
    /// members. Returns whether it switched.
    ///
    /// The successor must have been received at least `activation_delay` ago, so that all members
    /// have it.
    pub(in crate::member) fn go_ahead(
        &mut self,
        spi: Spi,
        now: Instant,
        activation_delay: Duration,
    ) -> bool {
        let Some(used) = self.keys.iter().find(|key| key.spi == spi) else {
            return false;
        };
        let (lineage, since) = (used.lineage(), used.activate_at);
        let next = self
            .keys
            .iter_mut()
            .filter(|key| key.lineage() == lineage && key.spi != spi && key.activate_at >= since)
            .filter(|key| key.will_be_used() && !key.volume.used)
            .min_by_key(|key| key.activate_at);
        match next {
            Some(next) if now >= next.received + activation_delay => {
                next.ahead.get_or_insert(now);
                true
            }
            _ => false,
        }
    }
}
