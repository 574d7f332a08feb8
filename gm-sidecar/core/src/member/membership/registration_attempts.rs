//! Registration attempts: scheduling, request parameters and key server failover.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gikev2::Entropy;
use gikev2::exchange::retransmit::RetransmissionPolicy;
use gikev2::initiator::{Config, IkeSaPurpose, RegistrationParameters};
use gikev2::wire::Identification;

use super::Membership;
use super::protocol::{Initiator, RekeyPosition, RekeyReceiver};
use super::session::Session;
use crate::member::capabilities;
use crate::member::event::{FailureKind, MemberEventKind, RegistrationReason};
use crate::member::jitter;
use crate::member::settings::Protocol;

/// Retransmission policy for the first attempt with each key server. It gives up after about 1.2 s,
/// so that a dead key server barely delays startup. Later attempts wait longer, in case a key
/// server is merely slow.
const INITIAL_RETRANSMISSION_POLICY: RetransmissionPolicy = RetransmissionPolicy {
    initial_timeout: Duration::from_millis(250),
    max_timeout: Duration::from_secs(4),
    max_retransmissions: 2,
};

/// Amount by which the retransmission limit grows after each failed round of registration attempts.
/// A round tries each key server once.
const EXTRA_RETRANSMISSIONS_PER_ROUND: u32 = 2;
const MAX_RETRANSMISSIONS: u32 = 8;

impl Membership {
    /// Returns the key server that this membership is waiting to connect to. The caller must then
    /// call [`Membership::connect_to_key_server`] with a local address, or call
    /// [`Membership::handle_key_server_unreachable`].
    pub fn poll_connect(&self) -> Option<SocketAddr> {
        self.pending_connect
    }

    /// Starts a registration with the key server at `remote`. `local` is the source address.
    pub fn connect_to_key_server(
        &mut self,
        now: Instant,
        local: SocketAddr,
        remote: SocketAddr,
        entropy: &mut dyn Entropy,
    ) {
        if self.pending_connect != Some(remote) {
            return;
        }
        self.pending_connect = None;
        self.reported_teks = self.keys.exhausted_spis();
        self.position_at_attempt = self.rekey_position();
        self.attempt_started = Some(now);
        let initiator = match &self.settings.protocol {
            Protocol::GIkev2 => {
                let config = self.build_initiator_config();
                let it = gikev2::initiator::Initiator::new(config, local, remote, now, entropy);
                Initiator::GIkev2(Box::new(it))
            }
            Protocol::Gdoi(names) => {
                let Some(config) = self.build_gdoi_config(names) else {
                    let kind = FailureKind::AuthenticationFailed;
                    let cause =
                        "GDOI needs a pre-shared key, or a certificate with an RSA key".to_owned();
                    return self.fail_registration_attempt(now, remote, kind, cause, entropy);
                };
                let it = gdoi::initiator::Initiator::new(config, local, remote, now, entropy);
                Initiator::Gdoi(Box::new(it))
            }
        };
        self.session = Some(Session {
            initiator,
            key_server: remote,
            local,
            registering: true,
            reused: false,
            next_probe: None,
            offered: Vec::new(),
        });
        self.emit_registration_started(remote);
        self.process_initiator_output(now, entropy);
    }

    /// Marks the pending registration as failed because its key server is unreachable. One possible
    /// cause is a missing route.
    pub fn handle_key_server_unreachable(
        &mut self,
        now: Instant,
        remote: SocketAddr,
        cause: &str,
        entropy: &mut dyn Entropy,
    ) {
        if self.pending_connect == Some(remote) {
            self.pending_connect = None;
            let kind = FailureKind::KeyServerUnreachable;
            self.fail_registration_attempt(now, remote, kind, cause.to_owned(), entropy);
        }
    }

    /// Starts a registration attempt. Reuses an established IKE SA if possible, and otherwise
    /// connects to the preferred key server.
    pub(super) fn start_registration_attempt(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        let Some((_, reason)) = self.next_attempt.take() else {
            return;
        };
        self.reason = reason;
        if reason != RegistrationReason::Retry {
            self.servers.reset();
        }
        self.reported_teks = self.keys.exhausted_spis();
        self.position_at_attempt = self.rekey_position();
        self.attempt_started = Some(now);
        let parameters = self.registration_parameters();
        let retransmission = self.retransmission_policy();
        if let Some(session) = &mut self.session
            && let Some(ike_sa) = session.gikev2_initiator_mut()
            && !ike_sa.is_closed()
            && ike_sa.register(now, parameters, entropy)
        {
            // Reset the retransmission policy. An IKE SA created during an outage may have a long
            // timeout. That timeout would delay failover if the key server has lost the SA.
            ike_sa.set_retransmission_policy(retransmission);
            session.registering = true;
            session.reused = true;
            let key_server = session.key_server;
            self.emit_registration_started(key_server);
            self.process_initiator_output(now, entropy);
            return;
        }
        self.session = None;
        self.pending_connect = self.servers.current();
    }

    fn emit_registration_started(&mut self, key_server: SocketAddr) {
        self.events.push_back(MemberEventKind::RegistrationStarted {
            key_server,
            protocol: self.settings.protocol.kind(),
            reason: self.reason,
        });
    }

    /// Returns the SPI of the newest Rekey SA or GDOI KEK.
    pub fn rekey_spi(&self) -> Option<gikev2::wire::RekeySpi> {
        Some(match self.rekey_position()? {
            RekeyPosition::GIkev2(position) => position.spi,
            RekeyPosition::Gdoi(latest) => latest.0,
        })
    }

    /// Returns the current position in the rekey sequence, or `None` without a Rekey SA.
    pub(super) fn rekey_position(&self) -> Option<RekeyPosition> {
        self.receiver
            .as_ref()
            .and_then(RekeyReceiver::rekey_position)
    }

    pub(super) fn group_identification(&self) -> Identification {
        Identification::from_group_id(self.settings.group_id)
    }

    fn registration_parameters(&self) -> RegistrationParameters {
        RegistrationParameters {
            group: self.group_identification(),
            capabilities: capabilities::supported_proposals(),
            // Request Sender-IDs even if this member is receive-only. The response includes the
            // Sender-ID length, which a receiver needs to tell senders apart.
            sender_ids: Some(self.settings.queues.count().into()),
            supports_rekey_acks: true,
            used_traffic_keys: self
                .reported_teks
                .iter()
                .map(|spi| gikev2::wire::Spi(spi.0))
                .collect(),
        }
    }

    fn build_initiator_config(&self) -> Config {
        let mut config = Config::new(
            self.settings.identity.clone(),
            self.settings.clone_credentials(),
            self.settings.key_server_identities.clone(),
            IkeSaPurpose::Registration(self.registration_parameters()),
        );
        config.proposals = self.settings.proposals.clone();
        config.third_party_capabilities = capabilities::third_party_proposals();
        config.nat_traversal = self.settings.nat_traversal;
        config.retransmission = self.retransmission_policy();
        config
    }

    pub(super) fn retransmission_policy(&self) -> RetransmissionPolicy {
        RetransmissionPolicy {
            max_retransmissions: self
                .servers
                .failed_round_count()
                .saturating_mul(EXTRA_RETRANSMISSIONS_PER_ROUND)
                .saturating_add(INITIAL_RETRANSMISSION_POLICY.max_retransmissions)
                .min(MAX_RETRANSMISSIONS),
            ..INITIAL_RETRANSMISSION_POLICY
        }
    }

    /// Records a failed attempt and moves to the next key server. Backs off once all key servers
    /// have been tried.
    pub(super) fn fail_registration_attempt(
        &mut self,
        now: Instant,
        key_server: SocketAddr,
        kind: FailureKind,
        cause: String,
        entropy: &mut dyn Entropy,
    ) {
        self.record_failure(key_server, kind, cause);
        if self
            .servers
            .advance_to_next_server(kind != FailureKind::KeyServerUnreachable)
        {
            self.pending_connect = self.servers.current();
        } else {
            let wait = self.back_off.next_delay(entropy);
            self.schedule_retry(now, wait);
        }
    }

    /// Records that this member cannot enforce the group's policy. Retries only after a long delay,
    /// because every key server would send the same policy.
    pub(super) fn fail_with_unusable_policy(
        &mut self,
        now: Instant,
        key_server: SocketAddr,
        cause: String,
    ) {
        self.events.push_back(MemberEventKind::PolicyUnusable {
            cause: cause.clone(),
        });
        self.record_failure(key_server, FailureKind::PolicyUnusable, cause);
        self.schedule_retry(now, self.settings.timing.retry_unauthorized);
    }

    /// Schedules a registration after a random delay. Use this when an event makes all members
    /// register at once.
    pub(super) fn register_with_jitter(
        &mut self,
        now: Instant,
        reason: RegistrationReason,
        entropy: &mut dyn Entropy,
    ) {
        let delay = jitter::random_delay(self.settings.timing.jitter, entropy);
        self.request_registration(now, reason, delay);
    }

    /// Schedules the next registration attempt after the given delay.
    pub(super) fn schedule_retry(&mut self, now: Instant, wait: Duration) {
        self.next_attempt = Some((now + wait, RegistrationReason::Retry));
        self.events.push_back(MemberEventKind::Waiting { wait });
    }

    /// Records a failed attempt in the statistics and emits an event.
    pub(super) fn record_failure(
        &mut self,
        key_server: SocketAddr,
        kind: FailureKind,
        cause: String,
    ) {
        self.statistics.last_failure = Some(kind);
        self.statistics.failed_attempts = self.statistics.failed_attempts.saturating_add(1);
        self.statistics.last_error = Some(format!("{key_server}: {cause}"));
        self.events
            .push_back(MemberEventKind::RegistrationFailed { key_server, cause });
    }
}
