//! Deterministic simulation of an initiator and a responder. The link can drop, duplicate and
//! reorder datagrams, and limit their size. Entropy is seeded, and the virtual clock jumps to the
//! next event without sleeping.

pub(crate) mod grants;
pub(crate) mod group;
pub(crate) mod pki;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gikev2::exchange::authentication::Credentials;
use gikev2::exchange::identity::IdentityPattern;
use gikev2::initiator::{self, IkeSaPurpose, Initiator, RegistrationParameters};
use gikev2::responder::{
    self, RegistrationHandle, RegistrationRejection, RegistrationRequest, RegistrationResponse,
    Responder,
};
use gikev2::wire::{IdType, Identification};
use gikev2::{Secret, Transmit};
use test_support::SeededEntropy;
use test_support::SinglePsk;

/// 2026-07-01 00:00 UTC, which is within the validity period of the [`pki`] certificates.
pub(crate) const UNIX_TIME: u64 = 1_782_864_000;

/// ID of the test group.
pub(crate) const GROUP: u32 = 1234;

/// Fault injection settings of the simulated link.
#[derive(Clone)]
pub(crate) struct Link {
    pub(crate) loss_percent: u64,
    pub(crate) duplicate_percent: u64,
    /// Maximum random delay added to the 5 ms base latency.
    pub(crate) jitter: Duration,
    /// Maximum UDP payload size. Larger datagrams are dropped.
    pub(crate) max_payload: usize,
    /// Optional NAT in front of the member. Maps the member's socket address to the one that the
    /// key server sees.
    pub(crate) nat: Option<fn(SocketAddr) -> SocketAddr>,
}

impl Default for Link {
    fn default() -> Self {
        Self {
            loss_percent: 0,
            duplicate_percent: 0,
            jitter: Duration::ZERO,
            max_payload: 65_000,
            nat: None,
        }
    }
}

pub(crate) fn member_identity() -> Identification {
    Identification::from_fqdn("m-1.member.getvpn")
}

pub(crate) fn server_identity() -> Identification {
    Identification::from_fqdn("ks-0.keyserver.getvpn")
}

pub(crate) fn any_key_server() -> Vec<IdentityPattern> {
    vec![IdentityPattern::new(IdType::FQDN, "*.keyserver.getvpn")]
}

pub(crate) fn shared_key() -> Secret {
    Secret::from_slice(b"correct horse battery staple 0001")
}

pub(crate) fn registration_parameters() -> RegistrationParameters {
    RegistrationParameters {
        group: Identification::from_group_id(GROUP),
        capabilities: Vec::new(),
        sender_ids: Some(1),
        supports_rekey_acks: true,
        used_traffic_keys: Vec::new(),
    }
}

/// Returns the configuration of a member that uses a pre-shared key.
pub(crate) fn member_config() -> initiator::Config {
    initiator::Config::new(
        member_identity(),
        Credentials::PreSharedKey(shared_key()),
        any_key_server(),
        IkeSaPurpose::Registration(registration_parameters()),
    )
}

/// Returns the configuration of a key server that has the test member's pre-shared key.
pub(crate) fn server_config() -> responder::Config {
    let mut config = responder::Config::new(server_identity());
    config.pre_shared_keys =
        Some(Box::new(SinglePsk { identity: member_identity(), key: shared_key() }));
    config
}

pub(crate) fn member_address() -> SocketAddr {
    SocketAddr::from(([10, 1, 0, 2], 848))
}

pub(crate) fn server_address() -> SocketAddr {
    SocketAddr::from(([172, 20, 0, 2], 848))
}

/// The test key server's decision on a registration request.
pub(crate) enum Decision {
    Accept(Box<RegistrationResponse>),
    Reject(RegistrationRejection),
    /// Leaves the request pending, so that the test can respond later.
    Wait,
}

impl Decision {
    pub(crate) fn accept(grant: RegistrationResponse) -> Self {
        Self::Accept(Box::new(grant))
    }
}

/// A datagram as it appeared on the wire.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CapturedPacket {
    pub(crate) to_server: bool,
    pub(crate) local: SocketAddr,
    pub(crate) remote: SocketAddr,
    pub(crate) payload: Vec<u8>,
}

struct InFlightPacket {
    to_server: bool,
    source: SocketAddr,
    destination: SocketAddr,
    payload: Vec<u8>,
}

/// A simulated member and key server, connected by a link.
pub(crate) struct Pair {
    pub(crate) now: Instant,
    pub(crate) unix_time: u64,
    pub(crate) entropy: SeededEntropy,
    pub(crate) link: Link,
    pub(crate) member: Initiator,
    pub(crate) server: Responder,
    pub(crate) member_events: Vec<initiator::Event>,
    pub(crate) server_events: Vec<responder::Event>,
    pub(crate) open_registrations: Vec<(RegistrationHandle, Box<RegistrationRequest>)>,
    pub(crate) decide: Box<dyn FnMut(&RegistrationRequest) -> Decision>,
    /// Every datagram as sent, before fault injection.
    pub(crate) wire: Vec<CapturedPacket>,
    in_flight: BTreeMap<(Instant, u64), InFlightPacket>,
    serial: u64,
}

impl Pair {
    pub(crate) fn new(member: initiator::Config, server: responder::Config) -> Self {
        Self::with_seed(member, server, 1)
    }

    pub(crate) fn with_seed(
        member: initiator::Config,
        server: responder::Config,
        seed: u64,
    ) -> Self {
        let now = Instant::now();
        let mut entropy = SeededEntropy::new(seed);
        let server = Responder::new(server, now, &mut entropy);
        let member = Initiator::new(member, member_address(), server_address(), now, &mut entropy);
        Self {
            now,
            unix_time: UNIX_TIME,
            entropy,
            link: Link::default(),
            member,
            server,
            member_events: Vec::new(),
            server_events: Vec::new(),
            open_registrations: Vec::new(),
            decide: Box::new(|_| Decision::accept(grants::default_grant())),
            wire: Vec::new(),
            in_flight: BTreeMap::new(),
            serial: 0,
        }
    }

    /// Runs the simulation for `duration` of virtual time.
    pub(crate) fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        loop {
            self.drain_outputs();
            let flight = self.in_flight.keys().next().map(|(due, _)| *due);
            let server = self.server.poll_timeout().map(|(due, _)| due);
            let member = self.member.poll_timeout().map(|(due, _)| due);
            let Some(next) =
                [flight, server, member].into_iter().flatten().min().filter(|next| *next <= end)
            else {
                self.now = end;
                return;
            };
            self.now = self.now.max(next);
            while let Some(entry) = self.in_flight.first_entry()
                && entry.key().0 <= self.now
            {
                let flight = entry.remove();
                self.deliver(flight);
                self.drain_outputs();
            }
            self.server.handle_timeout(self.now, &mut self.entropy);
            self.member.handle_timeout(self.now, &mut self.entropy);
        }
    }

    /// Runs until the member emits an event, and returns that event.
    pub(crate) fn run_until_event(&mut self) -> initiator::Event {
        for _ in 0..600 {
            self.run_for(Duration::from_millis(100));
            if !self.member_events.is_empty() {
                return self.member_events.remove(0);
            }
        }
        panic!("the member emitted no event within a minute");
    }

    /// Runs until the member is registered. Panics on any other outcome.
    pub(crate) fn expect_registration(&mut self) -> Box<initiator::Registration> {
        match self.run_until_event() {
            initiator::Event::Registered(registration) => registration,
            other => panic!("not registered: {other:?}, server saw {:?}", self.server_events),
        }
    }

    /// Returns the key server's rejection reasons.
    pub(crate) fn rejections(&self) -> Vec<&responder::RejectReason> {
        self.server_events
            .iter()
            .filter_map(|event| match event {
                responder::Event::Rejected { reason, .. } => Some(reason),
                _ => None,
            })
            .collect()
    }

    /// Hands a datagram to the key server as if it had come from `source`.
    pub(crate) fn inject_to_server(&mut self, source: SocketAddr, payload: &[u8]) {
        let local = server_address();
        self.server.handle_datagram(
            self.now,
            self.unix_time,
            local,
            source,
            payload,
            &mut self.entropy,
        );
    }

    /// Hands a datagram to the member as if it had come from the key server.
    pub(crate) fn inject_to_member(&mut self, payload: &[u8]) {
        let (local, remote) = self.member.socket_addresses();
        self.member.handle_datagram(
            self.now,
            self.unix_time,
            local,
            remote,
            payload,
            &mut self.entropy,
        );
    }

    /// Drains the events of both peers and queues their outgoing datagrams on the link.
    pub(crate) fn drain_outputs(&mut self) {
        loop {
            let mut idle = true;
            while let Some(transmit) = self.member.poll_transmit() {
                idle = false;
                self.send(true, transmit);
            }
            while let Some(transmit) = self.server.poll_transmit() {
                idle = false;
                self.send(false, transmit);
            }
            while let Some(event) = self.member.poll_event() {
                self.member_events.push(event);
            }
            while let Some(event) = self.server.poll_event() {
                idle = false;
                if let responder::Event::Registration { handle, request } = event {
                    match (self.decide)(&request) {
                        Decision::Accept(grant) => {
                            self.server
                                .accept(self.now, handle, *grant, &mut self.entropy)
                                .expect("an open request");
                        }
                        Decision::Reject(rejection) => {
                            self.server
                                .reject(self.now, handle, rejection, &mut self.entropy)
                                .expect("an open request");
                        }
                        Decision::Wait => {}
                    }
                    self.open_registrations.push((handle, request));
                } else {
                    self.server_events.push(event);
                }
            }
            if idle {
                return;
            }
        }
    }

    fn send(&mut self, to_server: bool, transmit: Transmit) {
        let Transmit { local, remote, payload } = transmit;
        self.wire.push(CapturedPacket { to_server, local, remote, payload: payload.clone() });
        if payload.len() > self.link.max_payload
            || self.entropy.random_below(100) < self.link.loss_percent
        {
            return;
        }
        let copies =
            if self.entropy.random_below(100) < self.link.duplicate_percent { 2 } else { 1 };
        let mut source = local;
        let mut destination = remote;
        if let Some(nat) = self.link.nat {
            if to_server {
                source = nat(source);
            } else {
                let inside = [848, 4500].map(|port| SocketAddr::new(member_address().ip(), port));
                destination = inside
                    .into_iter()
                    .find(|inside| nat(*inside) == destination)
                    .expect("a mapping");
            }
        }
        let peer_ip = if to_server { server_address().ip() } else { member_address().ip() };
        if destination.ip() != peer_ip {
            return;
        }
        for _ in 0..copies {
            let jitter = self.link.jitter.as_micros() as u64;
            let delay = Duration::from_micros(5_000 + self.entropy.random_below(jitter + 1));
            self.serial += 1;
            let packet =
                InFlightPacket { to_server, source, destination, payload: payload.clone() };
            self.in_flight.insert((self.now + delay, self.serial), packet);
        }
    }

    fn deliver(&mut self, packet: InFlightPacket) {
        let InFlightPacket { to_server, source, destination, payload } = packet;
        let now = self.now;
        let unix_time = self.unix_time;
        let entropy = &mut self.entropy;
        if to_server {
            self.server.handle_datagram(now, unix_time, destination, source, &payload, entropy);
        } else {
            self.member.handle_datagram(now, unix_time, destination, source, &payload, entropy);
        }
    }
}
