//! The group member's end of a registration: one [`Initiator`] is one phase 1 association with one key server, and the
//! GROUPKEY-PULLs over it (RFC 6407 §3).
//!
//! Whether to accept the policy, when to try again and with which key server is the owner's business.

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

/// From here on notifications are no errors (RFC 2408 §3.14.1).
const FIRST_STATUS: NotifyType = NotifyType(16_384);

/// One attempt to register, and the phase 1 association that comes of it.
pub struct Initiator {
    config: Config,
    local: SocketAddr,
    remote: SocketAddr,
    cookies: Cookies,
    state: State,
    outstanding: Option<Asked>,
    /// What an unauthenticated notification claimed. Good for an error message only.
    notified: Option<NotifyType>,
    nat: nat::Found,
    /// Why the last message 6 proved nothing. Another one may: the first can be forged.
    refused_proof: Option<ProofError>,
    transmits: VecDeque<Transmit>,
    events: VecDeque<Event>,
}

/// Where an attempt stands.
enum State {
    /// Main mode is under way.
    Opening(MainMode),
    /// Phase 1 is up.
    Established(Box<Association>),
    /// Nothing more happens.
    Closed,
}

/// Phase 1 after main mode.
struct Association {
    phase1: Phase1,
    /// What the key server chose.
    proposal: Proposal,
    /// When its lifetime is over.
    end: Instant,
    pull: Option<Pull>,
}

/// The message that waits for its answer. Until then the same octets are repeated, at growing intervals.
struct Asked {
    exchange: ExchangeType,
    /// Its place in the exchange.
    number: u8,
    outstanding: Outstanding,
}

impl Initiator {
    /// Starts a registration at `remote`; the first datagram is ready in [`Self::poll_transmit`].
    pub fn new(
        config: Config,
        local: SocketAddr,
        remote: SocketAddr,
        now: Instant,
        entropy: &mut dyn Entropy,
    ) -> Self {
        let mut cookie = [0; 8];
        entropy.fill(&mut cookie);
        // Zero stands for a cookie that is not known yet.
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

    /// Takes a datagram in. One that is not from our key server, or not authentic, changes nothing.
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

    /// Does what is due at `now`.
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

    /// The next datagram to send.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.transmits.pop_front()
    }

    /// The next thing to tell the owner.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// When [`Self::handle_timeout`] is due, and why.
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        match (&self.outstanding, &self.state) {
            (Some(asked), _) => Some((asked.outstanding.deadline(), "retransmission")),
            (None, State::Established(association)) => Some((association.end, "end of phase 1")),
            _ => None,
        }
    }

    /// Whether nothing more will happen: drop it once its events and datagrams are taken.
    pub fn is_closed(&self) -> bool {
        matches!(self.state, State::Closed)
    }

    /// Why the key server's proof by certificate was refused, if it was.
    pub fn refused_proof(&self) -> Option<&ProofError> {
        self.refused_proof.as_ref()
    }

    /// Whether a NAT was found in front of us. Rekeys by unicast then come only while the owner sends keep-alives between
    /// [`Self::addresses`] (RFC 3948 §2.3).
    pub fn is_behind_nat(&self) -> bool {
        self.nat.ourselves
    }

    /// Our address and the key server's. Their ports change when a NAT is found.
    pub fn addresses(&self) -> (SocketAddr, SocketAddr) {
        (self.local, self.remote)
    }

    /// Deletes phase 1, telling the key server once. What was registered stays in force.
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

    /// Ends the attempt. The key server is told when phase 1 is up: it need not wait for us.
    fn fail(&mut self, turn: &mut Turn<'_>, error: InitiatorError) {
        self.close(turn.entropy);
        self.events.push_back(Event::Failed(error));
    }

    /// Sends a message, if it could be written, and waits for its answer.
    fn send(
        &mut self,
        turn: &mut Turn<'_>,
        exchange: ExchangeType,
        number: u8,
        message: Result<Vec<u8>, WriteError>,
    ) {
        let Ok(message) = message else {
            let error = InitiatorError::Configuration("a message does not fit its format");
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

    /// When phase 1 that begins now will be over.
    fn end_of_phase1(&self, now: Instant) -> Instant {
        now + Duration::from_secs(self.config.lifetime_seconds.into())
    }
}

/// The error that a message in clear notifies of.
fn claimed(header: &Header, message: &[u8]) -> Option<NotifyType> {
    let payloads = clear_payloads(header, message).ok()?;
    let payload = payloads.at_most_one(PayloadType::NOTIFICATION).ok()??;
    let notify_type = Notification::parse(&payload).ok()?.notify_type;
    (notify_type < FIRST_STATUS).then_some(notify_type)
}
