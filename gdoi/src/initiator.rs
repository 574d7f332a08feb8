//! The group member side of a registration. An [`Initiator`] manages one phase 1 SA with one key
//! server and the GROUPKEY-PULL exchanges on that SA (RFC 6407 §3).
//!
//! The caller decides whether to accept the policy, when to retry and which key server to use.

mod config;
mod event;
mod main_mode;
mod pull;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

pub use crate::registration::Registration;
pub use config::Config;
pub use event::{Event, InitiatorError};

use gikev2::exchange::ExchangeContext;
use gikev2::exchange::datagram::{add_non_esp_marker, strip_non_esp_marker};
use gikev2::exchange::retransmit::{OutstandingRequest, RetransmitAction};
use gikev2::wire::{IkeSpi, WriteError};
use gikev2::{Entropy, Transmit};

use crate::phase1::main_mode::parse_unencrypted_payloads;
use crate::phase1::{CertificateAuthError, InformationalMessage, Phase1Sa, Proposal, nat};
use crate::wire::{Cookies, ExchangeType, Header, Notification, NotifyType, PayloadType};

use main_mode::MainModeState;
use pull::{PullExchange, PullState};

/// Lowest Notify message type that reports a status rather than an error (RFC 2408 §3.14.1).
const MIN_STATUS_NOTIFY_TYPE: NotifyType = NotifyType(16_384);

/// State machine for one registration attempt and the resulting phase 1 SA.
pub struct Initiator {
    config: Config,
    local: SocketAddr,
    remote: SocketAddr,
    cookies: Cookies,
    state: State,
    outstanding: Option<PendingRequest>,
    /// Notify type of the last unauthenticated error notification received. Used only for
    /// diagnostics.
    unauthenticated_error: Option<NotifyType>,
    nat: nat::NatDetection,
    /// The last error from verifying the key server's certificate or signature (main mode message
    /// 6). The error does not abort the exchange, because an attacker could have forged that
    /// message.
    auth_error: Option<CertificateAuthError>,
    transmits: VecDeque<Transmit>,
    events: VecDeque<Event>,
}

/// Lifecycle state of the initiator's phase 1 SA.
enum State {
    /// Main mode is in progress.
    MainMode(MainModeState),
    /// The phase 1 SA is established.
    Established(Box<EstablishedSa>),
    /// The initiator has shut down. This state is final.
    Closed,
}

/// State of the initiator after main mode has completed.
struct EstablishedSa {
    phase1: Phase1Sa,
    /// Phase 1 algorithms that the key server selected.
    proposal: Proposal,
    /// Expiry time of the phase 1 SA.
    expires_at: Instant,
    pull: Option<PullExchange>,
}

/// A request that awaits its response. It is retransmitted unchanged, with backoff.
struct PendingRequest {
    exchange: ExchangeType,
    /// Message number of this request within its exchange, starting at 1.
    number: u8,
    outstanding: OutstandingRequest,
}

impl Initiator {
    /// Starts a registration. `remote` is the key server's address. Call [`Self::poll_transmit`] to
    /// get the first datagram.
    pub fn new(
        config: Config,
        local: SocketAddr,
        remote: SocketAddr,
        now: Instant,
        entropy: &mut dyn Entropy,
    ) -> Self {
        let mut cookie = [0; 8];
        entropy.fill(&mut cookie);
        // Make the ISAKMP cookie non-zero, because an all-zero cookie means "unset".
        cookie[0] |= 1;
        let mut initiator = Self {
            config,
            local,
            remote,
            cookies: Cookies { initiator: IkeSpi(cookie), responder: IkeSpi::ZERO },
            state: State::Closed,
            outstanding: None,
            unauthenticated_error: None,
            nat: nat::NatDetection::default(),
            auth_error: None,
            transmits: VecDeque::new(),
            events: VecDeque::new(),
        };
        initiator.send_proposals(&mut ExchangeContext { now, entropy });
        initiator
    }

    /// Sets [`Config::unix_time`].
    pub fn set_unix_time(&mut self, unix_time: u64) {
        self.config.unix_time = unix_time;
    }

    /// Processes a received datagram. Ignores datagrams that are not from the key server or fail
    /// authentication.
    pub fn handle_datagram(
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
        let Ok(header) = Header::parse(message) else {
            return;
        };
        if header.cookies.initiator != self.cookies.initiator || remote.ip() != self.remote.ip() {
            return;
        }
        let mut cx = ExchangeContext { now, entropy };
        match header.exchange {
            ExchangeType::MAIN_MODE => self.handle_main_mode_message(&mut cx, &header, message),
            ExchangeType::INFORMATIONAL => self.handle_informational(&mut cx, &header, message),
            ExchangeType::GROUPKEY_PULL => self.handle_pull_message(&mut cx, &header, message),
            _ => {}
        }
    }

    /// Handles the retransmission and SA expiry timers that are due at `now`.
    pub fn handle_timeout(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        if self.poll_timeout().is_none_or(|(due, _)| now < due) {
            return;
        }
        let Some(pending) = &mut self.outstanding else {
            self.close(entropy);
            return self.events.push_back(Event::Deleted);
        };
        let policy = &self.config.retransmission;
        if pending.outstanding.handle_timeout(policy, now, entropy) == RetransmitAction::Resend {
            for message in pending.outstanding.datagrams() {
                self.queue_datagram(message);
            }
            return;
        }
        let error = match self.auth_error.clone() {
            Some(auth_error) => InitiatorError::KeyServerAuth(auth_error),
            None => InitiatorError::NoResponse {
                exchange: pending.exchange,
                message: pending.number,
                error_notify: self.unauthenticated_error,
            },
        };
        self.abort_with_error(&mut ExchangeContext { now, entropy }, error);
    }

    /// Returns the next datagram to send.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.transmits.pop_front()
    }

    /// Returns the next event for the caller.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Returns the deadline and name of the next timer. Call [`Self::handle_timeout`] at that
    /// deadline.
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        match (&self.outstanding, &self.state) {
            (Some(pending), _) => Some((pending.outstanding.deadline(), "retransmission")),
            (None, State::Established(sa)) => Some((sa.expires_at, "end of phase 1")),
            _ => None,
        }
    }

    /// Returns whether the initiator has finished. A closed initiator can be dropped once its
    /// events and datagrams are drained.
    pub fn is_closed(&self) -> bool {
        matches!(self.state, State::Closed)
    }

    /// Returns the error if certificate authentication of the key server failed.
    pub fn auth_error(&self) -> Option<&CertificateAuthError> {
        self.auth_error.as_ref()
    }

    /// Returns whether this member is behind a NAT.
    ///
    /// If so, the caller must send NAT keepalives (RFC 3948 §2.3) between the addresses in
    /// [`Self::socket_addresses`]. Otherwise, the NAT mapping expires and unicast rekeys are lost.
    pub fn is_behind_nat(&self) -> bool {
        self.nat.local_behind_nat
    }

    /// Returns the local address and the key server's address. Both switch to their NAT traversal
    /// ports when a NAT is detected.
    pub fn socket_addresses(&self) -> (SocketAddr, SocketAddr) {
        (self.local, self.remote)
    }

    /// Deletes the phase 1 SA and sends a Delete message to the key server, without retransmission.
    /// Completed registrations remain valid.
    pub fn close(&mut self, entropy: &mut dyn Entropy) {
        if let State::Established(sa) = &mut self.state
            && let Ok(message) = sa.phase1.build_delete(entropy)
        {
            self.queue_datagram(message);
        }
        self.state = State::Closed;
        self.outstanding = None;
    }

    fn handle_informational(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        header: &Header,
        message: &[u8],
    ) {
        let State::Established(sa) = &mut self.state else {
            self.unauthenticated_error =
                parse_unencrypted_error_notify(header, message).or(self.unauthenticated_error);
            return;
        };
        match sa.phase1.handle_informational(header, message, cx.entropy) {
            Some(InformationalMessage::Deleted) => {
                self.state = State::Closed;
                self.outstanding = None;
                self.events.push_back(Event::Deleted);
            }
            Some(InformationalMessage::DpdRequest(response)) => self.queue_datagram(response),
            Some(InformationalMessage::Notify(notify_type))
                if notify_type < MIN_STATUS_NOTIFY_TYPE
                    && sa.pull.as_ref().is_some_and(|it| it.state != PullState::PolicyReceived) =>
            {
                sa.pull = None;
                self.outstanding = None;
                self.events.push_back(Event::Rejected(notify_type));
            }
            _ => {}
        }
    }

    /// Aborts the registration with `error`. If phase 1 is established, sends a Delete so that the
    /// key server stops waiting.
    fn abort_with_error(&mut self, cx: &mut ExchangeContext<'_>, error: InitiatorError) {
        self.close(cx.entropy);
        self.events.push_back(Event::Failed(error));
    }

    /// Sends a request and starts its retransmission timer. If `message` is `Err`, aborts the
    /// registration instead.
    fn send_request(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        exchange: ExchangeType,
        number: u8,
        message: Result<Vec<u8>, WriteError>,
    ) {
        let Ok(message) = message else {
            let error =
                InitiatorError::Configuration("failed to encode a request to the key server");
            return self.abort_with_error(cx, error);
        };
        self.queue_datagram(message.clone());
        self.outstanding = Some(PendingRequest {
            exchange,
            number,
            outstanding: OutstandingRequest::new(vec![message], &self.config.retransmission, cx),
        });
    }

    fn queue_datagram(&mut self, message: Vec<u8>) {
        self.transmits.push_back(Transmit {
            local: self.local,
            remote: self.remote,
            payload: add_non_esp_marker(self.local, self.remote, message),
        });
    }

    /// Returns the expiry time of a phase 1 SA established at `now`.
    fn phase1_expiry(&self, now: Instant) -> Instant {
        now + Duration::from_secs(self.config.lifetime_seconds.into())
    }
}

/// Returns the error type of an unencrypted notification, if `message` contains one.
fn parse_unencrypted_error_notify(header: &Header, message: &[u8]) -> Option<NotifyType> {
    let payloads = parse_unencrypted_payloads(header, message).ok()?;
    let payload = payloads.find_at_most_one(PayloadType::NOTIFICATION).ok()??;
    let notify_type = Notification::parse(&payload).ok()?.notify_type;
    (notify_type < MIN_STATUS_NOTIFY_TYPE).then_some(notify_type)
}
