//! Triggers for re-registration: key expiry, volume limits, IV exhaustion, and packets that
//! indicate a missed rekey.

use std::time::{Duration, Instant};

use gikev2::Entropy;

use super::Membership;
use crate::esp::Spi;
use crate::member::event::{MemberEventKind, RegistrationReason};
use crate::member::traffic_keys::SaUsage;

const MAX_TRIGGER_INTERVAL: Duration = Duration::from_secs(600);

/// Limits the registrations that packets trigger, because an attacker can forge those.
#[derive(Default)]
pub(super) struct TriggerLimiter {
    /// The doubled interval, or `None` for the configured one.
    interval: Option<Duration>,
    not_before: Option<Instant>,
}

impl TriggerLimiter {
    pub(super) fn reset_interval(&mut self) {
        self.interval = None;
    }

    fn acquire(&mut self, now: Instant, registered_at: Instant, configured: Duration) -> bool {
        let interval = self.interval.unwrap_or(configured);
        let is_allowed = now >= registered_at + interval && Some(now) >= self.not_before;
        if is_allowed {
            self.not_before = Some(now + interval);
            self.interval = Some(interval.saturating_mul(2).min(MAX_TRIGGER_INTERVAL));
        }
        is_allowed
    }
}

impl Membership {
    /// Re-registers after an ESP packet with an unknown SPI matched this group's addresses.
    pub fn handle_unknown_spi(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        self.schedule_rate_limited_registration(now, RegistrationReason::UnknownSpi, entropy);
    }

    /// Re-registers because most of the group's packets fall outside the pseudotime window.
    pub(in crate::member) fn handle_time_skew(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        if self.clock.estimate.get().is_some() && self.keys.uses_time_based_anti_replay() {
            self.schedule_rate_limited_registration(now, RegistrationReason::TimeSkew, entropy);
        }
    }

    fn schedule_rate_limited_registration(
        &mut self,
        now: Instant,
        reason: RegistrationReason,
        entropy: &mut dyn Entropy,
    ) {
        let interval = self.settings.timing.unknown_spi_interval;
        if let Some(last) = &self.registered
            && self.trigger_limiter.acquire(now, last.at, interval)
        {
            self.register_with_jitter(now, reason, entropy);
        }
    }

    /// Switches to a spare Sender-ID, or re-registers if there is none. `exhausted` lists the SAs
    /// that have nearly run out of IVs.
    ///
    /// Does nothing if a later registration has already assigned new Sender-IDs.
    pub fn handle_sender_id_exhausted(&mut self, now: Instant, exhausted: &[Spi]) {
        let uses_latest_ids = |spi: &Spi| self.keys.uses_sender_ids(*spi, self.rekey_sa.senders());
        if !exhausted.iter().any(uses_latest_ids) {
            return;
        }
        if self.rekey_sa.use_next_sender_id(&mut self.keys) {
            self.changed = true;
            return;
        }
        self.request_registration(now, RegistrationReason::SenderIdExhausted, Duration::ZERO);
    }

    /// Compares each SA's total usage with its volume limit. Call about once per second.
    ///
    /// When a TEK nears its limit, the member sends one notification. The key server then switches
    /// the group to the next TEK. A member that already has the next TEK starts using it early.
    pub fn check_volume_limits(&mut self, now: Instant, sealed: &[(Spi, SaUsage)]) {
        let delay = self.policy.activation_delay;
        for (spi, sealed) in sealed {
            let Some(volume) = self.keys.record_usage(*spi, *sealed, now, delay) else {
                continue;
            };
            let switches_early = self.keys.activate_successor_early(*spi, now, delay);
            if switches_early {
                self.refresh_keys_and_rules(now);
            }
            self.events.push(MemberEventKind::VolumeNearlyUsed {
                spi: *spi,
                bytes: sealed.bytes,
                limit: volume.limit,
                switches_early,
            });
        }
        if self.registered.is_some()
            && self.retries.due().is_none()
            && self.keys.must_report_volume_limit(now, delay)
        {
            self.request_registration(now, RegistrationReason::TrafficKeyVolume, Duration::ZERO);
        }
    }

    pub(super) fn check_soft_limits(&mut self, now: Instant) {
        let due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
        if due(self.keys.soft_expiry()) {
            self.request_registration(now, RegistrationReason::TrafficKeyExpiry, Duration::ZERO);
        } else if due(self.rekey_sa.soft_expiry()) {
            self.request_registration(now, RegistrationReason::RekeyKeyExpiry, Duration::ZERO);
        }
    }
}
