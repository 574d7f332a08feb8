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
use gikev2::{Entropy, Secret};

use super::Membership;
use super::protocol::RekeyReceiver;
use crate::data_plane::Direction;
use crate::esp::Spi;
use crate::member::event::{MemberEventKind, RegistrationReason};
use crate::member::pseudotime;
use crate::member::traffic_keys::{CandidateKey, KeyDelays, UnusablePolicy};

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
        match (
            &self.receiver,
            strip_non_esp_marker(local, remote, datagram),
        ) {
            (Some(receiver), Some(message)) => receiver.has_sa_for_message(message),
            _ => false,
        }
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
        let acknowledgement = match self
            .receiver
            .as_ref()
            .filter(|it| it.matches_protocol(message))
        {
            Some(RekeyReceiver::GIkev2(_)) => {
                self.handle_gsa_rekey(now, local, remote, message, entropy)
            }
            Some(RekeyReceiver::Gdoi(_)) => self.handle_groupkey_push(now, message, entropy),
            None => None,
        };
        if let Some(message) = acknowledgement {
            self.send(local, remote, message);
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
        let Some(RekeyReceiver::GIkev2(receiver)) = &mut self.receiver else {
            return None;
        };
        let estimate = self.pseudotime.get();
        let pseudotime_ms = estimate.map(|estimate| estimate.milliseconds_at(now));
        let expected_id = receiver.rekey_position().and_then(|it| it.next_message_id);
        let mut needs_time_query = false;
        let acknowledgement =
            match receiver.handle_rekey_with_age_check(now, pseudotime_ms, message) {
                Ok(RekeyOutcome::Accepted(accepted)) => {
                    let update = RekeyUpdate {
                        message_id: accepted.message_id,
                        gsa: accepted.gsa,
                        data: accepted.data,
                        new_rekey_sa: accepted.new_rekey.is_some(),
                        deletes: accepted.deletes,
                    };
                    // A group reset can mean that the key servers were suspended and their clocks
                    // stopped. The reset message has no timestamp, so the member must query a key
                    // server for the time.
                    let reset = update.message_id == RESET_MESSAGE_ID;
                    self.reset_received |= reset;
                    self.missed_rekey |= expected_id.is_some_and(|id| id < update.message_id);
                    let skipped = std::mem::take(&mut self.missed_rekey) && !reset;
                    let listed = Vec::from_iter(update.data.iter().map(|(spi, _)| Spi(spi.0)));
                    needs_time_query = pseudotime::exceeds_normal_network_delay(
                        self.apply_rekey(now, update, entropy),
                    ) || reset;
                    // This member may still be sending with a key that the group no longer uses. If
                    // so, re-register.
                    //
                    // There are three causes. The member may have missed the one rekey that deleted
                    // the key. The key server's clock may have jumped past the key's expiry, in
                    // which case the key server sends no deletion. Or the member may have discarded
                    // the group's current key too early.
                    let lacks_key = listed.iter().any(|spi| !self.keys.contains(*spi));
                    let clock_jumped =
                        self.pseudotime
                            .get()
                            .zip(pseudotime_ms)
                            .is_some_and(|(new, old)| {
                                new.milliseconds_at(now).saturating_sub(old) > MIN_CLOCK_JUMP_MS
                            });
                    if (skipped || clock_jumped || lacks_key)
                        && self.policy.revision.is_some()
                        && self.keys.has_outbound_key_not_in(&listed, now)
                    {
                        self.keys.retire_staged_keys_not_in(&listed, now);
                        self.refresh_keys_and_rules(now);
                        self.register_with_jitter(
                            now,
                            RegistrationReason::RegistrationLost,
                            entropy,
                        );
                    }
                    accepted.acknowledgement
                }
                Ok(RekeyOutcome::Duplicate { acknowledgement }) => {
                    self.record_duplicate_rekey();
                    acknowledgement
                }
                Ok(RekeyOutcome::Incomplete) => None,
                Err(error) => {
                    let rejected = receiver.take_rejected_policy();
                    self.missed_rekey |=
                        receiver.rekey_position().and_then(|it| it.next_message_id) != expected_id;
                    self.block_rejected_flows(now, rejected.as_ref());
                    needs_time_query = matches!(error, RekeyError::TooOld { .. });
                    self.handle_rejected_rekey(now, &error, entropy);
                    None
                }
            };
        if needs_time_query {
            self.query_pseudotime(now, local, remote, entropy);
        }
        acknowledgement
    }

    /// Handles an in-band rekey received over the IKE SA (RFC 9838 §2.4.2). Its keys and deletions
    /// are applied as for a GSA_REKEY.
    pub(super) fn handle_inband_rekey(
        &mut self,
        now: Instant,
        rekey: InbandRekey,
        entropy: &mut dyn Entropy,
    ) {
        let new_rekey_sa = match (&mut self.receiver, &rekey.rekey) {
            (Some(RekeyReceiver::GIkev2(receiver)), _) => receiver.handle_inband_rekey(now, &rekey),
            (_, None) => Ok(None),
            (_, Some(_)) => Err(RekeyError::Content(
                "missing public key for verifying rekey signatures",
            )),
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
        let mut installed = Vec::new();
        let mut replaced_after = self.policy.deactivation_delay.unwrap_or_default();
        let mut first_activation: Option<Duration> = None;
        let mut lacks_sender_id = false;
        if let Some(gsa) = &accepted.gsa {
            let group_wide = gsa.group_wide.as_ref();
            if let Some(milliseconds) = group_wide.and_then(|policy| policy.pseudotime_ms) {
                age = self.pseudotime.advance_to_timestamp(now, milliseconds);
                // The group's clock stays at 0 until the first member registers. A timestamp of 0
                // therefore does not show how old the rekey is. Without that age, the key lifetimes
                // may be wrong. Re-register to get the current lifetimes.
                if milliseconds == 0 && !age.is_zero() {
                    self.register_with_jitter(now, RegistrationReason::UnusableRekey, entropy);
                }
            }
            let rules = self.policy.rules.clone();
            self.policy.merge_gsa(gsa);
            let receipt = now.checked_sub(age).unwrap_or(now);
            replaced_after = self.policy.deactivation_delay.unwrap_or_default();
            if self.start_access_list_transition(receipt + self.policy.activation_delay, &rules) {
                // Keep the old SAs for at least the activation delay. The old access list uses them
                // until then.
                replaced_after = replaced_after.max(self.policy.activation_delay);
            }
            self.update_rekey_multicast_address(gsa);
            let must_send =
                self.policy.effective_direction(self.settings.direction) == Direction::Both;
            let delays = KeyDelays {
                activation: self.policy.activation_delay,
                deactivation: self.policy.deactivation_delay.unwrap_or_default(),
            };
            for (association, data) in self.policy.data_sa_policies_by_id(gsa) {
                if must_send && self.keys.sender_ids().is_empty() {
                    // Skip this SA and re-register to get a Sender-ID. All supported ciphers use
                    // counter mode, so sending requires one (RFC 9838 §2.4.1.4).
                    lacks_sender_id = true;
                    continue;
                }
                let secret = accepted.data.iter().find(|(spi, _)| *spi == data.spi);
                let secret = secret.map(|(_, secret)| secret);
                match CandidateKey::new(association, data, secret, receipt, delays, entropy) {
                    // Skip a key that this member has already retired. A key server with a slow
                    // clock can send such a key again.
                    Ok(candidate) if self.keys.is_already_replaced(&candidate, now) => {}
                    Ok(candidate) if !self.keys.has_spi_conflict(&candidate) => {
                        let active = candidate
                            .activation_time()
                            .saturating_duration_since(receipt);
                        first_activation =
                            Some(first_activation.map_or(active, |first| first.min(active)));
                        installed.push(candidate.spi());
                        self.keys.install(candidate, now);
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
        if let Some(active) =
            first_activation.filter(|active| *active <= MAX_WAIT_FOR_REPLACEMENT_SA)
        {
            replaced_after = replaced_after.max(active);
        }
        let delete_at = now.checked_sub(age).unwrap_or(now) + replaced_after;
        if accepted.deletes.all_data {
            self.keys
                .schedule_deletion(delete_at, |spi| !installed.contains(&spi));
        }
        let named = |spi: Spi| accepted.deletes.data.iter().any(|named| named.0 == spi.0);
        self.keys.schedule_deletion(delete_at, named);
        if accepted.new_rekey_sa {
            self.schedule_kek_refresh(now, entropy);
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
        self.unknown_spi.interval = self.settings.timing.unknown_spi_interval;
        self.statistics.rekeys_accepted = self.statistics.rekeys_accepted.saturating_add(1);
        self.statistics.last_rekey = Some((accepted.message_id, now));
        self.events.push_back(MemberEventKind::RekeyAccepted {
            message_id: accepted.message_id,
            traffic_keys: installed,
            new_rekey_sa: accepted.new_rekey_sa,
            age,
        });
        age
    }

    pub(super) fn record_duplicate_rekey(&mut self) {
        self.statistics.duplicate_rekeys = self.statistics.duplicate_rekeys.saturating_add(1);
        self.events.push_back(MemberEventKind::DuplicateRekey);
    }

    pub(super) fn record_rejected_rekey(&mut self, label: &'static str, cause: String) {
        let rejected = &mut self.statistics.rekeys_rejected;
        let count = rejected.entry(label.to_owned()).or_default();
        *count = count.saturating_add(1);
        self.events
            .push_back(MemberEventKind::RekeyRejected { label, cause });
    }

    pub(super) fn handle_rejected_rekey(
        &mut self,
        now: Instant,
        error: &RekeyError,
        entropy: &mut dyn Entropy,
    ) {
        self.record_rejected_rekey(error.label(), error.to_string());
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
        self.events.push_back(MemberEventKind::Excluded);
        self.mark_excluded();
        self.register_with_jitter(now, RegistrationReason::Excluded, entropy);
    }

    pub(super) fn reject_policy(
        &mut self,
        now: Instant,
        error: &dyn Display,
        entropy: &mut dyn Entropy,
    ) {
        self.events.push_back(MemberEventKind::PolicyUnusable {
            cause: error.to_string(),
        });
        self.register_with_jitter(now, RegistrationReason::UnusableRekey, entropy);
    }
}
