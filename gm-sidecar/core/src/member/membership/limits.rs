//! What makes a registered member register again: ends of keys, of volumes and of Sender-IDs, and packets that tell of a
//! rekey that was missed.

use std::time::{Duration, Instant};

use gikev2::Entropy;

use super::Membership;
use crate::esp::Spi;
use crate::member::event::{MemberEventKind, RegistrationReason};
use crate::member::traffic_keys::Sealed;

impl Membership {
    /// Takes note that ESP packets with an SPI of no SA arrive for addresses of this group.
    ///
    /// They are not authentic, so registrations they cause are rare, and rarer while they bring
    /// nothing.
    pub fn handle_unknown_spi(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        self.register_when_due(now, RegistrationReason::UnknownSpi, entropy);
    }

    /// Takes note that most packets of the group are refused for their pseudotime.
    pub(in crate::member) fn handle_time_skew(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        if self.pseudotime.get().is_some() && self.keys.uses_time() {
            self.register_when_due(now, RegistrationReason::TimeSkew, entropy);
        }
    }

    /// Registers again for a reason that others can cause: not soon after the last time, and ever less often.
    fn register_when_due(
        &mut self,
        now: Instant,
        reason: RegistrationReason,
        entropy: &mut dyn Entropy,
    ) {
        let gate = &mut self.unknown_spi;
        let recent = self
            .registered
            .as_ref()
            .is_none_or(|last| now.saturating_duration_since(last.at) < gate.interval);
        if recent || gate.not_before.is_some_and(|at| now < at) {
            return;
        }
        gate.not_before = Some(now + gate.interval);
        gate.interval = gate
            .interval
            .saturating_mul(2)
            .min(Duration::from_secs(600));
        self.register_soon(now, reason, entropy);
    }

    /// Takes note that a Sender-ID of ours has few IVs left under the keys of `scarce`: goes on with the next one we were
    /// granted, or registers for another. That helps only keys that go with the last registration.
    pub fn handle_sender_id_exhausted(&mut self, now: Instant, scarce: &[Spi]) {
        let helps = |spi: &Spi| self.keys.seals_with_last_grant(*spi);
        if !scarce.iter().any(helps) {
            return;
        }
        if self.keys.pass_over_first_sender_id() {
            self.changed = true;
            return;
        }
        self.request_registration(now, RegistrationReason::SenderIdExhausted, Duration::ZERO);
    }

    /// Takes in, about once a second, what was sealed with each SA of this process so far. A TEK of which nearly as much is
    /// used as its policy allows is reported to a key server once, which then has the group change to the next one; if
    /// that one is here already, this member goes ahead.
    pub fn observe_sealed(&mut self, now: Instant, sealed: &[(Spi, Sealed)]) {
        let delay = self.policy.activation_delay;
        for (spi, sealed) in sealed {
            let Some(volume) = self.keys.observe_sealed(*spi, *sealed, now, delay) else {
                continue;
            };
            let ahead = self.keys.go_ahead(*spi, now, delay);
            if ahead {
                self.settle(now);
            }
            self.events.push_back(MemberEventKind::VolumeNearlyUsed {
                spi: *spi,
                octets: sealed.octets,
                limit: volume.limit,
                ahead,
            });
        }
        if self.registered.is_some()
            && self.next_attempt.is_none()
            && !self.keys.untold().is_empty()
        {
            self.request_registration(now, RegistrationReason::TrafficKeyVolume, Duration::ZERO);
        }
    }

    pub(super) fn check_soft_limits(&mut self, now: Instant) {
        let due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
        if due(self.keys.soft_expiry()) {
            self.request_registration(now, RegistrationReason::TrafficKeyExpiry, Duration::ZERO);
        } else if due(self.rekey_soft) {
            self.request_registration(now, RegistrationReason::RekeyKeyExpiry, Duration::ZERO);
        }
    }
}
