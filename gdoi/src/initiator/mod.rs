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

use gikev2::exchange::Turn;
use gikev2::exchange::datagram::{with_marker, without_marker};
use gikev2::exchange::retransmit::{Due, Outstanding};
use gikev2::wire::{IkeSpi, WriteError};
use gikev2::{Entropy, Transmit};

use crate::phase1::main_mode::clear_payloads;
use crate::phase1::{Phase1, ProofError, Proposal, Said, nat};
use crate::wire::{Cookies, ExchangeType, Header, Notification, NotifyType, PayloadType};

use main_mode::MainMode;
use pull::{Pull, Step};

/// Lowest status notify type. Smaller values are errors (RFC 2408 §3.14.1).
const FIRST_STATUS: NotifyType = NotifyType(16_384);

/// State machine for one registration attempt and the resulting phase 1 SA.
pub struct Initiator {
    config: Config,
    local: SocketAddr,
    remote: SocketAddr,
    cookies: Cookies,
    state: State,
    outstanding: Option<Asked>,
    /// Error type from an unauthenticated notification. Used only in error messages.
    notified: Option<NotifyType>,
    nat: nat::Found,
    /// Reason why the most recent message 6 failed authentication. That message may have been
    /// forged, so the initiator keeps waiting for a valid one.
    refused_proof: Option<ProofError>,
    transmits: VecDeque<Transmit>,
    events: VecDeque<Event>,
}

/// State of a registration attempt.
enum State {
    /// Main mode is in progress.
    Opening(MainMode),
    /// The phase 1 SA is established.
    Established(Box<Association>),
    /// The attempt has ended. This state is final.
    Closed,
}

/// State of the initiator after main mode has completed.
struct Association {
    phase1: Phase1,
    /// Proposal selected by the key server.
    proposal: Proposal,
    /// Expiry time of the phase 1 SA.
    end: Instant,
    pull: Option<Pull>,
}

/// A request that awaits its response. It is retransmitted unchanged, with backoff.
struct Asked {
    exchange: ExchangeType,
    /// Message number within the exchange, starting at 1.
    number: u8,
    outstanding: Outstanding,
}

impl Initiator {
    /// Starts a registration with the key server at `remote`. Call [`Self::poll_transmit`] to get
    /// the first datagram.
    pub fn new(
        config: Config,
        local: SocketAddr,
        remote: SocketAddr,
        now: Instant,
        entropy: &mut dyn Entropy,
    ) -> Self {
        let mut cookie = [0; 8];
        entropy.fill(&mut cookie);
        // Make the cookie non-zero, because zero means "not yet known".
        cookie[0] |= 1;
        let mut initiator = Self {
            config,
            local,
            remote,
            cookies: Cookies {
                initiator: IkeSpi(cookie),
                responder: IkeSpi::ZERO,
            },
            state: State::Closed,
            outstanding: None,
            notified: None,
            nat: nat::Found::default(),
            refused_proof: None,
            transmits: VecDeque::new(),
            events: VecDeque::new(),
        };
        initiator.open(&mut Turn { now, entropy });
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
        let Some(message) = without_marker(local, remote, datagram) else {
            return;
        };
        let Ok(header) = Header::parse(message) else {
            return;
        };
        if header.cookies.initiator != self.cookies.initiator || remote.ip() != self.remote.ip() {
            return;
        }
        let mut turn = Turn { now, entropy };
        match header.exchange {
            ExchangeType::MAIN_MODE => self.handle_main_mode(&mut turn, &header, message),
            ExchangeType::INFORMATIONAL => self.handle_informational(&mut turn, &header, message),
            ExchangeType::GROUPKEY_PULL => self.handle_pull(&mut turn, &header, message),
            _ => {}
        }
    }

    /// Handles the retransmission and SA expiry timers that are due at `now`.
    pub fn handle_timeout(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        if self.poll_timeout().is_none_or(|(due, _)| now < due) {
            return;
        }
        let Some(asked) = &mut self.outstanding else {
            self.close(entropy);
            return self.events.push_back(Event::Deleted);
        };
        let policy = &self.config.retransmission;
        if asked.outstanding.handle_timeout(policy, now, entropy) == Due::Repeat {
            for message in asked.outstanding.datagrams() {
                self.transmit(message);
            }
            return;
        }
        let error = match self.refused_proof.clone() {
            Some(refused) => InitiatorError::KeyServerProof(refused),
            None => InitiatorError::NoAnswer {
                exchange: asked.exchange,
                message: asked.number,
                notified: self.notified,
            },
        };
        self.fail(&mut Turn { now, entropy }, error);
    }

    /// Returns the next datagram to send.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.transmits.pop_front()
    }

    /// Returns the next event for the caller.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Returns when [`Self::handle_timeout`] must next be called, and the name of the timer.
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        match (&self.outstanding, &self.state) {
            (Some(asked), _) => Some((asked.outstanding.deadline(), "retransmission")),
            (None, State::Established(association)) => Some((association.end, "end of phase 1")),
            _ => None,
        }
    }

    /// Returns whether the initiator has finished. A closed initiator can be dropped once its
    /// events and datagrams are drained.
    pub fn is_closed(&self) -> bool {
        matches!(self.state, State::Closed)
    }

    /// Returns the error if certificate authentication of the key server failed.
    pub fn refused_proof(&self) -> Option<&ProofError> {
        self.refused_proof.as_ref()
    }

    /// Returns whether this member is behind a NAT. If so, unicast rekeys arrive only while the
    /// caller sends NAT keepalives between [`Self::addresses`] (RFC 3948 §2.3).
    pub fn is_behind_nat(&self) -> bool {
        self.nat.ourselves
    }

    /// Returns the local address and the key server's address. Both ports change when a NAT is
    /// detected.
    pub fn addresses(&self) -> (SocketAddr, SocketAddr) {
        (self.local, self.remote)
    }

    /// Deletes the phase 1 SA and sends a single Delete to the key server. Completed registrations
    /// remain valid.
    pub fn close(&mut self, entropy: &mut dyn Entropy) {
        if let State::Established(association) = &mut self.state
            && let Ok(message) = association.phase1.delete(entropy)
        {
            self.transmit(message);
        }
        self.state = State::Closed;
        self.outstanding = None;
    }

    fn handle_informational(&mut self, turn: &mut Turn<'_>, header: &Header, message: &[u8]) {
        let State::Established(association) = &mut self.state else {
            self.notified = claimed(header, message).or(self.notified);
            return;
        };
        match association.phase1.hear(header, message, turn.entropy) {
            Some(Said::Deleted) => {
                self.state = State::Closed;
                self.outstanding = None;
                self.events.push_back(Event::Deleted);
            }
            Some(Said::AreYouThere(answer)) => self.transmit(answer),
            Some(Said::Notified(notify_type))
                if notify_type < FIRST_STATUS
                    && (association.pull.as_ref()).is_some_and(|it| it.step != Step::Offered) =>
            {
                association.pull = None;
                self.outstanding = None;
                self.events.push_back(Event::Refused(notify_type));
            }
            _ => {}
        }
    }

    /// Aborts the attempt with `error`. If phase 1 is established, sends a Delete so that the key
    /// server stops waiting.
    fn fail(&mut self, turn: &mut Turn<'_>, error: InitiatorError) {
        self.close(turn.entropy);
        self.events.push_back(Event::Failed(error));
    }

    /// Sends a request and starts its retransmission timer. Fails the attempt if `message` is an
    /// encoding error.
    fn send(
        &mut self,
        turn: &mut Turn<'_>,
        exchange: ExchangeType,
        number: u8,
        message: Result<Vec<u8>, WriteError>,
    ) {
        let Ok(message) = message else {
            let error = InitiatorError::Configuration("a message cannot be encoded");
            return self.fail(turn, error);
        };
        self.transmit(message.clone());
        self.outstanding = Some(Asked {
            exchange,
            number,
            outstanding: Outstanding::new(vec![message], &self.config.retransmission, turn),
        });
    }

    fn transmit(&mut self, message: Vec<u8>) {
        self.transmits.push_back(Transmit {
            local: self.local,
            remote: self.remote,
            payload: with_marker(self.local, self.remote, message),
        });
    }

    /// Returns the expiry time of a phase 1 SA established at `now`.
    fn end_of_phase1(&self, now: Instant) -> Instant {
        now + Duration::from_secs(self.config.lifetime_seconds.into())
    }
}

/// Returns the error type of an unencrypted notification, if `message` contains one.
fn claimed(header: &Header, message: &[u8]) -> Option<NotifyType> {
    let payloads = clear_payloads(header, message).ok()?;
    let payload = payloads.at_most_one(PayloadType::NOTIFICATION).ok()??;
    let notify_type = Notification::parse(&payload).ok()?.notify_type;
    (notify_type < FIRST_STATUS).then_some(notify_type)
}
