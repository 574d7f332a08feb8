//! The volume a TEK may seal: noticing that it comes to an end, and what is used instead.

use std::time::{Duration, Instant};

use super::{MOST_PACKETS, REKEY_TIME, Sealed, TrafficKeys, Volume};
use crate::esp::Spi;

impl TrafficKeys {
    /// Takes in what was sealed with an SA until `now`. Answers its volume once, when nearly as much was sealed as is
    /// allowed, or will have been before a successor could take over.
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

    /// SAs of which nearly as much is used as is allowed, and no key server knows.
    pub(in crate::member) fn untold(&self) -> Vec<Spi> {
        self.keys
            .iter()
            .filter(|key| key.volume.used && !key.volume.told)
            .map(|key| key.spi)
            .collect()
    }

    /// A key server knows of these SAs.
    pub(in crate::member) fn told(&mut self, spis: &[Spi]) {
        for key in self.keys.iter_mut().filter(|key| spis.contains(&key.spi)) {
            key.volume.told = true;
        }
    }

    /// Sends with the staged successor of an SA from `now` on; the others follow when a key server says so. Not when
    /// somebody may still be without it: it must be here for as long as everybody is given for a new key.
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
