//! TEK volume limits: detects a nearly exhausted key and switches to its successor.

use std::time::{Duration, Instant};

use super::{MAX_PACKETS_PER_SA, REKEY_PROPAGATION_TIME, SaUsage, TrafficKeys, VolumeLifetime};
use crate::esp::Spi;

/// Initial delay before the member reports a nearly exhausted key again if the key has not been
/// replaced. The delay doubles with each report.
const EXHAUSTION_REPORT_RETRY_DELAY: Duration = Duration::from_secs(15);

impl TrafficKeys {
    /// Records the total usage of an SA. Returns `Some` once, when the SA becomes nearly exhausted.
    ///
    /// An SA is nearly exhausted in two cases. Either it has reached its soft limit, or the current
    /// traffic rate would exhaust it before a new key could activate.
    pub(in crate::member) fn record_usage(
        &mut self,
        spi: Spi,
        sealed: SaUsage,
        now: Instant,
        activation_delay: Duration,
    ) -> Option<VolumeLifetime> {
        let key = self.keys.iter_mut().find(|key| key.spi == spi)?;
        let volume = &mut key.volume;
        let before = volume.last_sample.replace((now, sealed.bytes));
        if volume.nearly_exhausted {
            return None;
        }
        let soft = |limit: u64| limit / 1_000 * volume.soft_permille;
        let will_exhaust = |limit: u64| {
            let Some((at, bytes)) = before else {
                return false;
            };
            let elapsed = now.saturating_duration_since(at).as_millis().max(1);
            let rate = u128::from(sealed.bytes.saturating_sub(bytes));
            let lead_time = (activation_delay + REKEY_PROPAGATION_TIME).as_millis();
            u128::from(limit.saturating_sub(sealed.bytes)) * elapsed <= rate * lead_time
        };
        volume.nearly_exhausted = sealed.packets >= soft(MAX_PACKETS_PER_SA)
            || volume
                .limit
                .is_some_and(|limit| sealed.bytes >= soft(limit) || will_exhaust(limit));
        volume.nearly_exhausted.then_some(*volume)
    }

    /// Returns the SPIs of nearly exhausted SAs.
    ///
    /// A key server cannot store these SPIs while it has no Raft quorum, so a single report could
    /// be lost. The member therefore includes them in every registration.
    pub(in crate::member) fn exhausted_spis(&self) -> Vec<Spi> {
        self.keys
            .iter()
            .filter(|key| key.volume.nearly_exhausted)
            .map(|key| key.spi)
            .collect()
    }

    /// Returns whether the member must re-register to report an SA that is near its volume limit.
    ///
    /// The key server ignores a report that is sent more than `activation_delay` before the key's
    /// scheduled activation. The member repeats such a report when the key activates.
    ///
    /// A key server can also lose a report in a failover or restore. The member therefore repeats
    /// the report if no replacement key activates.
    pub(in crate::member) fn must_report_volume_limit(
        &self,
        now: Instant,
        activation_delay: Duration,
    ) -> bool {
        self.keys.iter().any(|key| {
            let was_ignored =
                |at: Instant| at + activation_delay < key.activate_at && key.activate_at <= now;
            let is_replaced = || {
                self.keys.iter().any(|next| {
                    next.sa_number_and_family() == key.sa_number_and_family()
                        && next.activate_at > key.activate_at
                        && next.activate_at <= now + activation_delay
                })
            };
            let was_lost = |at: Instant| {
                let delay = EXHAUSTION_REPORT_RETRY_DELAY * (1 << (key.volume.reports - 1).min(10));
                now >= at + delay && !is_replaced()
            };
            let reported_at = key.volume.reported_at;
            key.volume.nearly_exhausted
                && reported_at.is_none_or(|at| was_ignored(at) || was_lost(at))
        })
    }

    /// Marks these nearly exhausted SAs as reported to a key server.
    pub(in crate::member) fn mark_exhaustion_reported(&mut self, spis: &[Spi], now: Instant) {
        for key in self.keys.iter_mut().filter(|key| spis.contains(&key.spi)) {
            let previous = key.volume.reported_at.replace(now);
            key.volume.reports +=
                u32::from(previous.is_none_or(|at| now >= at + EXHAUSTION_REPORT_RETRY_DELAY));
        }
    }

    /// Activates the successor of an SA now, without waiting for the rest of the group. Returns
    /// `true` on success.
    ///
    /// The successor must have arrived at least `activation_delay` ago. This ensures that all
    /// members have received it.
    pub(in crate::member) fn activate_successor_early(
        &mut self,
        spi: Spi,
        now: Instant,
        activation_delay: Duration,
    ) -> bool {
        let Some(used) = self.keys.iter().find(|key| key.spi == spi) else {
            return false;
        };
        let (lineage, since) = (
            used.sa_number_and_family(),
            used.effective_activation_time(),
        );
        let next = self
            .keys
            .iter_mut()
            .filter(|key| {
                key.sa_number_and_family() == lineage && key.spi != spi && key.activate_at >= since
            })
            .filter(|key| key.will_be_used_for_sending() && !key.volume.nearly_exhausted)
            .min_by_key(|key| key.activate_at);
        match next {
            Some(next) if now >= next.received + activation_delay => {
                next.early_activation.get_or_insert(now);
                true
            }
            _ => false,
        }
    }
}
