//! Adapter that converts GDOI (RFC 6407) registrations and rekeys to G-IKEv2 types.
//!
//! Each registration creates a new phase 1 SA, because key servers discard old ones without notice.
//! The member does not need the phase 1 SA after registering. It leaves the deletion to the key
//! server, as the GDOI reference implementation does.

mod convert;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gdoi::initiator::{Config, Event, InitiatorError};
use gdoi::push::PushError;
use gdoi::push::receiver::{AcceptedPush, PushOutcome};
use gdoi::wire::{ExchangeType, GroupPolicy, NotifyType, TekSelector};
use gikev2::Entropy;
use gikev2::exchange::authentication::Credentials;
use gikev2::exchange::datagram::NAT_TRAVERSAL_PORT;
use gikev2::exchange::delivery::SaDeletions;
use gikev2::initiator::{NatTraversal, RegistrationRejection};
use gikev2::rekey::{COLD_START_ACTIVATION_DELAY, RESET_MESSAGE_ID};
use gikev2::wire::{Direction, GroupSecurityAssociation};

use super::protocol::{Initiator, Registration, RekeyReceiver};
use super::rekeying::RekeyUpdate;
use super::{Membership, PendingReset};
use crate::esp::Spi;
use crate::member::event::{FailureKind, MemberEventKind, RegistrationReason};
use crate::member::settings::GdoiIdentities;

impl Membership {
    /// Returns the GDOI initiator configuration, or `None` if the certificate cannot be used with
    /// GDOI.
    pub(super) fn build_gdoi_config(&self, names: &GdoiIdentities) -> Option<Config> {
        let settings = &self.settings;
        let group = names.group.clone();
        let mut config = match &settings.credentials {
            Credentials::PreSharedKey(key) => Config::new(key.clone_secret(), group),
            // Use 0 as a placeholder for the certificate validation time. The real Unix time is set
            // whenever a datagram arrives.
            Credentials::Certificate(_) => {
                Config::with_certificate(settings.gdoi_certificate.clone()?, 0, group)
            }
        };
        let nat_traversal = settings.nat_traversal != NatTraversal::Disabled;
        config.nat_traversal_port = nat_traversal.then_some(NAT_TRAVERSAL_PORT);
        config.identity.clone_from(&names.member);
        config.key_server_identities.clone_from(&names.key_servers);
        config.retransmission = self.retries.retransmission_policy();
        Some(config)
    }

    pub(super) fn handle_gdoi_event(
        &mut self,
        now: Instant,
        key_server: SocketAddr,
        event: Event,
        entropy: &mut dyn Entropy,
    ) {
        match event {
            Event::Policy(policy) => {
                let Some(unsupported) = convert::find_unsupported_teks(&policy).next() else {
                    return self.accept_gdoi_policy(now, &policy, entropy);
                };
                self.delete_phase1_sa(entropy);
                self.block_gdoi_traffic(now, tek_selectors(&policy).collect());
                self.fail_with_unusable_policy(now, key_server, unsupported.to_string());
            }
            Event::Registered(registration) => {
                let kek = registration.policy.kek.iter();
                let numbers: Vec<u16> =
                    kek.flat_map(|kek| kek.ignored_attributes.clone()).collect();
                if !numbers.is_empty() {
                    self.events.push(MemberEventKind::AttributesIgnored { numbers });
                }
                let gsa =
                    convert::to_gsa(&registration.policy, registration.keys.sender_ids.as_ref());
                self.apply_registration(now, Registration::Gdoi(registration, gsa), entropy);
            }
            Event::Rejected(notified) => {
                self.delete_phase1_sa(entropy);
                self.handle_error_notification(now, key_server, notified, entropy);
            }
            Event::Failed(error) => {
                let offered = self.session.take().map(|session| session.offered);
                let unprotected = match &error {
                    InitiatorError::InvalidPolicy(_, named) => named.clone(),
                    InitiatorError::InvalidKeys(_) => offered.unwrap_or_default(),
                    _ => {
                        let kind = classify_failure(&error);
                        let cause = error.to_string();
                        return self
                            .fail_registration_attempt(now, key_server, kind, cause, entropy);
                    }
                };
                self.block_gdoi_traffic(now, unprotected);
                self.fail_with_unusable_policy(now, key_server, error.to_string());
            }
            Event::Deleted => {
                if self.session.take().is_some_and(|it| it.attempt.is_some()) {
                    let cause = "the key server deleted phase 1".to_owned();
                    let kind = FailureKind::KeyServerNotReady;
                    self.fail_registration_attempt(now, key_server, kind, cause, entropy);
                }
            }
        }
    }

    /// Accepts a supported policy and requests its keys.
    fn accept_gdoi_policy(
        &mut self,
        now: Instant,
        policy: &GroupPolicy,
        entropy: &mut dyn Entropy,
    ) {
        if let Some(session) = &mut self.session
            && let Initiator::Gdoi(initiator) = &mut session.initiator
        {
            session.offered = tek_selectors(policy).collect();
            initiator.accept_policy(now, self.settings.queues.count().into(), entropy);
        }
    }

    /// Deletes the phase 1 SA, so that the key server stops waiting for this member.
    fn delete_phase1_sa(&mut self, entropy: &mut dyn Entropy) {
        if let Some(Initiator::Gdoi(mut initiator)) = self.session.take().map(|it| it.initiator) {
            initiator.close(entropy);
            self.transmits.extend(std::iter::from_fn(|| initiator.poll_transmit()));
        }
    }

    fn handle_error_notification(
        &mut self,
        now: Instant,
        key_server: SocketAddr,
        notified: NotifyType,
        entropy: &mut dyn Entropy,
    ) {
        let rejection = match notified {
            NotifyType::INVALID_ID_INFORMATION => RegistrationRejection::InvalidGroupId,
            NotifyType::AUTHENTICATION_FAILED => RegistrationRejection::AuthorizationFailed,
            _ => {
                let kind = match notified {
                    NotifyType::NO_PROPOSAL_CHOSEN => FailureKind::NoCommonAlgorithms,
                    _ => FailureKind::KeyServerNotReady,
                };
                let cause = format!("the key server refused the registration with {notified}");
                return self.fail_registration_attempt(now, key_server, kind, cause, entropy);
            }
        };
        self.handle_registration_rejection(now, key_server, rejection, entropy);
    }

    fn block_gdoi_traffic(&mut self, now: Instant, traffic: Vec<TekSelector>) {
        if !traffic.is_empty() {
            self.block_rejected_flows(now, Some(&convert::build_blocking_gsa(traffic)));
        }
    }

    /// Handles a GROUPKEY-PUSH. Returns the acknowledgement if the key server requested it.
    pub(super) fn handle_groupkey_push(
        &mut self,
        now: Instant,
        message: &[u8],
        entropy: &mut dyn Entropy,
    ) -> Option<Vec<u8>> {
        let Some(RekeyReceiver::Gdoi(receiver)) = self.rekey_sa.receiver_mut() else {
            return None;
        };
        match receiver.handle_message(now, message) {
            Ok(PushOutcome::Accepted(mut accepted)) => {
                let acknowledgement = accepted.acknowledgement.take();
                self.apply_groupkey_push(now, *accepted, entropy);
                acknowledgement
            }
            Ok(PushOutcome::Duplicate { acknowledgement }) => {
                self.events.push(MemberEventKind::DuplicateRekey);
                acknowledgement
            }
            Err(error) => {
                let rejected = receiver.take_rejected_selectors();
                self.block_gdoi_traffic(now, rejected);
                let label = error.label();
                let cause = error.to_string();
                self.events.push(MemberEventKind::RekeyRejected { label, cause });
                if matches!(error, PushError::Unreadable(_) | PushError::Content(_)) {
                    self.register_with_jitter(now, RegistrationReason::UnusableRekey, entropy);
                }
                None
            }
        }
    }

    /// Applies the supported parts of a GROUPKEY-PUSH and blocks the traffic of unsupported TEKs.
    fn apply_groupkey_push(&mut self, now: Instant, push: AcceptedPush, entropy: &mut dyn Entropy) {
        let keys = push.keys.teks.into_iter();
        let data: Vec<_> = keys.map(|key| (key.spi, key.encryption)).collect();
        let mut errors = Vec::new();
        let mut unprotected = Vec::new();
        let gsa = push.policy.map(|mut policy| {
            errors.extend(convert::find_unsupported_teks(&policy));
            let is_unsupported = |spi| errors.iter().any(|error| error.spi == Spi(spi));
            let rejected = policy.teks.extract_if(.., |tek| is_unsupported(tek.spi.0));
            unprotected.extend(rejected.map(|tek| TekSelector::from(&tek)));
            // Skip known TEKs that this rekey lists without keying material.
            let has_key = |spi| data.iter().any(|(known, _)| *known == spi);
            let teks = &mut policy.teks;
            teks.retain(|tek| has_key(tek.spi) || !self.is_known_spi(Spi(tek.spi.0)));
            self.inherit_omitted_policy_settings(now, convert::to_gsa(&policy, None), entropy)
        });
        // A group reset reassigns the Sender-IDs. A router could then use an old TEK with a new
        // Sender-ID, so the reset message also deletes all TEKs. This member stores Sender-IDs per
        // key and cannot mix them up. It therefore ignores the deletion.
        let reset = push.sequence == RESET_MESSAGE_ID && push.deletes.no_kek;
        if reset {
            let activation = now + COLD_START_ACTIVATION_DELAY;
            self.reset = Some(PendingReset::Gdoi { activation });
        }
        let listed = data.iter().map(|(spi, _)| Spi(spi.0));
        let new: Vec<_> = listed.filter(|it| !self.keys.contains(*it)).collect();
        let update = RekeyUpdate {
            message_id: push.sequence,
            gsa,
            data,
            new_rekey_sa: push.new_kek.is_some(),
            deletes: SaDeletions {
                data: push.deletes.teks,
                all_data: push.deletes.all_teks && !reset,
                excluded: push.deletes.no_kek,
            },
        };
        self.apply_rekey(now, update, entropy);
        self.keys.start_before_old_keys_expire(&new, now);
        self.refresh_keys_and_rules(now);
        self.block_gdoi_traffic(now, unprotected);
        if let Some(error) = errors.first() {
            self.reject_policy(now, error, entropy);
        }
    }

    /// Completes the policy of a GROUPKEY-PUSH message, which carries only changes. Omitted
    /// settings are copied from the current policy.
    ///
    /// If the message specifies an SA direction, that direction applies only to the message's own
    /// TEKs.
    fn inherit_omitted_policy_settings(
        &mut self,
        now: Instant,
        mut gsa: GroupSecurityAssociation,
        entropy: &mut dyn Entropy,
    ) -> GroupSecurityAssociation {
        let group_wide = gsa.group_wide.get_or_insert_default();
        let seconds = |delay: Duration| u16::try_from(delay.as_secs()).ok();
        let activation = self.policy.activation_delay;
        let deactivation = self.policy.deactivation_delay;
        let field = &mut group_wide.activation_delay_seconds;
        *field = field.or(seconds(activation));
        let field = &mut group_wide.deactivation_delay_seconds;
        *field = field.or(deactivation.and_then(seconds));
        if group_wide.direction == Some(Direction::ReceiveOnly) && !self.policy.receive_only {
            // The rekey turns on receive-only mode, but possibly for just some flows. Applying the
            // mode to the whole group would stop the encryption of all other flows too. Ignore the
            // setting, and re-register to get the full policy.
            group_wide.direction = None;
            self.register_with_jitter(now, RegistrationReason::UnusableRekey, entropy);
        }
        gsa
    }
}

fn tek_selectors(policy: &GroupPolicy) -> impl Iterator<Item = TekSelector> {
    policy.teks.iter().map(TekSelector::from)
}

/// Classifies a failed GDOI registration. Key servers usually send no error, so the cause is
/// inferred from the step that timed out.
fn classify_failure(error: &InitiatorError) -> FailureKind {
    if let InitiatorError::KeyServerAuth(_) = error {
        return FailureKind::AuthenticationFailed;
    }
    let InitiatorError::NoResponse { exchange, message, error_notify: notified } = *error else {
        return FailureKind::ProtocolError;
    };
    match (exchange, message, notified) {
        (_, _, Some(NotifyType::NO_PROPOSAL_CHOSEN)) => FailureKind::NoCommonAlgorithms,
        (ExchangeType::MAIN_MODE, 5, _) => FailureKind::AuthenticationFailed,
        (ExchangeType::MAIN_MODE, ..) => FailureKind::KeyServerUnreachable,
        _ => FailureKind::KeyServerNotReady,
    }
}
