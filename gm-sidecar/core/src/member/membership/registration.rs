//! Validates and installs the result of a registration. Nothing is installed until all of it has
//! been validated.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gikev2::Entropy;

use super::keep_alive::KeepAlive;
use super::protocol::Registration;
use super::{Membership, PendingReset, RegistrationInfo, Standing};
use crate::member::event::{FailureKind, MemberEventKind, RegistrationReason};
use crate::member::policy::GroupPolicy;
use crate::member::pseudotime::TIME_QUERY_TIMEOUT;
use crate::member::traffic_keys::{AssignedSenderIds, KeyDelays, TrafficKey, UnusablePolicy};

impl Membership {
    /// Applies a completed registration. Keeps the current policy and keys if the registration is
    /// outdated or unsupported.
    pub(super) fn apply_registration(
        &mut self,
        now: Instant,
        mut registration: Registration,
        entropy: &mut dyn Entropy,
    ) {
        let Some(session) = &mut self.session else {
            return;
        };
        let Some(attempt) = session.attempt.take() else {
            return;
        };
        let local = session.initiator.local_addr();
        let key_server = session.key_server;
        self.keep_alive = KeepAlive::new(local, now);
        let validated = self.validate_registration(now, &registration, entropy);
        let (policy, senders, candidates) = match validated {
            Ok(accepted) => accepted,
            Err(error) => {
                self.block_rejected_flows(now, Some(registration.gsa()));
                return self.reject_registration(now, key_server, error.to_string(), entropy);
            }
        };
        let rekey_sa = registration.has_rekey_sa();
        let receiver = self.rekey_sa.receiver();
        let behind = rekey_sa && receiver.is_some_and(|it| it.is_newer_than(&registration));
        let outdated = match receiver {
            // Reject a response that is older than the last accepted rekey, but only if that rekey
            // arrived during this registration. If the rekey arrived earlier, the old response
            // means that the key servers were restored from a backup, and it must be accepted.
            Some(_) if rekey_sa => (behind && self.rekey_sa.position() != attempt.rekey_position)
                .then_some("the key server's response is older than the last rekey"),
            // A key server that has lost Raft quorum sends no Rekey SA and may have stale state.
            // Reject the response if its TEKs are older than the installed ones.
            Some(_) if self.keys.is_newer_than(&candidates) => {
                Some("the key server has outdated group state")
            }
            _ => None,
        };
        if let Some(cause) = outdated {
            self.session = None;
            let kind = FailureKind::KeyServerNotReady;
            return self.fail_registration_attempt(now, key_server, kind, cause, entropy);
        }
        if let Err(cause) = self.rekey_sa.install(now, &mut registration, senders, behind) {
            self.block_rejected_flows(now, Some(registration.gsa()));
            return self.reject_registration(now, key_server, cause, entropy);
        }
        let traffic_keys = candidates.len();
        let rules = std::mem::replace(&mut self.policy, policy).rules;
        let first_activation = candidates.iter().map(TrafficKey::activation).min();
        let is_getvpn =
            self.policy.revision.is_some() || matches!(self.reset, Some(PendingReset::Gdoi { .. }));
        let epoch_start = first_activation.filter(|at| *at > now && is_getvpn);
        // When the key server resets the group, members re-register at different times. Delay the
        // new access list until the new keys activate, so that all members switch together.
        let switchover = epoch_start.filter(|_| self.policy.has_access_list);
        self.start_access_list_transition(switchover.unwrap_or(now), &rules);
        self.keys.set_deactivation_delay(self.policy.deactivation_delay);
        self.keys.retire_keys_not_in(&candidates, now, switchover);
        if self.reset.take() == Some(PendingReset::GroupRecreated) {
            self.keys.schedule_deletion(now, |_| true);
        }
        self.keys.install_registration(candidates, now, epoch_start);
        self.registration_check.schedule_next_check(now, entropy);
        let group_wide = registration.gsa().group_wide.as_ref();
        if let Some(milliseconds) = group_wide.and_then(|policy| policy.pseudotime_ms) {
            self.clock.estimate.set(now, milliseconds);
        }
        self.keys.mark_exhaustion_reported(&attempt.reported_teks, now);
        self.rekey_sa.schedule_refresh(now, entropy);
        self.standing = Standing::Good;
        self.registered = Some(RegistrationInfo {
            key_server,
            local,
            changed_address: None,
            identity: registration.peer_identity().clone(),
            proposal: registration.proposal_name(),
            at: now,
        });
        self.retries.clear();
        if self.retries.reason() != RegistrationReason::UnknownSpi {
            self.trigger_limiter.reset_interval();
        }
        self.refresh_keys_and_rules(now);
        // Query the pseudotime again if the registration was slow. The response may have waited in
        // a queue, which would make its timestamp stale.
        if now > attempt.started + TIME_QUERY_TIMEOUT {
            self.resync_pseudotime(now, entropy);
        }
        self.events.push(MemberEventKind::Registered {
            key_server,
            identity: registration.peer_identity().to_string(),
            sender_id: registration.sender_ids().first().copied(),
            policy_revision: self.policy.revision,
            traffic_keys,
        });
    }

    /// Validates a registration and returns its policy and keys. Installing the result cannot fail.
    fn validate_registration(
        &self,
        now: Instant,
        registration: &Registration,
        entropy: &mut dyn Entropy,
    ) -> Result<(GroupPolicy, AssignedSenderIds, Vec<TrafficKey>), UnusablePolicy> {
        let policy = self.policy.rebuild_from_gsa(registration.gsa());
        let senders = AssignedSenderIds::new(registration.sender_ids(), policy.sender_id_bits)?;
        let delays = KeyDelays {
            // Activate the new SAs immediately, unless they specify a delay or a group reset is
            // pending.
            activation: match self.reset {
                Some(PendingReset::Gdoi { activation }) => {
                    activation.saturating_duration_since(now)
                }
                _ => Duration::ZERO,
            },
            deactivation: policy.deactivation_delay.unwrap_or_default(),
        };
        let mut candidates = Vec::new();
        for (association, data) in policy.data_sa_policies_by_id(registration.gsa()) {
            let secret = registration.tek_secret(data.spi);
            let candidate =
                senders.build_traffic_key(association, data, secret, now, delays, entropy)?;
            self.keys.check_sender_id_width(&candidate)?;
            candidates.push(candidate);
        }
        Ok((policy, senders, candidates))
    }

    /// Notifies the key server that its policy is unsupported (RFC 9838 §2.3.2), and retries after
    /// a long delay.
    fn reject_registration(
        &mut self,
        now: Instant,
        key_server: SocketAddr,
        cause: String,
        entropy: &mut dyn Entropy,
    ) {
        let group = self.group_identification();
        if let Some(session) = &mut self.session {
            if let Some(ike_sa) = session.gikev2_initiator_mut() {
                ike_sa.leave_group(now, &group, true, entropy);
            }
            while let Some(transmit) = session.initiator.poll_transmit() {
                self.transmits.push_back(transmit);
            }
        }
        self.fail_with_unusable_policy(now, key_server, cause);
    }
}
