//! Registration attempts: scheduling, request parameters and key server failover.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gikev2::Entropy;
use gikev2::initiator::{Config, IkeSaPurpose, RegistrationParameters};
use gikev2::wire::Identification;

use super::Membership;
use super::protocol::{Initiator, RekeyPosition};
use super::session::{Attempt, Session};
use crate::member::capabilities;
use crate::member::event::{FailureKind, MemberEventKind, RegistrationReason};
use crate::member::jitter;
use crate::member::settings::Protocol;

impl Membership {
    /// Returns the key server that this membership is waiting to connect to. The caller must then
    /// call [`Membership::connect_to_key_server`] with a local address, or call
    /// [`Membership::handle_key_server_unreachable`].
    pub fn poll_connect(&self) -> Option<SocketAddr> {
        self.retries.connecting_to()
    }

    /// Starts a registration with the key server at `remote`. `local` is the source address.
    pub fn connect_to_key_server(
        &mut self,
        now: Instant,
        local: SocketAddr,
        remote: SocketAddr,
        entropy: &mut dyn Entropy,
    ) {
        if self.retries.connecting_to() != Some(remote) {
            return;
        }
        self.retries.stop_connecting();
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
            attempt: Some(self.new_attempt(now, false)),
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
        if self.retries.connecting_to() == Some(remote) {
            self.retries.stop_connecting();
            let kind = FailureKind::KeyServerUnreachable;
            self.fail_registration_attempt(now, remote, kind, cause, entropy);
        }
    }

    /// Starts a registration attempt. Reuses an established IKE SA if possible, and otherwise
    /// connects to the preferred key server.
    pub(super) fn start_registration_attempt(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        let attempt = self.new_attempt(now, true);
        let parameters = self.registration_parameters();
        let retransmission = self.retries.retransmission_policy();
        if let Some(session) = &mut self.session
            && let Some(ike_sa) = session.gikev2_initiator_mut()
            && !ike_sa.is_closed()
            && ike_sa.register(now, parameters, entropy)
        {
            // Reset the retransmission policy. An IKE SA created during an outage may have a long
            // timeout. That timeout would delay failover if the key server has lost the SA.
            ike_sa.set_retransmission_policy(retransmission);
            session.attempt = Some(attempt);
            let key_server = session.key_server;
            self.emit_registration_started(key_server);
            self.process_initiator_output(now, entropy);
            return;
        }
        self.session = None;
        self.retries.connect();
    }

    fn new_attempt(&self, now: Instant, reuses_ike_sa: bool) -> Attempt {
        Attempt {
            started: now,
            reuses_ike_sa,
            reported_teks: self.keys.exhausted_spis(),
            rekey_position: self.rekey_sa.position(),
        }
    }

    fn emit_registration_started(&mut self, key_server: SocketAddr) {
        self.events.push(MemberEventKind::RegistrationStarted {
            key_server,
            protocol: self.settings.protocol.kind(),
            reason: self.retries.reason(),
        });
    }

    /// Returns the SPI of the newest Rekey SA or GDOI KEK.
    pub fn rekey_spi(&self) -> Option<gikev2::wire::RekeySpi> {
        Some(match self.rekey_sa.position()? {
            RekeyPosition::GIkev2(position) => position.spi,
            RekeyPosition::Gdoi(latest) => latest.0,
        })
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
                .keys
                .exhausted_spis()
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
        config.retransmission = self.retries.retransmission_policy();
        config
    }

    /// Records a failed attempt and moves to the next key server. Backs off once all key servers
    /// have been tried.
    pub(super) fn fail_registration_attempt(
        &mut self,
        now: Instant,
        key_server: SocketAddr,
        kind: FailureKind,
        cause: impl Into<String>,
        entropy: &mut dyn Entropy,
    ) {
        self.events.push_failure(key_server, kind, cause.into());
        if let Some(wait) = self.retries.fail_over(kind, entropy) {
            self.schedule_retry(now, wait);
            if kind == FailureKind::KeyServerUnreachable {
                self.retries.record_unreachable(now);
            }
        }
    }

    /// Call this when a local address or route has changed. A member that could reach no key server
    /// then retries early.
    pub fn handle_network_change(&mut self) {
        self.retries.record_network_change();
    }

    /// Records that this member cannot enforce the group's policy. Retries only after a long delay,
    /// because every key server would send the same policy.
    pub(super) fn fail_with_unusable_policy(
        &mut self,
        now: Instant,
        key_server: SocketAddr,
        cause: String,
    ) {
        self.events.push(MemberEventKind::PolicyUnusable { cause: cause.clone() });
        self.events.push_failure(key_server, FailureKind::PolicyUnusable, cause);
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
        self.retries.wait(now + wait, RegistrationReason::Retry);
        self.events.push(MemberEventKind::Waiting { wait });
    }
}
