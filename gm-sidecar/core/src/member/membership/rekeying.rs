//! Applies authenticated rekeys and handles rejected rekeys.

use std::fmt::Display;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gikev2::exchange::datagram::strip_non_esp_marker;
use gikev2::exchange::delivery::SaDeletions;
use gikev2::initiator::InbandRekey;
use gikev2::rekey::receiver::RekeyOutcome;
use gikev2::rekey::{RESET_MESSAGE_ID, RekeyError};
use gikev2::wire::GroupSecurityAssociation;
use gikev2::{Entropy, Secret, Transmit};

use super::protocol::RekeyReceiver;
use super::{Membership, PendingReset};
use crate::data_plane::Direction;
use crate::esp::Spi;
use crate::member::event::{MemberEventKind, RegistrationReason};
use crate::member::pseudotime;
use crate::member::traffic_keys::{KeyDelays, TrafficKey, UnusablePolicy};

/// Maximum time that the member postpones deleting an SA while it waits for the replacement SA to
/// activate.
///
/// No group can configure an activation delay above this limit. If a new SA activates even later,
/// it must belong to a future scheduled rollover. The member does not wait for such an SA.
const MAX_WAIT_FOR_REPLACEMENT_SA: Duration = Duration::from_secs(60);

/// The smallest advance of the pseudotime that counts as a clock jump instead of drift.
const MIN_CLOCK_JUMP_MS: u64 = 5_000;

/// The contents of an authenticated and validated rekey, independent of protocol and transport.
pub(super) struct RekeyUpdate {
    pub(super) message_id: u32,
    pub(super) gsa: Option<GroupSecurityAssociation>,
    pub(super) data: Vec<(gikev2::wire::Spi, Secret)>,
    pub(super) new_rekey_sa: bool,
    pub(super) deletes: SaDeletions,
}

impl Membership {
    /// Returns whether the rekey in `datagram` belongs to one of this membership's Rekey SAs.
    pub fn has_sa_for_rekey(&self, local: SocketAddr, remote: SocketAddr, datagram: &[u8]) -> bool {
        let message = strip_non_esp_marker(local, remote, datagram);
        message
            .zip(self.rekey_sa.receiver())
            .is_some_and(|(message, it)| it.has_sa_for_message(message))
    }

    /// Handles a GSA_REKEY or GROUPKEY-PUSH datagram received at `local` from `remote`.
    ///
    /// New SAs are used for receiving immediately, and for sending from their activation time.
    /// Replaced SAs are kept until the deactivation delay has passed (RFC 9838 §2.4.1.4).
    pub fn handle_rekey(
        &mut self,
        now: Instant,
        local: SocketAddr,
        remote: SocketAddr,
        datagram: &[u8],
        entropy: &mut dyn Entropy,
    ) {
        let Some(message) = strip_non_esp_marker(local, remote, datagram) else {
            return;
        };
        let acknowledgement =
            match self.rekey_sa.receiver().filter(|it| it.matches_protocol(message)) {
                Some(RekeyReceiver::GIkev2(_)) => {
                    self.handle_gsa_rekey(now, local, remote, message, entropy)
                }
                Some(RekeyReceiver::Gdoi(_)) => self.handle_groupkey_push(now, message, entropy),
                None => None,
            };
        if let Some(message) = acknowledgement {
            self.transmits.push_back(Transmit::ike(local, remote, message));
        }
    }

    /// Handles a GSA_REKEY. Returns the acknowledgement if the key server requested it.
    fn handle_gsa_rekey(
        &mut self,
        now: Instant,
        local: SocketAddr,
        remote: SocketAddr,
        message: &[u8],
        entropy: &mut dyn Entropy,
    ) -> Option<Vec<u8>> {
        let Some(RekeyReceiver::GIkev2(receiver)) = self.rekey_sa.receiver_mut() else {
            return None;
        };
        let pseudotime_ms = self.clock.milliseconds_at(now);
        let (acknowledgement, needs_time_query) =
            match receiver.handle_rekey_with_age_check(now, pseudotime_ms, message) {
                Ok(RekeyOutcome::Accepted(accepted)) => {
                    let update = RekeyUpdate {
                        message_id: accepted.message_id,
                        gsa: accepted.gsa,
                        data: accepted.data,
                        new_rekey_sa: accepted.new_rekey.is_some(),
                        deletes: accepted.deletes,
                    };
                    (accepted.acknowledgement, self.apply_gsa_rekey(now, update, entropy))
                }
                Ok(RekeyOutcome::Duplicate { acknowledgement }) => {
                    self.events.push(MemberEventKind::DuplicateRekey);
                    (acknowledgement, false)
                }
                Ok(RekeyOutcome::Incomplete) => (None, false),
                Err(error) => {
                    let rejected = receiver.take_rejected_policy();
                    self.block_rejected_flows(now, rejected.as_ref());
                    self.handle_rejected_rekey(now, &error, entropy);
                    (None, matches!(error, RekeyError::TooOld { .. }))
                }
            };
        if needs_time_query {
            self.transmits.extend(self.clock.query(now, (local, remote), &self.rekey_sa, entropy));
        }
        acknowledgement
    }

    /// Returns whether the member must query the pseudotime.
    fn apply_gsa_rekey(
        &mut self,
        now: Instant,
        update: RekeyUpdate,
        entropy: &mut dyn Entropy,
    ) -> bool {
        let is_reset = update.message_id == RESET_MESSAGE_ID;
        if is_reset {
            self.reset = Some(PendingReset::GIkev2);
        }
        let skipped = self.rekey_sa.has_gap_before(update.message_id) && !is_reset;
        let listed: Vec<_> = update.data.iter().map(|(spi, _)| Spi(spi.0)).collect();
        let time_before = self.clock.milliseconds_at(now);
        let age = self.apply_rekey(now, update, entropy);
        // This member may be sending with a key that the group no longer uses. It may have missed
        // the one rekey that deleted the key. The key server's clock may have jumped past the key's
        // expiry, so that it sends no deletion. Or the member discarded the current key too early.
        let lacks_key = listed.iter().any(|spi| !self.keys.contains(*spi));
        let times = self.clock.milliseconds_at(now).zip(time_before);
        let clock_jumped =
            times.is_some_and(|(new, old)| new.saturating_sub(old) > MIN_CLOCK_JUMP_MS);
        if (skipped || clock_jumped || lacks_key)
            && self.policy.revision.is_some()
            && self.keys.has_outbound_key_not_in(&listed, now)
        {
            self.keys.retire_staged_keys_not_in(&listed, now);
            self.refresh_keys_and_rules(now);
            self.register_with_jitter(now, RegistrationReason::RegistrationLost, entropy);
        }
        // A reset can mean that the key servers' clocks have stopped, and it has no timestamp.
        is_reset || pseudotime::exceeds_normal_network_delay(age)
    }

    /// Handles an in-band rekey received over the IKE SA (RFC 9838 §2.4.2). Its keys and deletions
    /// are applied as for a GSA_REKEY.
    pub(super) fn handle_inband_rekey(
        &mut self,
        now: Instant,
        rekey: InbandRekey,
        entropy: &mut dyn Entropy,
    ) {
        let new_rekey_sa = match (self.rekey_sa.receiver_mut(), &rekey.rekey) {
            (Some(RekeyReceiver::GIkev2(receiver)), _) => receiver.handle_inband_rekey(now, &rekey),
            (_, None) => Ok(None),
            (_, Some(_)) => {
                Err(RekeyError::Content("missing public key for verifying rekey signatures"))
            }
        };
        match new_rekey_sa {
            Ok(new_rekey_sa) => {
                let update = RekeyUpdate {
                    message_id: rekey.message_id,
                    gsa: rekey.gsa,
                    data: rekey.data,
                    new_rekey_sa: new_rekey_sa.is_some(),
                    deletes: rekey.deletes,
                };
                self.apply_rekey(now, update, entropy);
            }
            Err(RekeyError::Setup(rule)) => {
                self.handle_rejected_rekey(now, &RekeyError::Content(rule), entropy);
            }
            Err(error) => self.handle_rejected_rekey(now, &error, entropy),
        }
    }

    /// Applies an authenticated rekey. Returns the estimated age of the message.
    pub(super) fn apply_rekey(
        &mut self,
        now: Instant,
        accepted: RekeyUpdate,
        entropy: &mut dyn Entropy,
    ) -> Duration {
        let mut age = Duration::ZERO;
        let mut listed = Vec::new();
        let mut replaced_after = self.policy.deactivation_delay.unwrap_or_default();
        let mut lacks_sender_id = false;
        if let Some(gsa) = &accepted.gsa {
            let group_wide = gsa.group_wide.as_ref();
            if let Some(milliseconds) = group_wide.and_then(|policy| policy.pseudotime_ms) {
                age = self.clock.estimate.advance_to_timestamp(now, milliseconds);
                // The group's clock stays at 0 until the first member registers. A timestamp of 0
                // therefore does not show how old the rekey is. Without that age, the key lifetimes
                // may be wrong. Re-register to get the current lifetimes.
                if milliseconds == 0 && !age.is_zero() {
                    self.register_with_jitter(now, RegistrationReason::UnusableRekey, entropy);
                }
            }
            let rules = self.policy.rules.clone();
            self.policy.merge_gsa(gsa);
            self.keys.set_deactivation_delay(self.policy.deactivation_delay);
            let receipt = now.checked_sub(age).unwrap_or(now);
            replaced_after = self.policy.deactivation_delay.unwrap_or_default();
            if self.start_access_list_transition(receipt + self.policy.activation_delay, &rules) {
                // Keep the old SAs for at least the activation delay. The old access list uses them
                // until then.
                replaced_after = replaced_after.max(self.policy.activation_delay);
            }
            self.rekey_sa.update_multicast_address(gsa);
            let must_send =
                self.policy.effective_direction(self.settings.direction) == Direction::Both;
            let delays = KeyDelays {
                activation: self.policy.activation_delay,
                deactivation: self.policy.deactivation_delay.unwrap_or_default(),
            };
            for (association, data) in self.policy.data_sa_policies_by_id(gsa) {
                let senders = self.rekey_sa.senders();
                if must_send && senders.first().is_none() {
                    // Skip this SA and re-register to get a Sender-ID. All supported ciphers use
                    // counter mode, so sending requires one (RFC 9838 §2.4.1.4).
                    lacks_sender_id = true;
                    continue;
                }
                let secret = accepted.data.iter().find(|(spi, _)| *spi == data.spi);
                let secret = secret.map(|(_, secret)| secret);
                let candidate = senders
                    .build_traffic_key(association, data, secret, receipt, delays, entropy)
                    .and_then(|key| self.keys.check_sender_id_width(&key).map(|()| key));
                match candidate {
                    // Skip a key that this member has already retired. A key server with a slow
                    // clock can send such a key again.
                    Ok(candidate) if self.keys.is_already_replaced(&candidate, now) => {}
                    Ok(candidate) if !self.keys.has_spi_conflict(&candidate) => {
                        listed.push(candidate)
                    }
                    Ok(candidate) => {
                        let spi = candidate.spi();
                        self.reject_policy(now, &UnusablePolicy::SpiInUse { spi }, entropy);
                    }
                    Err(error) => self.reject_policy(now, &error, entropy),
                }
            }
        }
        // Senders switch to the first new SA when it activates. Until then, keep the SAs that this
        // rekey deletes. Do not keep them longer: one of them might not be active yet, and could
        // activate in the extra time.
        let receipt = now.checked_sub(age).unwrap_or(now);
        let switch = listed.iter().map(TrafficKey::activation).min();
        let switch = switch.filter(|at| *at <= receipt + MAX_WAIT_FOR_REPLACEMENT_SA);
        let delete_at = switch.unwrap_or(receipt).max(receipt + replaced_after);
        let installed: Vec<_> = listed.iter().map(TrafficKey::spi).collect();
        let named = |spi: Spi| accepted.deletes.data.iter().any(|named| named.0 == spi.0);
        // New keys go after deleted ones. A key that the rekey lists survives, unless it is named.
        self.keys.schedule_deletion(delete_at, |spi| accepted.deletes.all_data || named(spi));
        self.keys.install(listed, now);
        self.keys.schedule_deletion(delete_at, named);
        self.rekey_sa.mark_applied();
        if accepted.new_rekey_sa {
            self.rekey_sa.schedule_refresh(now, entropy);
        }
        if lacks_sender_id {
            self.request_registration(now, RegistrationReason::UnusableRekey, Duration::ZERO);
        }
        if accepted.deletes.excluded && accepted.deletes.all_data {
            self.handle_exclusion(now, entropy);
        } else if accepted.deletes.excluded {
            // Re-register, because this rekey announces a group reset, which replaces all keys. The
            // current keys stay valid until the new keys are active.
            self.register_with_jitter(now, RegistrationReason::NewEpoch, entropy);
        }
        self.refresh_keys_and_rules(now);
        self.registration_check.handle_rekey(now, entropy);
        self.trigger_limiter.reset_interval();
        self.events.set_last_rekey(accepted.message_id, now);
        self.events.push(MemberEventKind::RekeyAccepted {
            message_id: accepted.message_id,
            traffic_keys: installed,
            new_rekey_sa: accepted.new_rekey_sa,
            age,
        });
        age
    }

    pub(super) fn handle_rejected_rekey(
        &mut self,
        now: Instant,
        error: &RekeyError,
        entropy: &mut dyn Entropy,
    ) {
        let label = error.label();
        let cause = error.to_string();
        self.events.push(MemberEventKind::RekeyRejected { label, cause });
        match error {
            RekeyError::Excluded(_) => self.handle_exclusion(now, entropy),
            RekeyError::UnknownSpi { announced: true } => self.handle_unknown_spi(now, entropy),
            RekeyError::Content(_) | RekeyError::Unreadable(_) => {
                self.register_with_jitter(now, RegistrationReason::UnusableRekey, entropy);
            }
            RekeyError::UnknownSpi { announced: false }
            | RekeyError::Header
            | RekeyError::Malformed(_)
            | RekeyError::Replayed { .. }
            | RekeyError::TooOld { .. }
            | RekeyError::Fragment
            | RekeyError::Integrity
            | RekeyError::Signature(_)
            | RekeyError::Setup(_) => {}
        }
    }

    /// Marks the member as excluded and re-registers after a random delay to rejoin the group
    /// (RFC 9838 §2.4.3).
    fn handle_exclusion(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        self.events.push(MemberEventKind::Excluded);
        self.mark_excluded();
        self.register_with_jitter(now, RegistrationReason::Excluded, entropy);
    }

    pub(super) fn reject_policy(
        &mut self,
        now: Instant,
        error: &dyn Display,
        entropy: &mut dyn Entropy,
    ) {
        self.events.push(MemberEventKind::PolicyUnusable { cause: error.to_string() });
        self.register_with_jitter(now, RegistrationReason::UnusableRekey, entropy);
    }
}
