//! The IKE SA with a key server: what arrives over it, and what it means for the membership when it ends.

use std::net::SocketAddr;
use std::time::Instant;

use crds::member_config::MemberDirection;
use gdoi::wire::Traffic;
use gikev2::Entropy;
use gikev2::initiator::{Event, Initiator, InitiatorError, Refusal};
use gikev2::rekey::RekeyError;

use super::Membership;
use super::keep_alive::LIVENESS;
use super::protocol::{self, Registration};
use crate::member::event::{FailureKind, MemberEventKind, RegistrationReason};
use crate::member::jitter;

/// An IKE SA, or phase 1 of GDOI, and its key server.
pub(super) struct Session {
    pub(super) initiator: protocol::Initiator,
    pub(super) key_server: SocketAddr,
    pub(super) local: SocketAddr,
    /// Whether an answer to a registration is awaited.
    pub(super) registering: bool,
    /// Whether the registration runs over the IKE SA of an earlier one.
    pub(super) reused: bool,
    /// When to ask whether the key server still has the IKE SA, if it is all that holds us in the group.
    pub(super) probe: Option<Instant>,
    /// What the policy wants protected whose keys are awaited: GDOI brings them apart.
    pub(super) offered: Vec<Traffic>,
}

impl Session {
    /// For what only G-IKEv2 has: registering again, leaving, asking whether the key server is there.
    pub(super) fn ike_sa(&mut self) -> Option<&mut Initiator> {
        match &mut self.initiator {
            protocol::Initiator::GIkev2(initiator) => Some(initiator),
            protocol::Initiator::Gdoi(_) => None,
        }
    }
}

impl Membership {
    /// Takes in a datagram that is not a rekey. `local` is where it arrived; `unix_time` in
    /// seconds decides whether certificates are valid. What is not ours changes nothing.
    pub fn handle_datagram(
        &mut self,
        now: Instant,
        unix_time: u64,
        local_port: u16,
        remote: SocketAddr,
        datagram: &[u8],
        entropy: &mut dyn Entropy,
    ) {
        let Some(session) = &mut self.session else {
            return;
        };
        if session.key_server.ip() != remote.ip() {
            return;
        }
        let local = SocketAddr::new(session.local.ip(), local_port);
        session
            .initiator
            .handle_datagram(now, unix_time, local, remote, datagram, entropy);
        self.handle_session(now, entropy);
    }

    /// Collects what the initiator has to send and to say.
    pub(super) fn handle_session(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        while let Some(session) = &mut self.session {
            while let Some(transmit) = session.initiator.poll_transmit() {
                self.transmits.push_back(transmit);
            }
            let Some(event) = session.initiator.poll_event() else {
                if session.initiator.is_closed() && !session.registering {
                    self.session = None;
                }
                return;
            };
            let key_server = session.key_server;
            match event {
                protocol::Event::GIkev2(event) => {
                    self.handle_ike_event(now, key_server, event, entropy)
                }
                protocol::Event::Gdoi(event) => {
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
                self.handle_registered(now, Registration::GIkev2(registration), entropy);
                let alone = self.registered.is_some() && self.receiver.is_none();
                if let Some(session) = &mut self.session {
                    session.probe = alone.then(|| now + LIVENESS);
                }
            }
            Event::Refused(refusal) => {
                self.session = None;
                self.handle_refused(now, key_server, refusal, entropy);
            }
            Event::Unusable(rule) => {
                // Every key server would answer the same. This one has been told.
                session.registering = false;
                let refused = session.ike_sa().and_then(Initiator::take_refused_policy);
                self.hold_back(now, refused.as_ref());
                self.give_up_for_now(now, key_server, describe(&InitiatorError::Keys(rule)));
            }
            Event::Failed(error) => {
                let awaited = session.registering;
                let reused = session.reused;
                self.session = None;
                if awaited && reused {
                    // The key server may be gone together with its IKE SA: start over.
                    self.wanted = self.servers.current();
                } else if awaited {
                    self.fail_attempt(now, key_server, kind(&error), describe(&error), entropy);
                } else {
                    self.handle_lost_ike_sa(now, entropy);
                }
            }
            Event::Deleted => {
                let awaited = session.registering;
                self.session = None;
                if awaited {
                    let cause = "the key server ended the IKE SA".to_owned();
                    let kind = FailureKind::KeyServerNotReady;
                    self.fail_attempt(now, key_server, kind, cause, entropy);
                } else {
                    self.handle_lost_ike_sa(now, entropy);
                }
            }
            Event::Rekeyed(rekey) => self.handle_inband(now, *rekey, entropy),
            Event::RekeyUnusable(rule) => {
                let refused = session.ike_sa().and_then(Initiator::take_refused_policy);
                self.hold_back(now, refused.as_ref());
                self.handle_refused_rekey(now, &RekeyError::Content(rule), entropy);
            }
            Event::Left => self.events.push_back(MemberEventKind::Left),
            Event::Authenticated { .. } => {}
        }
    }

    pub(super) fn handle_refused(
        &mut self,
        now: Instant,
        key_server: SocketAddr,
        refusal: Refusal,
        entropy: &mut dyn Entropy,
    ) {
        let only_receives = self.settings.direction == MemberDirection::InboundOnly;
        let (kind, cause) = match refusal {
            Refusal::InvalidGroupId => (
                FailureKind::UnknownGroup,
                "the key server does not know this group",
            ),
            Refusal::AuthorizationFailed if only_receives => (
                FailureKind::NotAuthorized,
                "we are not authorised for this group, or not as a sender; a member that only receives also asks for a Sender-ID, because it needs their width to detect replays",
            ),
            Refusal::AuthorizationFailed => (
                FailureKind::NotAuthorized,
                "we are not authorised for this group",
            ),
            Refusal::RegistrationFailed => (
                FailureKind::KeyServerNotReady,
                "the key server cannot register us now",
            ),
            Refusal::NoProposalChosen => (
                FailureKind::NoCommonAlgorithms,
                "the group needs algorithms that we lack, or does not accept those we register with (`proposals`)",
            ),
        };
        // A group that was just made reaches its key servers soon.
        if kind == FailureKind::UnknownGroup || kind == FailureKind::KeyServerNotReady {
            return self.fail_attempt(now, key_server, kind, cause.to_owned(), entropy);
        }
        // All key servers hold the same policy; asking the next one would not help.
        self.note_failure(key_server, kind, cause.to_owned());
        if kind == FailureKind::NotAuthorized {
            self.note_exclusion();
        }
        self.servers.restart();
        self.wait_before_retry(now, self.settings.timing.retry_unauthorized);
    }

    /// Without a Rekey SA nobody is in the group whose IKE SA is gone (RFC 9838 §2.3.3). A key server that has found the
    /// others again ends many of them at once.
    fn handle_lost_ike_sa(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        if self.registered.is_some() && self.receiver.is_none() {
            let timing = &self.settings.timing;
            let delay = timing.retry_first + jitter::up_to(timing.jitter, entropy);
            self.request_registration(now, RegistrationReason::NoRekeySa, delay);
        }
    }
}

fn kind(error: &InitiatorError) -> FailureKind {
    match error {
        InitiatorError::NoAnswer { .. } => FailureKind::KeyServerUnreachable,
        InitiatorError::NoProposalChosen => FailureKind::NoCommonAlgorithms,
        InitiatorError::RefusedByPeer | InitiatorError::Authentication(_) => {
            FailureKind::AuthenticationFailed
        }
        InitiatorError::Keys(_) => FailureKind::PolicyUnusable,
        InitiatorError::TooManyRetries
        | InitiatorError::Notified(_)
        | InitiatorError::Malformed(_)
        | InitiatorError::PayloadSet(_)
        | InitiatorError::Configuration(_) => FailureKind::ProtocolError,
    }
}

/// An error with its causes on one line.
fn describe(error: &InitiatorError) -> String {
    let first: &dyn std::error::Error = error;
    let all = std::iter::successors(Some(first), |error| error.source());
    Vec::from_iter(all.map(ToString::to_string)).join(": ")
}
