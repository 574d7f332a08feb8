//! The key server side of registrations. Manages all phase 1 SAs of one key server and the
//! GROUPKEY-PULL exchanges on them (RFC 6407 §3).
//!
//! The caller authorizes members and supplies their data in two steps: [`Event::Registration`]
//! requests the policy and [`Event::Accepted`] requests the keys. No response is sent until the
//! caller provides it, so the caller can commit its state first.

mod association;
mod auth;
mod config;
mod event;
mod main_mode;
mod pull;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Instant;

pub use config::{Config, Limits, PreSharedKeys};
pub use event::{
    Event, Phase1SaHandle, RegistrationHandle, RegistrationRequest, RejectReason, RespondError,
};

use gikev2::exchange::ExchangeContext;
use gikev2::exchange::datagram::ReplyPath;
use gikev2::responder::half_open::HalfOpenTable;
use gikev2::responder::peers::PeerSaTable;
use gikev2::wire::{Identification, IkeSpi};
use gikev2::{Entropy, Transmit};

use crate::phase1::{Credentials, InformationalMessage};
use crate::wire::{ExchangeType, Header};

use association::{ResponderSa, SaTableKey, State};

/// State machine for all phase 1 SAs of a key server.
pub struct Responder {
    config: Config,
    /// Current Unix time in seconds.
    unix_time: u64,
    /// Phase 1 SAs, keyed by responder cookie.
    associations: BTreeMap<IkeSpi, ResponderSa>,
    /// Index from a member's source address and initiator cookie to the responder cookie of its SA.
    /// A retransmitted main mode message 1 has no responder cookie, so it is detected with this
    /// index.
    by_initiator: BTreeMap<(SocketAddr, IkeSpi), IkeSpi>,
    half_open: HalfOpenTable<SaTableKey>,
    /// Established SAs, grouped by peer identity.
    peers: PeerSaTable<SaTableKey>,
    timers: BTreeSet<(Instant, IkeSpi)>,
    transmits: VecDeque<Transmit>,
    events: VecDeque<Event>,
}

/// Whether to keep or remove an SA after processing an input.
#[derive(PartialEq, Eq)]
enum SaDisposition {
    Keep,
    Remove,
}

impl Responder {
    /// Creates a responder with no SAs.
    pub fn new(config: Config) -> Self {
        Self {
            config,
            unix_time: 0,
            associations: BTreeMap::new(),
            by_initiator: BTreeMap::new(),
            half_open: HalfOpenTable::default(),
            peers: PeerSaTable::default(),
            timers: BTreeSet::new(),
            transmits: VecDeque::new(),
            events: VecDeque::new(),
        }
    }

    /// Replaces the pre-shared keys for future main mode exchanges. Established SAs are unaffected.
    pub fn set_pre_shared_keys(&mut self, pre_shared_keys: Box<dyn PreSharedKeys>) {
        self.config.pre_shared_keys = pre_shared_keys;
    }

    /// Replaces the local certificate and trust anchors for future authentications.
    pub fn set_certificate(&mut self, certificate: Option<Credentials>) {
        self.config.certificate = certificate;
    }

    /// Replaces the limits for new SAs.
    pub fn set_limits(&mut self, limits: Limits) {
        self.config.limits = limits;
    }

    /// Sets the Unix time in seconds for certificate validation. Call this before processing
    /// datagrams; all certificates are rejected until it is set.
    pub fn set_unix_time(&mut self, unix_time: u64) {
        self.unix_time = unix_time;
    }

    /// Processes a datagram received on `local` from `remote`.
    pub fn handle_datagram(
        &mut self,
        now: Instant,
        local: SocketAddr,
        remote: SocketAddr,
        datagram: &[u8],
        entropy: &mut dyn Entropy,
    ) {
        let Some((reply_path, message)) = ReplyPath::from_datagram(local, remote, datagram) else {
            return;
        };
        let Ok(header) = Header::parse(message) else {
            return;
        };
        let mut cx = ExchangeContext { now, entropy };
        if header.exchange == ExchangeType::AGGRESSIVE_MODE {
            return self.report_rejection(remote, None, RejectReason::Exchange(header.exchange));
        }
        if header.cookies.responder == IkeSpi::ZERO {
            if header.exchange == ExchangeType::MAIN_MODE && header.message_id == 0 {
                self.handle_first_main_mode_message(&mut cx, reply_path, &header, message);
            }
            return;
        }
        // Accept messages only from the IP address that created the SA, because that address
        // determines which pre-shared key applies.
        let cookie = header.cookies.responder;
        let matches_sa = self.associations.get(&cookie).is_some_and(|association| {
            association.cookies == header.cookies && association.source.ip() == remote.ip()
        });
        if !matches_sa {
            return;
        }
        let Some(mut association) = self.take_sa(cookie) else {
            return;
        };
        let mut disposition = SaDisposition::Keep;
        if header.exchange == ExchangeType::MAIN_MODE {
            let was_half_open = association.is_half_open();
            association =
                self.handle_main_mode_message(&mut cx, association, reply_path, &header, message);
            if was_half_open && !association.is_half_open() {
                self.mark_sa_established(&mut cx, &mut association);
            }
        } else {
            disposition = self.handle_message_on_established_sa(
                &mut cx,
                &mut association,
                reply_path,
                &header,
                message,
            );
        }
        self.store_or_drop_sa(association, disposition);
    }

    /// Processes a GROUPKEY-PULL or Informational message on an established SA.
    fn handle_message_on_established_sa(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        association: &mut ResponderSa,
        reply_path: ReplyPath,
        header: &Header,
        message: &[u8],
    ) -> SaDisposition {
        let State::Established(established) = &mut association.state else {
            return SaDisposition::Keep;
        };
        let mut disposition = SaDisposition::Keep;
        let authentic = match header.exchange {
            ExchangeType::GROUPKEY_PULL => {
                self.handle_pull_message(cx, established, reply_path, header, message)
            }
            ExchangeType::INFORMATIONAL => {
                let informational =
                    established.phase1.handle_informational(header, message, cx.entropy);
                let authentic = informational.is_some();
                match informational {
                    Some(InformationalMessage::Deleted) => disposition = SaDisposition::Remove,
                    Some(InformationalMessage::DpdRequest(response)) => {
                        self.queue_datagram(reply_path, response)
                    }
                    Some(InformationalMessage::Notify(_)) | None => {}
                }
                authentic
            }
            _ => false,
        };
        if authentic {
            association.reply_path = reply_path;
            association.deadline = cx.now + self.config.limits.idle_timeout;
        }
        disposition
    }

    /// Removes the SAs that have timed out at `now`, and sends a Delete for each established one.
    pub fn handle_timeout(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        while let Some(&(due, cookie)) = self.timers.first()
            && due <= now
        {
            self.delete_sa(cookie, entropy);
        }
    }

    /// Removes a phase 1 SA and sends a Delete message to the member, without retransmission.
    fn delete_sa(&mut self, cookie: IkeSpi, entropy: &mut dyn Entropy) {
        let Some(mut association) = self.take_sa(cookie) else {
            return;
        };
        if let State::Established(established) = &mut association.state
            && let Ok(message) = established.phase1.build_delete(entropy)
        {
            self.queue_datagram(association.reply_path, message);
        }
        self.store_or_drop_sa(association, SaDisposition::Remove);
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
        let (due, _) = self.timers.first()?;
        Some((*due, "phase 1"))
    }

    /// Returns the total number of SAs and the number of half-open SAs.
    pub fn total_and_half_open_sa_counts(&self) -> (usize, usize) {
        (self.associations.len(), self.half_open.sa_count())
    }

    fn queue_datagram(&mut self, reply_path: ReplyPath, message: Vec<u8>) {
        self.transmits.push_back(reply_path.build_reply(message));
    }

    fn report_rejection(
        &mut self,
        remote: SocketAddr,
        identity: Option<&Identification>,
        reason: RejectReason,
    ) {
        self.events.push_back(Event::Rejected { remote, identity: identity.cloned(), reason });
    }

    /// Takes an SA out of the SA table for processing. The caller must then pass it to
    /// [`Self::store_or_drop_sa`].
    fn take_sa(&mut self, cookie: IkeSpi) -> Option<ResponderSa> {
        let association = self.associations.remove(&cookie)?;
        self.timers.remove(&(association.deadline, cookie));
        Some(association)
    }

    /// Stores `association` in the SA table or drops it, according to `disposition`. Dropping an SA
    /// zeroizes its keys.
    fn store_or_drop_sa(&mut self, association: ResponderSa, disposition: SaDisposition) {
        let cookie = association.cookies.responder;
        if disposition == SaDisposition::Keep {
            self.timers.insert((association.deadline, cookie));
            self.associations.insert(cookie, association);
            return;
        }
        let initiator_key = (association.source, association.cookies.initiator);
        self.by_initiator.remove(&initiator_key);
        let key = association.table_key();
        let State::Established(established) = association.state else {
            return self.half_open.remove(association.source.ip(), key);
        };
        let identity = established.phase1.peer;
        self.peers.remove(&identity, key);
        self.events.push_back(Event::Closed { association: Phase1SaHandle(cookie), identity });
    }
}
