//! The group member's side of a registration (RFC 9838 §2.3). Each [`Initiator`] is one IKE SA with
//! one key server.
//!
//! The initiator authenticates itself, verifies that the key server is authorized, and returns the
//! policy and keys. The caller decides whether to accept the policy, when to retry and which key
//! server to use.

mod authentication;
mod config;
mod error;
mod established;
mod event;
mod inband_rekey;
#[cfg(debug_assertions)]
mod key_export;
mod registration;
mod sa_init;
mod state;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Instant;

pub use crate::exchange::delivery::{InbandRekey, Registration, RegistrationRejection};
pub use config::{Config, IkeSaPurpose, NatTraversal, RegistrationParameters};
pub use error::InitiatorError;
pub use event::Event;
#[cfg(debug_assertions)]
pub use key_export::ExportedIkeSaKeys;

use crate::exchange::ExchangeContext;
use crate::exchange::datagram::{NAT_TRAVERSAL_PORT, add_non_esp_marker, strip_non_esp_marker};
use crate::exchange::key_schedule::Role;
use crate::exchange::message_id::{MessageIdCounter, ReceiveWindow};
use crate::exchange::reassembly::ReassemblyBuffer;
use crate::exchange::retransmit::{
    OutstandingRequest, PendingExchange, RetransmissionPolicy, RetransmitAction,
};
use crate::wire::payload::PayloadChain;
use crate::wire::{
    ExchangeType, Flags, GroupSecurityAssociation, Header, IkeSpi, Message, Payload, PayloadType,
};
use crate::{Entropy, Transmit};

use established::CachedResponse;
use state::{IkeSaWithKeys, PendingRequest, State};

/// A registration attempt and the resulting IKE SA.
pub struct Initiator {
    config: Config,
    local: SocketAddr,
    remote: SocketAddr,
    initiator_spi: IkeSpi,
    responder_spi: IkeSpi,
    state: State,
    outstanding: Option<PendingExchange>,
    request_ids: MessageIdCounter,
    window: ReceiveWindow,
    cached_response: Option<CachedResponse>,
    /// SHA-256 of the key server's last request datagram, used to recognize retransmissions.
    last_request_hash: [u8; 32],
    /// Reassembly buffer for responses. Incoming requests have their own buffer, because a request
    /// and a response can arrive at the same time.
    reassembly: ReassemblyBuffer,
    request_reassembly: ReassemblyBuffer,
    transmits: VecDeque<Transmit>,
    events: VecDeque<Event>,
    rejected_policy: Option<GroupSecurityAssociation>,
    /// Arrival time of the last datagram, in Unix seconds.
    unix_time: u64,
}

impl Initiator {
    /// Starts a registration with the key server at `remote`. Call [`Self::poll_transmit`] to get
    /// the first datagram.
    ///
    /// Uses local port 4500 if the remote port is 4500 and [`Config::nat_traversal`] is not
    /// disabled.
    pub fn new(
        config: Config,
        mut local: SocketAddr,
        remote: SocketAddr,
        now: Instant,
        entropy: &mut dyn Entropy,
    ) -> Self {
        // Use local port 4500 from the start (RFC 7296 §2.23). If the port changed later, a load
        // balancer could route the rest of the exchange to a different key server.
        if remote.port() == NAT_TRAVERSAL_PORT && config.nat_traversal != NatTraversal::Disabled {
            local.set_port(NAT_TRAVERSAL_PORT);
        }
        let mut initiator = Self {
            config,
            local,
            remote,
            initiator_spi: generate_spi(entropy),
            responder_spi: IkeSpi::ZERO,
            state: State::Closed,
            outstanding: None,
            request_ids: MessageIdCounter::default(),
            window: ReceiveWindow::default(),
            cached_response: None,
            last_request_hash: [0; 32],
            reassembly: ReassemblyBuffer::default(),
            request_reassembly: ReassemblyBuffer::default(),
            transmits: VecDeque::new(),
            events: VecDeque::new(),
            rejected_policy: None,
            unix_time: 0,
        };
        if let Err(error) = initiator.start_sa_init(&mut ExchangeContext { now, entropy }) {
            initiator.close_with_error(error);
        }
        initiator
    }

    /// Takes the group policy from the last registration or rekey that this member could not use
    /// ([`Event::RegistrationUnusable`] or [`Event::RekeyUnusable`]).
    ///
    /// The caller needs this policy to fail closed. The policy is authentic and lists the traffic
    /// to encrypt. That traffic must not be sent as plaintext, even though there are no usable
    /// keys.
    pub fn take_rejected_policy(&mut self) -> Option<GroupSecurityAssociation> {
        self.rejected_policy.take()
    }

    /// Processes a received datagram. `unix_time` (seconds) is used for certificate validation.
    /// Datagrams from other hosts or for other IKE SAs are ignored.
    pub fn handle_datagram(
        &mut self,
        now: Instant,
        unix_time: u64,
        local: SocketAddr,
        remote: SocketAddr,
        datagram: &[u8],
        entropy: &mut dyn Entropy,
    ) {
        let Some(bytes) = strip_non_esp_marker(local, remote, datagram) else {
            return;
        };
        let Ok(message) = Message::parse(bytes) else {
            return;
        };
        let header = message.header;
        let from_responder = !header.flags.is_initiator();
        if header.initiator_spi != self.initiator_spi
            || !from_responder
            || remote.ip() != self.remote.ip()
        {
            return;
        }
        self.unix_time = unix_time;
        let mut cx = ExchangeContext { now, entropy };
        if matches!(self.state, State::SaInit(_)) {
            if header.exchange == ExchangeType::IKE_SA_INIT
                && header.flags.is_response()
                && header.message_id == 0
            {
                self.handle_sa_init_response(&mut cx, local, remote, message, bytes);
            }
            return;
        }
        if header.responder_spi != self.responder_spi {
            return;
        }
        if header.flags.is_response() {
            self.handle_response(&mut cx, &message);
        } else {
            self.handle_request(&mut cx, &message, bytes);
        }
    }

    /// Sets the retransmission policy for the pending request and for later ones.
    pub fn set_retransmission_policy(&mut self, policy: RetransmissionPolicy) {
        self.config.retransmission = policy;
    }

    /// Handles the retransmission and reassembly timers that have expired at `now`.
    pub fn handle_timeout(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        self.reassembly.handle_timeout(now);
        self.request_reassembly.handle_timeout(now);
        let Some(sent) = &mut self.outstanding else {
            return;
        };
        match sent.outstanding.handle_timeout(&self.config.retransmission, now, entropy) {
            RetransmitAction::Wait => {}
            RetransmitAction::Resend => {
                // If the only IKE_SA_INIT response so far was an error, give up so that the member
                // can try another key server.
                //
                // The error is unauthenticated and could be forged. An attacker gains nothing from
                // this, because a forged success response would also break the handshake.
                let unauthenticated_error = match &mut self.state {
                    State::SaInit(sa_init) => sa_init.unauthenticated_error.take(),
                    _ => None,
                };
                if let Some(error) = unauthenticated_error {
                    return self.close_with_error(error);
                }
                let datagrams = sent.outstanding.datagrams();
                self.queue_datagrams(datagrams);
            }
            RetransmitAction::GiveUp => {
                let exchange = sent.exchange;
                self.close_after_timeout(exchange);
            }
        }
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
        let retransmission =
            self.outstanding.as_ref().map(|sent| (sent.outstanding.deadline(), "retransmission"));
        let reassembly = [&self.reassembly, &self.request_reassembly]
            .into_iter()
            .filter_map(ReassemblyBuffer::deadline)
            .map(|deadline| (deadline, "reassembly"));
        retransmission.into_iter().chain(reassembly).min()
    }

    /// Returns whether the IKE SA is closed. Drain the remaining events and datagrams before
    /// dropping a closed initiator.
    pub fn is_closed(&self) -> bool {
        matches!(self.state, State::Closed)
    }

    /// Returns the current local and remote socket addresses. The ports may change to 4500,
    /// depending on [`Config::nat_traversal`].
    pub fn socket_addresses(&self) -> (SocketAddr, SocketAddr) {
        (self.local, self.remote)
    }

    /// Closes the IKE SA after the last retransmission has timed out.
    fn close_after_timeout(&mut self, exchange: ExchangeType) {
        match &mut self.state {
            State::SaInit(sa_init) => {
                let error = sa_init.unauthenticated_error.take();
                self.close_with_error(error.unwrap_or(InitiatorError::NoResponse { exchange }));
            }
            State::Established(_, PendingRequest::Delete) => self.close(Event::Deleted),
            _ => self.close_with_error(InitiatorError::NoResponse { exchange }),
        }
    }

    fn close_with_error(&mut self, error: InitiatorError) {
        self.close(Event::Failed(error));
    }

    fn close(&mut self, final_event: Event) {
        self.state = State::Closed;
        self.outstanding = None;
        self.reassembly.clear();
        self.request_reassembly.clear();
        self.events.push_back(final_event);
    }

    fn queue_datagrams(&mut self, messages: Vec<Vec<u8>>) {
        let local = self.local;
        let remote = self.remote;
        for message in messages {
            let payload = add_non_esp_marker(local, remote, message);
            self.transmits.push_back(Transmit { local, remote, payload });
        }
    }

    /// Queues a request and starts its retransmission timer.
    fn send_with_retransmission(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        exchange: ExchangeType,
        message_id: u32,
        datagrams: Vec<Vec<u8>>,
        small_fragments: Vec<Vec<u8>>,
    ) {
        let policy = &self.config.retransmission;
        let outstanding = OutstandingRequest::new(datagrams.clone(), policy, cx)
            .with_small_fragments(small_fragments);
        self.outstanding = Some(PendingExchange { exchange, message_id, outstanding });
        self.queue_datagrams(datagrams);
    }

    /// Encrypts a request with the keys of `sa` and sends it.
    fn send_request(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        sa: &mut IkeSaWithKeys,
        exchange: ExchangeType,
        payloads: &[Payload],
    ) -> Result<(), InitiatorError> {
        let schedule = &mut sa.schedule;
        let fragmentation = sa.peer.fragmentation;
        let encode_error = |_| InitiatorError::Configuration("failed to encode the IKE request");
        let message_id = self
            .request_ids
            .allocate()
            .ok_or(InitiatorError::Configuration("the IKE SA's message IDs are exhausted"))?;
        let chain = PayloadChain::write(payloads).map_err(encode_error)?;
        let header = self.build_header(exchange, false, message_id);
        if exchange == ExchangeType::IKE_INTERMEDIATE {
            schedule
                .update_intermediate_mac(Role::Initiator, &header, 0, &chain)
                .map_err(encode_error)?;
        }
        let fragment_size = fragmentation.then_some(self.config.fragment_size);
        let datagrams = schedule.seal(&header, &chain, fragment_size).map_err(encode_error)?;
        // Prepare a second copy of the request in small fragments, in case the path MTU is low. The
        // peer uses the request's fragment size for its response. Even a short request therefore
        // needs this copy if the response is long. Skip INFORMATIONAL exchanges, in which both
        // messages are short.
        let small_fragments = if fragmentation && exchange != ExchangeType::INFORMATIONAL {
            schedule.seal_small_fragments(&header, &chain, &datagrams)
        } else {
            Vec::new()
        };
        self.send_with_retransmission(cx, exchange, message_id, datagrams, small_fragments);
        Ok(())
    }

    fn build_header(&self, exchange: ExchangeType, response: bool, message_id: u32) -> Header {
        Header {
            initiator_spi: self.initiator_spi,
            responder_spi: self.responder_spi,
            next_payload: PayloadType::NONE,
            exchange,
            flags: Flags::new(true, response),
            message_id,
        }
    }
}

fn generate_spi(entropy: &mut dyn Entropy) -> IkeSpi {
    loop {
        let mut bytes = [0; 8];
        entropy.fill(&mut bytes);
        let spi = IkeSpi(bytes);
        if !spi.is_zero() {
            return spi;
        }
    }
}
