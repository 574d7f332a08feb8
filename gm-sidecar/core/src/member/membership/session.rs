//! Handles the messages, events and teardown of the IKE SA with a key server.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crds::member_config::MemberDirection;
use gdoi::wire::TekSelector;
use gikev2::Entropy;
use gikev2::initiator::{Event, Initiator, InitiatorError, RegistrationRejection};
use gikev2::rekey::{REGISTRATION_CHECK_INTERVAL, RekeyError};

use super::Membership;
use super::protocol::{self, Registration, RekeyPosition};
use crate::esp::Spi;
use crate::member::event::{FailureKind, MemberEventKind, RegistrationReason};
use crate::member::jitter;

/// Interval between IKE SA liveness checks (dead peer detection).
///
/// They replace the registration checks for a member without a Rekey SA. It must notice a cold
/// start of its key server before the new keys activate.
const LIVENESS_INTERVAL: Duration = REGISTRATION_CHECK_INTERVAL;

/// A timer that fires later than this shows that the process was frozen.
const MAX_TIMER_DELAY: Duration = Duration::from_secs(4);

/// An IKE SA or GDOI phase 1 SA with a key server.
pub(super) struct Session {
    pub(super) initiator: protocol::Initiator,
    pub(super) key_server: SocketAddr,
    pub(super) local: SocketAddr,
    pub(super) attempt: Option<Attempt>,
    /// Time of the next IKE SA liveness check. `None` if the member has a Rekey SA and therefore
    /// does not need the IKE SA.
    pub(super) next_probe: Option<Instant>,
    /// Traffic selectors of an accepted GDOI policy whose keys are still pending. GDOI sends policy
    /// and keys in separate messages.
    pub(super) offered: Vec<TekSelector>,
}

/// A registration whose response is pending.
pub(super) struct Attempt {
    pub(super) started: Instant,
    pub(super) reuses_ike_sa: bool,
    /// The nearly exhausted TEKs that the request asks the key server to replace.
    pub(super) reported_teks: Vec<Spi>,
    /// Reveals a rekey that arrives during the attempt.
    pub(super) rekey_position: Option<RekeyPosition>,
}

impl Session {
    /// Returns the G-IKEv2 initiator, or `None` for GDOI. Only G-IKEv2 supports re-registering,
    /// leaving and liveness checks over an existing SA.
    pub(super) fn gikev2_initiator_mut(&mut self) -> Option<&mut Initiator> {
        match &mut self.initiator {
            protocol::Initiator::GIkev2(initiator) => Some(initiator),
            protocol::Initiator::Gdoi(_) => None,
        }
    }
}

impl Membership {
    /// Handles a non-rekey datagram received on `local_port`. `unix_time` (in seconds) is used for
    /// certificate validation. Datagrams for other sessions are ignored.
    pub fn handle_datagram(
        &mut self,
        now: Instant,
        unix_time: u64,
        local_port: u16,
        remote: SocketAddr,
        datagram: &[u8],
        entropy: &mut dyn Entropy,
    ) {
        self.restart_stalled_attempt(now);
        let Some(session) = &mut self.session else {
            return;
        };
        if session.key_server.ip() != remote.ip() {
            return;
        }
        let local = SocketAddr::new(session.local.ip(), local_port);
        session.initiator.handle_datagram(now, unix_time, local, remote, datagram, entropy);
        self.process_initiator_output(now, entropy);
    }

    /// Starts the registration again if the process was frozen during it. A queued or retransmitted
    /// response would extend the keys' lifetimes by the time of the freeze.
    pub(super) fn restart_stalled_attempt(&mut self, now: Instant) {
        let has_stalled = |it: &mut Session| {
            let is_overdue = |(due, _)| now > due + MAX_TIMER_DELAY;
            it.attempt.is_some() && it.initiator.poll_timeout().is_some_and(is_overdue)
        };
        if self.session.take_if(has_stalled).is_some() {
            self.retries.connect();
        }
    }

    /// Sends an IKE SA liveness check if one is due. Only a member without a Rekey SA needs these
    /// checks, because its membership ends when the IKE SA closes.
    pub(super) fn send_liveness_check(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        if let Some(session) = &mut self.session
            && session.next_probe.is_some_and(|due| due <= now)
        {
            session.next_probe = Some(now + LIVENESS_INTERVAL);
            // Send the liveness check unless another request is in flight. The response to that
            // request also proves liveness.
            if let Some(ike_sa) = session.gikev2_initiator_mut() {
                ike_sa.send_liveness_check(now, entropy);
            }
            self.process_initiator_output(now, entropy);
        }
    }

    /// Drains the initiator's outgoing datagrams and handles its events.
    pub(super) fn process_initiator_output(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        while let Some(session) = &mut self.session {
            while let Some(transmit) = session.initiator.poll_transmit() {
                self.transmits.push_back(transmit);
            }
            let Some(event) = session.initiator.poll_event() else {
                if session.initiator.is_closed() && session.attempt.is_none() {
                    self.session = None;
                }
                return;
            };
            let key_server = session.key_server;
            match event {
                protocol::InitiatorEvent::GIkev2(event) => {
                    self.handle_ike_event(now, key_server, event, entropy)
                }
                protocol::InitiatorEvent::Gdoi(event) => {
                    self.handle_gdoi_event(now, key_server, event, entropy)
                }
            }
        }
    }

    fn handle_ike_event(
        &mut self,
        now: Instant,
        key_server: SocketAddr,
        event: Event,
        entropy: &mut dyn Entropy,
    ) {
        let Some(session) = &mut self.session else {
            return;
        };
        match event {
            Event::Registered(registration) => {
                self.apply_registration(now, Registration::GIkev2(registration), entropy);
                let has_no_rekey_sa =
                    self.registered.is_some() && self.rekey_sa.receiver().is_none();
                if let Some(session) = &mut self.session {
                    session.next_probe = has_no_rekey_sa.then(|| now + LIVENESS_INTERVAL);
                }
            }
            Event::Rejected(rejection) => {
                self.session = None;
                self.handle_registration_rejection(now, key_server, rejection, entropy);
            }
            Event::RegistrationUnusable(rule) => {
                // Do not fail over, because every key server would send the same policy. The
                // initiator has already notified this key server.
                session.attempt = None;
                let rejected =
                    session.gikev2_initiator_mut().and_then(Initiator::take_rejected_policy);
                self.block_rejected_flows(now, rejected.as_ref());
                self.fail_with_unusable_policy(
                    now,
                    key_server,
                    format_error_chain(&InitiatorError::InvalidPolicyOrKeys(rule)),
                );
            }
            Event::Failed(error) => match self.session.take().and_then(|it| it.attempt) {
                // The key server might no longer have that IKE SA.
                Some(attempt) if attempt.reuses_ike_sa => self.retries.connect(),
                Some(_) => {
                    let kind = classify_failure(&error);
                    let cause = format_error_chain(&error);
                    self.fail_registration_attempt(now, key_server, kind, cause, entropy);
                }
                None => self.handle_lost_ike_sa(now, entropy),
            },
            Event::Deleted => match self.session.take().and_then(|it| it.attempt) {
                Some(_) => {
                    let kind = FailureKind::KeyServerNotReady;
                    let cause = "the key server deleted the IKE SA";
                    self.fail_registration_attempt(now, key_server, kind, cause, entropy);
                }
                None => self.handle_lost_ike_sa(now, entropy),
            },
            Event::Rekeyed(rekey) => self.handle_inband_rekey(now, *rekey, entropy),
            Event::RekeyUnusable(rule) => {
                let rejected =
                    session.gikev2_initiator_mut().and_then(Initiator::take_rejected_policy);
                self.block_rejected_flows(now, rejected.as_ref());
                self.handle_rejected_rekey(now, &RekeyError::Content(rule), entropy);
            }
            Event::Left => self.events.push(MemberEventKind::Left),
            Event::Authenticated { .. } => {}
        }
    }

    pub(super) fn handle_registration_rejection(
        &mut self,
        now: Instant,
        key_server: SocketAddr,
        rejection: RegistrationRejection,
        entropy: &mut dyn Entropy,
    ) {
        let receive_only = self.settings.direction == MemberDirection::InboundOnly;
        let (kind, cause) = match rejection {
            RegistrationRejection::InvalidGroupId => {
                (FailureKind::UnknownGroup, "the key server does not know this group")
            }
            RegistrationRejection::AuthorizationFailed if receive_only => (
                FailureKind::NotAuthorized,
                "this member is not authorised for this group, or not as a sender; a receive-only member also requests a Sender-ID, because it needs the Sender-ID width to detect replays",
            ),
            RegistrationRejection::AuthorizationFailed => {
                (FailureKind::NotAuthorized, "this member is not authorised for this group")
            }
            RegistrationRejection::RegistrationFailed => (
                FailureKind::KeyServerNotReady,
                "the key server cannot accept registrations right now",
            ),
            RegistrationRejection::NoProposalChosen => (
                FailureKind::NoCommonAlgorithms,
                "the group requires algorithms that this member does not support, or rejects the algorithms offered for registration (`proposals`)",
            ),
        };
        // Treat "unknown group" as a temporary error, because the key servers might not have
        // received a new group's policy yet.
        if kind == FailureKind::UnknownGroup || kind == FailureKind::KeyServerNotReady {
            return self.fail_registration_attempt(now, key_server, kind, cause, entropy);
        }
        // Record the failure without trying another key server. All key servers share one policy
        // and would reject this member too.
        self.events.push_failure(key_server, kind, cause.to_owned());
        if kind == FailureKind::NotAuthorized {
            self.mark_excluded();
        }
        self.retries.set_servers(&self.settings.key_servers);
        self.schedule_retry(now, self.settings.timing.retry_unauthorized);
    }

    /// Handles the loss of the IKE SA. A member that has no Rekey SA loses its membership with the
    /// IKE SA (RFC 9838 §2.3.3) and must re-register.
    ///
    /// A key server closes many IKE SAs at once when it regains quorum. Each member waits a random
    /// delay, so that the members do not all re-register at the same time.
    fn handle_lost_ike_sa(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        if self.registered.is_some() && self.rekey_sa.receiver().is_none() {
            let timing = &self.settings.timing;
            let delay = timing.retry_initial + jitter::random_delay(timing.jitter, entropy);
            self.request_registration(now, RegistrationReason::NoRekeySa, delay);
        }
    }
}

fn classify_failure(error: &InitiatorError) -> FailureKind {
    match error {
        InitiatorError::NoResponse { .. } => FailureKind::KeyServerUnreachable,
        InitiatorError::NoProposalChosen => FailureKind::NoCommonAlgorithms,
        InitiatorError::RejectedByPeer | InitiatorError::Authentication(_) => {
            FailureKind::AuthenticationFailed
        }
        InitiatorError::InvalidPolicyOrKeys(_) => FailureKind::PolicyUnusable,
        InitiatorError::TooManyRetries
        | InitiatorError::ErrorNotify(_)
        | InitiatorError::Malformed(_)
        | InitiatorError::InvalidPayloads(_)
        | InitiatorError::Configuration(_) => FailureKind::ProtocolError,
    }
}

/// Formats an error and its sources on one line.
fn format_error_chain(error: &InitiatorError) -> String {
    let first: &dyn std::error::Error = error;
    let all = std::iter::successors(Some(first), |error| error.source());
    all.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
