//! TEK volume limits: detects a nearly exhausted key and switches to its successor.

use std::time::{Duration, Instant};

use gikev2::Entropy;

use super::{REKEY_PROPAGATION_TIME, TrafficKey, TrafficKeys};
use crate::esp::Spi;

/// Initial delay before the member reports a nearly exhausted key again if the key has not been
/// replaced. The delay doubles with each report.
const EXHAUSTION_REPORT_RETRY_DELAY: Duration = Duration::from_secs(15);

/// Maximum number of packets that a single-sender SA may carry before it must be replaced
/// (RFC 9838 §2.6).
const MAX_PACKETS_PER_SA: u64 = 1 << 32;

/// The volume limit of a TEK and its usage tracking.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::member) struct VolumeLifetime {
    /// Maximum number of plaintext bytes that the key may encrypt, or `None` if unlimited.
    pub(in crate::member) limit: Option<u64>,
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

impl VolumeLifetime {
    /// The soft limit is between 80 and 90 %, so that members with similar traffic do not request
    /// a rekey at the same time.
    pub(super) fn new(kilobytes: Option<u64>, entropy: &mut dyn Entropy) -> Self {
        let mut random = [0];
        entropy.fill(&mut random);
        Self {
            limit: kilobytes.map(|it| it.saturating_mul(1_024)),
            soft_permille: 800 + u64::from(random[0]) * 100 / 256,
            ..Self::default()
        }
    }

    pub(super) fn continue_from(&mut self, known: Self) {
        *self = Self { limit: self.limit, ..known };
    }
}

impl TrafficKeys {
    fn successors(&self, spi: Spi) -> impl Iterator<Item = &TrafficKey> {
        self.chains.values().flat_map(move |it| it.successors(spi))
    }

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
        let key = self.keys_mut().find(|key| key.spi == spi)?;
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
            || volume.limit.is_some_and(|limit| sealed.bytes >= soft(limit) || will_exhaust(limit));
        volume.nearly_exhausted.then_some(*volume)
    }

    /// Returns the SPIs of nearly exhausted SAs.
    ///
    /// A key server cannot store these SPIs while it has no Raft quorum, so a single report could
    /// be lost. The member therefore includes them in every registration.
    pub(in crate::member) fn exhausted_spis(&self) -> Vec<Spi> {
        self.keys().filter(|key| key.volume.nearly_exhausted).map(|key| key.spi).collect()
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
        self.keys().any(|key| {
            let was_ignored =
                |at: Instant| at + activation_delay < key.activation() && key.activation() <= now;
            let is_replaced =
                || self.successors(key.spi).any(|it| it.activation() <= now + activation_delay);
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
        for key in self.keys_mut().filter(|key| spis.contains(&key.spi)) {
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
        let usable =
            self.successors(spi).filter(|it| it.times.will_start() && !it.volume.nearly_exhausted);
        let next = usable
            .min_by_key(|it| it.activation())
            .filter(|it| now >= it.received + activation_delay)
            .map(TrafficKey::spi);
        if let Some(key) = self.keys_mut().find(|it| Some(it.spi) == next) {
            key.times.early_start.get_or_insert(now);
        }
        next.is_some()
    }
}
