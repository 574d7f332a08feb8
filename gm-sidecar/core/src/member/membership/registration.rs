//! Validates and installs the result of a registration. Nothing is installed until all of it has
//! been validated.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gikev2::Entropy;

use super::protocol::Registration;
use super::{Membership, RegistrationInfo};
use crate::esp::SenderId;
use crate::member::event::{FailureKind, MemberEventKind, RegistrationReason};
use crate::member::policy::GroupPolicy;
use crate::member::pseudotime::TIME_QUERY_TIMEOUT;
use crate::member::traffic_keys::{AssignedSenderIds, CandidateKey, KeyDelays, UnusablePolicy};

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
        session.registering = false;
        let (local, key_server) = (session.initiator.local_addr(), session.key_server);
        self.configure_nat_keepalives(now, local);
        let (policy, candidates) = match self.validate_registration(now, &registration, entropy) {
            Ok(accepted) => accepted,
            Err(error) => {
                self.block_rejected_flows(now, Some(registration.gsa()));
                return self.reject_registration(now, key_server, error.to_string(), entropy);
            }
        };
        let rekey_sa = registration.has_rekey_sa();
        let receiver = self.receiver.as_ref();
        let behind = rekey_sa && receiver.is_some_and(|it| it.is_newer_than(&registration));
        let outdated = match &self.receiver {
            // Reject a response that is older than the last accepted rekey, but only if that rekey
            // arrived during this registration. If the rekey arrived earlier, the old response
            // means that the key servers were restored from a backup, and it must be accepted.
            Some(_) if rekey_sa => (behind && self.rekey_position() != self.position_at_attempt)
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
            return self.fail_registration_attempt(
                now,
                key_server,
                kind,
                cause.to_owned(),
                entropy,
            );
        }
        if let Err(cause) = registration.install_rekey_sa(now, &mut self.receiver, behind) {
            self.block_rejected_flows(now, Some(registration.gsa()));
            return self.reject_registration(now, key_server, cause, entropy);
        }
        let traffic_keys = candidates.len();
        let rules = std::mem::replace(&mut self.policy, policy).rules;
        let first_activation = candidates.iter().map(CandidateKey::activation_time).min();
        let is_getvpn = self.policy.revision.is_some() || self.reset_activation.is_some();
        let epoch_start = first_activation.filter(|at| *at > now && is_getvpn);
        // When the key server resets the group, members re-register at different times. Delay the
        // new access list until the new keys activate, so that all members switch together.
        let switchover = epoch_start.filter(|_| self.policy.has_access_list);
        self.start_access_list_transition(switchover.unwrap_or(now), &rules);
        let grace = self.policy.deactivation_delay.unwrap_or_default();
        let grace = (!std::mem::take(&mut self.group_recreated)).then_some(grace);
        self.keys
            .retire_keys_not_in(&candidates, now, switchover, grace);
        self.keys.postpone_newer_keys(&candidates);
        let ids = registration.sender_ids().iter().copied();
        let senders = AssignedSenderIds {
            ids: ids.map(SenderId).collect(),
            bits: self.policy.sender_id_bits,
        };
        self.keys.assign_sender_ids(senders, &candidates);
        for candidate in candidates {
            self.keys.install(candidate, now);
        }
        let was_waiting = self.awaited_activation.take().is_some();
        if let Some(activation) = epoch_start {
            self.keys.update_schedule(self.policy.deactivation_delay);
            let had_keys = self.keys.has_active_key(now) && !was_waiting;
            self.keys
                .prepare_rollover_after_reset(now, activation, self.policy.deactivation_delay);
            self.awaited_activation = (!had_keys).then_some(activation);
        }
        self.reset_received = false;
        self.reset_activation = None;
        self.registration_lost = false;
        self.missed_rekey = false;
        self.registration_check.schedule_next_check(now, entropy);
        let group_wide = registration.gsa().group_wide.as_ref();
        if let Some(milliseconds) = group_wide.and_then(|policy| policy.pseudotime_ms) {
            self.pseudotime.set(now, milliseconds);
        }
        let reported = std::mem::take(&mut self.reported_teks);
        self.keys.mark_exhaustion_reported(&reported, now);
        self.update_rekey_multicast_address(registration.gsa());
        self.schedule_kek_refresh(now, entropy);
        self.excluded = false;
        self.registered = Some(RegistrationInfo {
            key_server,
            local,
            changed_address: None,
            identity: registration.peer_identity().clone(),
            proposal: registration.proposal_name(),
            at: now,
        });
        self.servers.reset();
        self.back_off.reset();
        if self.reason != RegistrationReason::UnknownSpi {
            self.unknown_spi.interval = self.settings.timing.unknown_spi_interval;
        }
        self.next_attempt = None;
        self.statistics.registrations = self.statistics.registrations.saturating_add(1);
        self.statistics.last_error = None;
        self.statistics.last_failure = None;
        self.refresh_keys_and_rules(now);
        // Query the pseudotime again if the registration was slow. The response may have waited in
        // a queue, which would make its timestamp stale.
        if self
            .attempt_started
            .take()
            .is_some_and(|at| now > at + TIME_QUERY_TIMEOUT)
        {
            self.resync_pseudotime(now, entropy);
        }
        self.events.push_back(MemberEventKind::Registered {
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
    ) -> Result<(GroupPolicy, Vec<CandidateKey>), UnusablePolicy> {
        let policy = self.policy.rebuild_from_gsa(registration.gsa());
        if let Some(bits) = policy.sender_id_bits {
            let too_big = |id: &&u32| bits < 32 && u64::from(**id) >= 1_u64 << bits;
            if let Some(&sender_id) = registration.sender_ids().iter().find(too_big) {
                return Err(UnusablePolicy::SenderId { sender_id, bits });
            }
        }
        let delays = KeyDelays {
            // Activate the new SAs immediately, unless they specify a delay or a group reset is
            // pending.
            activation: self
                .reset_activation
                .map_or(Duration::ZERO, |at| at.saturating_duration_since(now)),
            deactivation: policy.deactivation_delay.unwrap_or_default(),
        };
        let mut candidates = Vec::new();
        for (association, data) in policy.data_sa_policies_by_id(registration.gsa()) {
            let secret = registration.tek_secret(data.spi);
            let candidate = CandidateKey::new(association, data, secret, now, delays, entropy)?;
            candidates.push(candidate);
        }
        Ok((policy, candidates))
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
