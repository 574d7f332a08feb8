//! The key server's side of member registration (RFC 9838 §2.3). One responder manages all IKE SAs
//! of a key server.
//!
//! The responder performs key exchanges and authenticates members. It then emits
//! [`Event::Registration`]. The caller authorizes the member, chooses the keys, and calls
//! [`Responder::accept`] or [`Responder::reject`]. The response is sent only then, so the caller
//! can commit its state first.

mod authentication;
mod config;
mod error;
mod event;
pub mod half_open;
mod ike_sa;
mod inband_rekey;
mod informational;
mod intermediate;
pub mod peers;
mod protected;
mod registration;
mod sa_init;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

pub use crate::exchange::delivery::RegistrationRejection;
pub use config::{AdmissionSettings, Config, Credentials, Limits};
pub use error::RejectReason;
pub use event::{
    Event, IkeSaHandle, RegistrationHandle, RegistrationRequest, RegistrationResponse,
    RegistrationResponseError, RegistrationResponseKeys, RekeySaKeyMaterial, RekeySaSpiAndKey,
};

pub use inband_rekey::{InbandRekey, InbandRekeyError};

use crate::exchange::ExchangeContext;
use crate::exchange::cookie::CookieGenerator;
use crate::exchange::datagram::ReplyPath;
use crate::wire::header::{HEADER_LENGTH, IKE_VERSION};
use crate::wire::{ExchangeType, Header, Identification, IkeSpi, Notify, NotifyType};
use crate::{Entropy, Secret, Transmit};

use half_open::HalfOpenTable;
use ike_sa::{IkeSa, State};
use peers::PeerSaTable;

/// Length in bytes of the dummy pre-shared key used for unknown members.
const DUMMY_PSK_LENGTH: usize = 32;

/// The IKE responder of a key server, which holds all of its IKE SAs.
pub struct Responder {
    config: Config,
    /// Arrival time of the last datagram, in Unix seconds.
    unix_time: u64,
    sas: BTreeMap<u64, IkeSa>,
    by_spi: BTreeMap<IkeSpi, u64>,
    /// Half-open IKE SAs, indexed by the source address and SPIi of their IKE_SA_INIT request.
    by_sa_init: BTreeMap<(SocketAddr, IkeSpi), u64>,
    half_open: HalfOpenTable,
    peers: PeerSaTable,
    /// IKE SAs whose registration is still in progress.
    in_progress: BTreeSet<u64>,
    timers: BTreeSet<(Instant, u64)>,
    next_serial: u64,
    cookies: CookieGenerator,
    /// A dummy pre-shared key for verifying the AUTH payload of unknown identities. Verification
    /// then takes equally long whether or not an identity exists.
    dummy_psk: Secret,
    error_rate_limiter: ErrorRateLimiter,
    transmits: VecDeque<Transmit>,
    events: VecDeque<Event>,
}

/// A rate limiter for error responses to messages that belong to no known IKE SA.
struct ErrorRateLimiter {
    window_start: Instant,
    sent: u32,
}

/// Whether to keep or remove an IKE SA after processing a message or timeout.
#[derive(PartialEq, Eq)]
enum SaDisposition {
    Keep,
    Remove,
}

impl Responder {
    /// Creates a responder with no IKE SAs. `entropy` is used to generate the first cookie secret.
    pub fn new(config: Config, now: Instant, entropy: &mut dyn Entropy) -> Self {
        let cookies = CookieGenerator::new(now, config.limits.cookie_secret_lifetime, entropy);
        Self {
            config,
            unix_time: 0,
            sas: BTreeMap::new(),
            by_spi: BTreeMap::new(),
            by_sa_init: BTreeMap::new(),
            half_open: HalfOpenTable::default(),
            peers: PeerSaTable::default(),
            in_progress: BTreeSet::new(),
            timers: BTreeSet::new(),
            next_serial: 1,
            cookies,
            dummy_psk: Secret::random(DUMMY_PSK_LENGTH, entropy),
            error_rate_limiter: ErrorRateLimiter { window_start: now, sent: 0 },
            transmits: VecDeque::new(),
            events: VecDeque::new(),
        }
    }

    /// Replaces the credentials for future authentications. Already authenticated IKE SAs are
    /// unaffected.
    pub fn set_credentials(&mut self, credentials: Credentials) {
        self.config.set_credentials(credentials);
    }

    /// Replaces the accepted proposals and the concurrency limits for new registrations.
    pub fn set_admission_settings(&mut self, admission: AdmissionSettings) {
        let AdmissionSettings { proposals, max_registrations: registrations, threshold_percent } =
            admission;
        self.config.proposals = proposals;
        self.config.limits.max_registrations = registrations;
        self.config.limits.threshold_percent = threshold_percent;
    }

    /// Processes a datagram received on `local` from `remote`. `unix_time` (seconds) is used for
    /// certificate validation.
    pub fn handle_datagram(
        &mut self,
        now: Instant,
        unix_time: u64,
        local: SocketAddr,
        remote: SocketAddr,
        datagram: &[u8],
        entropy: &mut dyn Entropy,
    ) {
        let Some((reply_path, message)) = ReplyPath::from_datagram(local, remote, datagram) else {
            return;
        };
        self.unix_time = unix_time;
        let mut cx = ExchangeContext { now, entropy };
        let header = match Header::parse(message) {
            Ok(header) => header,
            Err(_) => return self.handle_unsupported_version(now, reply_path, message),
        };
        // Ignore messages without the Initiator flag, because a key server never initiates an IKE
        // SA.
        if !header.flags.is_initiator() {
            return;
        }
        if header.responder_spi.is_zero() {
            if header.exchange == ExchangeType::IKE_SA_INIT && !header.flags.is_response() {
                self.handle_sa_init(&mut cx, reply_path, &header, message);
            }
            return;
        }
        let serial = self.by_spi.get(&header.responder_spi);
        let known = serial.and_then(|serial| self.sas.get(serial));
        let known = known.filter(|sa| sa.initiator_spi == header.initiator_spi);
        let serial = known.map(|sa| sa.serial);
        match serial.and_then(|serial| self.sas.remove(&serial)) {
            Some(mut sa) => {
                let disposition =
                    self.handle_encrypted_message(&mut cx, &mut sa, reply_path, message);
                self.reinsert_or_destroy_sa(sa, disposition);
            }
            None => self.handle_unknown_spi(now, reply_path, &header),
        }
    }

    /// Handles all timers that have expired at `now`.
    pub fn handle_timeout(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        self.cookies.rotate_secret_if_expired(now, entropy);
        while let Some(&(due, serial)) = self.timers.first()
            && due <= now
        {
            self.timers.pop_first();
            if let Some(mut sa) = self.sas.remove(&serial) {
                sa.timer = None;
                let disposition =
                    self.handle_ike_sa_timeout(&mut ExchangeContext { now, entropy }, &mut sa);
                self.reinsert_or_destroy_sa(sa, disposition);
            }
        }
    }

    /// Deletes an IKE SA and notifies the peer. [`Event::Closed`] is emitted when the peer responds
    /// or the request times out.
    pub fn delete_ike_sa(&mut self, now: Instant, ike_sa: IkeSaHandle, entropy: &mut dyn Entropy) {
        if let Some(mut sa) = self.sas.remove(&ike_sa.0) {
            let disposition = self.close_ike_sa(&mut ExchangeContext { now, entropy }, &mut sa);
            self.reinsert_or_destroy_sa(sa, disposition);
        }
    }

    /// Prevents an authenticated IKE SA from timing out as idle before the given time. Use this for
    /// a member without a Rekey SA, which can only receive rekeys over its IKE SA
    /// (RFC 9838 §2.4.2).
    pub fn keep_ike_sa_open_until(&mut self, ike_sa: IkeSaHandle, until: Instant) {
        if let Some(mut sa) = self.sas.remove(&ike_sa.0) {
            if matches!(sa.state, State::Established) {
                sa.keep_open_until(until);
            }
            self.insert_sa(sa);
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
        self.timers.first().map(|(due, _)| (*due, "IKE SA"))
    }

    /// Returns the total number of IKE SAs and the number of half-open IKE SAs.
    pub fn ike_sa_counts(&self) -> (usize, usize) {
        (self.sas.len(), self.half_open.sa_count())
    }

    fn queue_datagrams(&mut self, reply_path: ReplyPath, messages: Vec<Vec<u8>>) {
        let responses = messages.into_iter().map(|message| reply_path.build_reply(message));
        self.transmits.extend(responses);
    }

    /// Emits an `Event::Rejected`.
    fn report_rejection(
        &mut self,
        remote: SocketAddr,
        identity: Option<Identification>,
        reason: RejectReason,
    ) {
        self.events.push_back(Event::Rejected { remote, identity, reason });
    }

    /// Finishes processing an IKE SA. SAs are taken out of the SA table while they are processed.
    /// This puts `sa` back or destroys it, according to `disposition`.
    fn reinsert_or_destroy_sa(&mut self, sa: IkeSa, disposition: SaDisposition) {
        if !sa.state.is_half_open() || disposition == SaDisposition::Remove {
            self.half_open.remove(sa.source.ip(), sa.serial);
            let sa_init_key = (sa.source, sa.initiator_spi);
            if self.by_sa_init.get(&sa_init_key) == Some(&sa.serial) {
                self.by_sa_init.remove(&sa_init_key);
            }
        }
        match disposition {
            SaDisposition::Keep => self.insert_sa(sa),
            SaDisposition::Remove => self.destroy_sa(sa),
        }
    }

    /// Inserts an IKE SA into the table and schedules its timer.
    fn insert_sa(&mut self, mut sa: IkeSa) {
        let due = sa.next_timeout();
        if sa.timer != Some(due) {
            if let Some(old) = sa.timer.replace(due) {
                self.timers.remove(&(old, sa.serial));
            }
            self.timers.insert((due, sa.serial));
        }
        if sa.state.is_registering() {
            self.in_progress.insert(sa.serial);
        } else {
            self.in_progress.remove(&sa.serial);
        }
        self.sas.insert(sa.serial, sa);
    }

    /// Destroys an IKE SA that has already been taken out of the table, zeroizing its keys.
    fn destroy_sa(&mut self, sa: IkeSa) {
        if let Some(timer) = sa.timer {
            self.timers.remove(&(timer, sa.serial));
        }
        self.in_progress.remove(&sa.serial);
        self.by_spi.remove(&sa.responder_spi);
        if let Some(identity) = sa.identity {
            self.peers.remove(&identity, sa.serial);
            self.events.push_back(Event::Closed { ike_sa: IkeSaHandle(sa.serial), identity });
        }
    }

    /// Removes an IKE SA from the table and destroys it.
    fn remove_sa(&mut self, serial: u64) {
        if let Some(sa) = self.sas.remove(&serial) {
            self.reinsert_or_destroy_sa(sa, SaDisposition::Remove);
        }
    }

    /// Responds with INVALID_MAJOR_VERSION to a request with a higher major version
    /// (RFC 7296 §2.5). Ignores other unparsable messages.
    fn handle_unsupported_version(&mut self, now: Instant, reply_path: ReplyPath, message: &[u8]) {
        let Some(bytes) = message.first_chunk::<HEADER_LENGTH>() else {
            return;
        };
        let mut patched = *bytes;
        if patched[17] >> 4 <= 2 {
            return;
        }
        patched[17] = IKE_VERSION;
        patched[24..28].copy_from_slice(&[0, 0, 0, HEADER_LENGTH as u8]);
        let Ok(header) = Header::parse(&patched) else {
            return;
        };
        if !header.flags.is_response()
            && self.error_rate_limiter.try_acquire(now, &self.config.limits)
        {
            let notify = Notify::without_data(NotifyType::INVALID_MAJOR_VERSION);
            self.send_unencrypted_notify(reply_path, &header, notify);
            self.report_rejection(reply_path.remote, None, RejectReason::MajorVersion);
        }
    }

    /// Sends a rate-limited INVALID_IKE_SPI in response to a request for an unknown IKE SA
    /// (RFC 7296 §2.21.4).
    fn handle_unknown_spi(&mut self, now: Instant, reply_path: ReplyPath, header: &Header) {
        let exchange = header.exchange;
        let ike = (ExchangeType::IKE_AUTH..=ExchangeType::INFORMATIONAL).contains(&exchange)
            || (ExchangeType::GSA_AUTH..=ExchangeType::GSA_REGISTRATION).contains(&exchange)
            || exchange == ExchangeType::IKE_INTERMEDIATE;
        if ike
            && !header.flags.is_response()
            && self.error_rate_limiter.try_acquire(now, &self.config.limits)
        {
            self.send_unencrypted_notify(
                reply_path,
                header,
                Notify::without_data(NotifyType::INVALID_IKE_SPI),
            );
        }
    }
}

impl ErrorRateLimiter {
    fn try_acquire(&mut self, now: Instant, limits: &Limits) -> bool {
        if now.saturating_duration_since(self.window_start) >= Duration::from_secs(1) {
            *self = Self { window_start: now, sent: 0 };
        }
        let allowed = self.sent < limits.invalid_ike_spi_per_second;
        self.sent += u32::from(allowed);
        allowed
    }
}

#[cfg(test)]
mod tests;
