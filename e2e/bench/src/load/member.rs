//! A simulated member. It registers, responds when the key server deletes the IKE SA, and receives
//! and acknowledges rekeys.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use gikev2::Secret;
use gikev2::crypto::digest::sha256;
use gikev2::exchange::authentication::Credentials;
use gikev2::exchange::datagram::{add_non_esp_marker, strip_non_esp_marker};
use gikev2::exchange::identity::IdentityPattern;
use gikev2::exchange::proposal::{IkeProposal, KeyExchangeChoice};
use gikev2::initiator::{
    Config, Event, IkeSaPurpose, Initiator, Registration, RegistrationParameters,
    RegistrationRejection,
};
use gikev2::rekey::RekeyError;
use gikev2::rekey::receiver::{Receiver, RekeyOutcome};
use gikev2::wire::{IdType, Identification, Spi};
use runtime::entropy;
use socket2::SockRef;
use tokio::net::UdpSocket;
use tokio::sync::{Semaphore, mpsc};

/// The maximum UDP datagram size in bytes.
const MAX_DATAGRAM_SIZE: usize = 65_535;
/// The number of retries, and the delay between them, when a key server temporarily cannot register
/// a member, for example during an election.
const MAX_RETRIES: u32 = 20;
const RETRY_DELAY: Duration = Duration::from_millis(500);

thread_local! {
    /// The receive buffer. It is shared per thread, because a buffer per member would cost 64 KiB
    /// each.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; MAX_DATAGRAM_SIZE]);
}

/// An event that a simulated member reports to the fleet.
#[derive(Debug)]
pub enum MemberEvent {
    /// The member registered and received a policy and keys.
    Registered {
        /// The time since the member sent its first datagram.
        latency: Duration,
        sender_ids: Vec<u32>,
        /// The fingerprint of all traffic keys that the member received.
        keys: [u8; 32],
    },
    /// Registration failed, and the member will not retry.
    Failed(String),
    /// The member accepted and acknowledged a rekey.
    Rekeyed {
        /// The time at which the acknowledgement was sent.
        at: Instant,
        /// The fingerprint of all traffic keys in the rekey.
        keys: [u8; 32],
    },
    RekeyRejected(String),
}

/// Counters shared by all members, for events that are not reported individually.
#[derive(Debug, Default)]
pub struct Counters {
    /// The number of retransmitted request datagrams.
    pub retransmitted_requests: AtomicU64,
    /// The number of duplicate rekeys that members received.
    pub duplicate_rekeys: AtomicU64,
}

/// State shared by all members of a load test.
#[derive(Clone)]
pub struct FleetContext {
    /// Permits that limit the number of concurrent registrations.
    pub permits: Arc<Semaphore>,
    pub reports: mpsc::UnboundedSender<MemberEvent>,
    pub counters: Arc<Counters>,
}

/// The addresses, identity and registration parameters of one member.
pub struct MemberConfig {
    /// The local address to bind. Port 0 selects an ephemeral port.
    pub local: SocketAddr,
    pub server: SocketAddr,
    pub name: String,
    pub credentials: Credentials,
    pub key_exchange: KeyExchangeChoice,
    pub group_id: u32,
}

/// A simulated member and its UDP socket.
pub struct Member {
    socket: UdpSocket,
    local: SocketAddr,
    server: SocketAddr,
    config: Option<Config>,
    initiator: Option<Initiator>,
    receiver: Option<Receiver>,
    parameters: RegistrationParameters,
    /// The time at which to retry the registration, if a retry is scheduled.
    retry_at: Option<Instant>,
    retries_left: u32,
    started: Instant,
    failed: bool,
    shared: FleetContext,
}

impl Member {
    /// Creates an unregistered member and binds its socket.
    pub async fn new(plan: MemberConfig, shared: FleetContext) -> Result<Self> {
        let socket = UdpSocket::bind(plan.local)
            .await
            .with_context(|| format!("failed to bind the socket of {}", plan.name))?;
        let parameters = RegistrationParameters {
            group: Identification::from_group_id(plan.group_id),
            capabilities: Vec::new(),
            sender_ids: Some(1),
            supports_rekey_acks: true,
            used_traffic_keys: Vec::new(),
        };
        let mut config = Config::new(
            Identification::from_fqdn(&plan.name),
            plan.credentials,
            vec![IdentityPattern::new(IdType::FQDN, "*.keyserver.getvpn")],
            IkeSaPurpose::Registration(parameters.clone()),
        );
        config.proposals = vec![IkeProposal::from_key_exchange(plan.key_exchange)];
        Ok(Self {
            local: socket.local_addr()?,
            socket,
            server: plan.server,
            config: Some(config),
            initiator: None,
            receiver: None,
            parameters,
            retry_at: None,
            retries_left: MAX_RETRIES,
            started: runtime::clock::now(),
            failed: false,
            shared,
        })
    }

    /// Waits for a permit, registers, and then processes rekeys until the task is aborted.
    pub async fn run(mut self) {
        let mut permit = Arc::clone(&self.shared.permits).acquire_owned().await.ok();
        let Some(config) = self.config.take() else {
            return;
        };
        self.started = runtime::clock::now();
        let initiator =
            Initiator::new(config, self.local, self.server, self.started, &mut entropy::fill);
        self.initiator = Some(initiator);
        loop {
            self.flush(false);
            if self.failed {
                return;
            }
            if self.receiver.is_some() {
                drop(permit.take());
            }
            let deadline = self.next_deadline();
            tokio::select! {
                readable = self.socket.readable() => {
                    if readable.is_ok() {
                        self.drain();
                    }
                }
                () = sleep_until_deadline(deadline) => self.handle_timeout(),
            }
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        let initiator = self.initiator.as_ref().and_then(Initiator::poll_timeout);
        let receiver = self.receiver.as_ref().and_then(Receiver::poll_timeout);
        let timers = initiator.into_iter().chain(receiver).map(|(deadline, _)| deadline);
        timers.chain(self.retry_at).min()
    }

    fn handle_timeout(&mut self) {
        let now = runtime::clock::now();
        if let Some(initiator) = &mut self.initiator {
            initiator.handle_timeout(now, &mut entropy::fill);
        }
        if let Some(receiver) = &mut self.receiver {
            receiver.handle_timeout(now);
        }
        self.flush(true);
        // Queue the retry after the flush above, so that this new request is not counted as a
        // retransmission.
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            let (parameters, initiator) = (self.parameters.clone(), self.initiator.as_mut());
            let requested =
                initiator.is_some_and(|it| it.register(now, parameters, &mut entropy::fill));
            if !requested {
                self.give_up("registration was rejected and the IKE SA is closed".to_owned());
            }
        }
        self.process_events(now);
    }

    /// Processes all datagrams queued on the socket.
    fn drain(&mut self) {
        BUFFER.with_borrow_mut(|buffer| {
            while let Ok((length, remote)) = self.socket.try_recv_from(buffer) {
                self.receive(remote, buffer.get(..length).unwrap_or_default());
                self.flush(false);
            }
        });
    }

    fn receive(&mut self, remote: SocketAddr, datagram: &[u8]) {
        let now = runtime::clock::now();
        if let Some(message) = strip_non_esp_marker(self.local, remote, datagram)
            && let Some(receiver) =
                self.receiver.as_mut().filter(|it| it.matches_message_spi(message))
        {
            let received = receiver.handle_rekey(now, message);
            self.handle_rekey(remote, received);
            return;
        }
        let unix_seconds = runtime::clock::since_epoch().as_secs();
        if let Some(initiator) = &mut self.initiator {
            initiator.handle_datagram(
                now,
                unix_seconds,
                self.local,
                remote,
                datagram,
                &mut entropy::fill,
            );
        }
        self.process_events(now);
    }

    fn handle_rekey(&mut self, remote: SocketAddr, received: Result<RekeyOutcome, RekeyError>) {
        match received {
            Ok(RekeyOutcome::Accepted(mut accepted)) => {
                self.acknowledge(remote, accepted.acknowledgement.take());
                self.report(MemberEvent::Rekeyed {
                    at: runtime::clock::now(),
                    keys: fingerprint(&accepted.data),
                });
            }
            Ok(RekeyOutcome::Duplicate { acknowledgement }) => {
                let duplicates = &self.shared.counters.duplicate_rekeys;
                duplicates.fetch_add(1, Ordering::Relaxed);
                self.acknowledge(remote, acknowledgement);
            }
            Ok(RekeyOutcome::Incomplete) => {}
            Err(error) => self.report(MemberEvent::RekeyRejected(error.to_string())),
        }
    }

    fn acknowledge(&self, remote: SocketAddr, acknowledgement: Option<Vec<u8>>) {
        if let Some(message) = acknowledgement {
            self.send(&add_non_esp_marker(self.local, remote, message), remote);
        }
    }

    fn process_events(&mut self, now: Instant) {
        while let Some(event) = self.initiator.as_mut().and_then(Initiator::poll_event) {
            match event {
                Event::Registered(registration) => self.install(now, *registration),
                Event::Rejected(RegistrationRejection::RegistrationFailed)
                    if self.retries_left > 0 =>
                {
                    self.retries_left -= 1;
                    self.retry_at = Some(now + RETRY_DELAY);
                }
                Event::Rejected(rejection) => {
                    self.give_up(format!("registration rejected: {rejection:?}"))
                }
                Event::RegistrationUnusable(rule) => {
                    self.give_up(format!("unusable policy: {rule}"))
                }
                Event::Failed(error) if self.receiver.is_none() => self.give_up(error.to_string()),
                // The registration remains valid after the IKE SA is closed (RFC 9838 §2.3.3).
                Event::Failed(_) | Event::Deleted => {
                    self.flush(false);
                    self.initiator = None;
                }
                Event::Authenticated { .. }
                | Event::Rekeyed(_)
                | Event::RekeyUnusable(_)
                | Event::Left => {}
            }
        }
    }

    fn install(&mut self, now: Instant, mut registration: Registration) {
        let latency = now.saturating_duration_since(self.started);
        let mut fail_missing = |item: &str| self.give_up(format!("registered without {item}"));
        if registration.data.is_empty() {
            return fail_missing("traffic keys");
        }
        if registration.sender_ids.len() != 1 {
            return fail_missing("its Sender-ID");
        }
        if registration.registration_id.is_none() || registration.auth_key.is_none() {
            return fail_missing("a registration ID or rekey authentication key");
        }
        match Receiver::from_registration(now, &mut registration) {
            Ok(Some(receiver)) => self.receiver = Some(receiver),
            Ok(None) => return fail_missing("a Rekey SA"),
            Err(error) => return self.give_up(error.to_string()),
        }
        self.report(MemberEvent::Registered {
            latency,
            sender_ids: std::mem::take(&mut registration.sender_ids),
            keys: fingerprint(&registration.data),
        });
    }

    fn give_up(&mut self, reason: String) {
        if !self.failed {
            self.failed = true;
            self.report(MemberEvent::Failed(reason));
        }
    }

    fn report(&self, report: MemberEvent) {
        // Sending fails only if the receiver was dropped at the end of the run.
        let _ = self.shared.reports.send(report);
    }

    /// Sends all queued datagrams. Set `is_retransmission` if a timeout produced them.
    fn flush(&mut self, is_retransmission: bool) {
        while let Some(transmit) = self.initiator.as_mut().and_then(Initiator::poll_transmit) {
            if is_retransmission {
                let counter = &self.shared.counters.retransmitted_requests;
                counter.fetch_add(1, Ordering::Relaxed);
            }
            self.send(&transmit.payload, transmit.remote);
        }
    }

    /// Sends directly on the socket, even if Tokio has not yet marked it writable. Errors are
    /// ignored because the protocol retransmits.
    fn send(&self, datagram: &[u8], remote: SocketAddr) {
        let _ = SockRef::from(&self.socket).send_to(datagram, &remote.into());
    }
}

/// Returns an order-independent hash of `keys`, so that members' keys can be compared without
/// revealing them.
fn fingerprint(keys: &[(Spi, Secret)]) -> [u8; 32] {
    let mut digests: Vec<[u8; 32]> = keys
        .iter()
        .map(|(spi, key)| sha256(&[format!("{spi:?}").as_bytes(), key.as_bytes()]))
        .collect();
    digests.sort_unstable();
    let parts: Vec<&[u8]> = digests.iter().map(<[u8; 32]>::as_slice).collect();
    sha256(&parts)
}

async fn sleep_until_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
        None => std::future::pending().await,
    }
}
