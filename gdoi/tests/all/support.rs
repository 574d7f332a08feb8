//! Deterministic simulation of an initiator and a responder. The link can drop, duplicate, delay
//! and corrupt datagrams. Entropy is seeded, and the virtual clock jumps to the next event without
//! sleeping.

pub(crate) use test_support::gdoi::{group, pki};

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use gdoi::initiator::{self, Initiator, Registration};
use gdoi::responder::{self, PreSharedKeys, RegistrationRequest, RespondError, Responder};
use gdoi::wire::{FLAG_ENCRYPTED, GroupPolicy, KeyDownload};
use gikev2::wire::Identification;
use gikev2::{Secret, Transmit};
use test_support::SeededEntropy;

pub(crate) const GROUP: u32 = 1234;

/// Offset of the flags in the header.
const FLAGS_OFFSET: usize = 19;

pub(crate) fn member_address() -> SocketAddr {
    SocketAddr::from(([10, 1, 0, 2], 848))
}

pub(crate) fn server_address() -> SocketAddr {
    SocketAddr::from(([172, 20, 0, 2], 848))
}

pub(crate) fn shared_key() -> Secret {
    Secret::from_slice(b"correct horse battery staple 0001")
}

/// Key store with a pre-shared key for the test member's address only.
pub(crate) struct SinglePsk(pub(crate) Secret);

impl PreSharedKeys for SinglePsk {
    fn key(&self, address: IpAddr) -> Option<&Secret> {
        (address == member_address().ip()).then_some(&self.0)
    }
}

pub(crate) fn member_config() -> initiator::Config {
    initiator::Config::new(shared_key(), Identification::from_group_id(GROUP))
}

pub(crate) fn server_config() -> responder::Config {
    responder::Config::new(Box::new(SinglePsk(shared_key())))
}

/// Fault injection settings of the simulated link.
#[derive(Clone, Copy, Default)]
pub(crate) struct Link {
    pub(crate) loss_percent: u64,
    pub(crate) duplicate_percent: u64,
    /// Percentage of encrypted datagrams that get one bit flipped. Unencrypted messages are left
    /// intact, because only the UDP checksum protects them.
    pub(crate) corrupt_percent: u64,
    /// Maximum random delay added to the 5 ms base latency. Jitter reorders datagrams.
    pub(crate) jitter: Duration,
}

struct InFlightPacket {
    to_server: bool,
    payload: Vec<u8>,
}

/// A simulated member and key server. The member accepts the offered policy, and the key server
/// serves the test [`group`].
pub(crate) struct Pair {
    pub(crate) now: Instant,
    pub(crate) entropy: SeededEntropy,
    pub(crate) link: Link,
    pub(crate) member: Initiator,
    pub(crate) server: Responder,
    pub(crate) offer: fn() -> GroupPolicy,
    pub(crate) keys: fn() -> KeyDownload,
    /// Number of Sender-IDs that the member requests.
    pub(crate) requested_sender_ids: u16,
    pub(crate) member_events: Vec<initiator::Event>,
    pub(crate) server_events: Vec<responder::Event>,
    pub(crate) requests: Vec<RegistrationRequest>,
    /// Sender-ID count from each `Accepted` event at the key server.
    pub(crate) accepted: Vec<u16>,
    /// Errors returned when the key server tried to respond.
    pub(crate) errors: Vec<RespondError>,
    /// Every datagram as sent, before fault injection. The flag is `true` if the member sent it.
    pub(crate) wire: Vec<(bool, Vec<u8>)>,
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
        let local = member_address();
        let remote = server_address();
        Self {
            now,
            link: Link::default(),
            member: Initiator::new(member, local, remote, now, &mut entropy),
            server: Responder::new(server),
            entropy,
            offer: group::policy,
            keys: group::keys,
            requested_sender_ids: 1,
            member_events: Vec::new(),
            server_events: Vec::new(),
            requests: Vec::new(),
            accepted: Vec::new(),
            errors: Vec::new(),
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
            let next_delivery = self.in_flight.keys().next().map(|(due, _)| *due);
            let server = self.server.poll_timeout().map(|(due, _)| due);
            let member = self.member.poll_timeout().map(|(due, _)| due);
            let next = [next_delivery, server, member].into_iter().flatten().min();
            let Some(next) = next.filter(|next| *next <= end) else {
                self.now = end;
                return;
            };
            self.now = self.now.max(next);
            while let Some(entry) = self.in_flight.first_entry()
                && entry.key().0 <= self.now
            {
                let InFlightPacket { to_server, payload } = entry.remove();
                if to_server {
                    self.inject_to_server(member_address(), &payload);
                } else {
                    self.inject_to_member(&payload);
                }
                self.drain_outputs();
            }
            self.server.handle_timeout(self.now, &mut self.entropy);
            self.member.handle_timeout(self.now, &mut self.entropy);
        }
    }

    /// Runs until the member has an event other than a policy, and returns it.
    pub(crate) fn run_until_event(&mut self) -> initiator::Event {
        for _ in 0..900 {
            self.run_for(Duration::from_millis(100));
            if !self.member_events.is_empty() {
                return self.member_events.remove(0);
            }
        }
        panic!("the member emitted no event within 90 seconds");
    }

    /// Runs until the member is registered. Panics on any other outcome.
    pub(crate) fn expect_registration(&mut self) -> Box<Registration> {
        match self.run_until_event() {
            initiator::Event::Registered(registration) => registration,
            other => panic!("{other:?}, and the server saw {:?}", self.server_events),
        }
    }

    /// Returns the labels of the key server's rejection reasons.
    pub(crate) fn rejections(&self) -> Vec<&'static str> {
        self.server_events
            .iter()
            .filter_map(|event| match event {
                responder::Event::Rejected { reason, .. } => Some(reason.label()),
                _ => None,
            })
            .collect()
    }

    /// Hands a datagram to the key server as if it had come from `source`.
    pub(crate) fn inject_to_server(&mut self, source: SocketAddr, payload: &[u8]) {
        let now = self.now;
        let entropy = &mut self.entropy;
        self.server.handle_datagram(now, server_address(), source, payload, entropy);
    }

    /// Hands a datagram to the member as if it had come from the key server.
    pub(crate) fn inject_to_member(&mut self, payload: &[u8]) {
        let now = self.now;
        let entropy = &mut self.entropy;
        let (local, remote) = self.member.socket_addresses();
        self.member.handle_datagram(now, local, remote, payload, entropy);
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
                idle = false;
                if let initiator::Event::Policy(policy) = &event {
                    assert_eq!(**policy, (self.offer)());
                    let now = self.now;
                    let sender_ids = self.requested_sender_ids;
                    assert!(self.member.accept_policy(now, sender_ids, &mut self.entropy));
                } else {
                    self.member_events.push(event);
                }
            }
            while let Some(event) = self.server.poll_event() {
                idle = false;
                self.handle_server_event(event);
            }
            if idle {
                return;
            }
        }
    }

    fn handle_server_event(&mut self, event: responder::Event) {
        let result = match event {
            responder::Event::Registration { handle, request } => {
                let known = request.group == Identification::from_group_id(GROUP);
                self.requests.push(*request);
                let entropy = &mut self.entropy;
                if known {
                    self.server.send_policy(handle, (self.offer)(), entropy)
                } else {
                    let unknown = gdoi::wire::NotifyType::INVALID_ID_INFORMATION;
                    self.server.reject_registration(handle, Some(unknown), entropy)
                }
            }
            responder::Event::Accepted { handle, sender_ids } => {
                self.accepted.push(sender_ids);
                self.server.send_keys(handle, &(self.keys)(), 4)
            }
            other => {
                self.server_events.push(other);
                Ok(())
            }
        };
        self.errors.extend(result.err());
    }

    fn send(&mut self, to_server: bool, transmit: Transmit) {
        let expected = if to_server {
            (member_address(), server_address())
        } else {
            (server_address(), member_address())
        };
        assert_eq!((transmit.local, transmit.remote), expected);
        self.wire.push((to_server, transmit.payload.clone()));
        if self.entropy.random_below(100) < self.link.loss_percent {
            return;
        }
        let copies = 1 + usize::from(self.entropy.random_below(100) < self.link.duplicate_percent);
        for _ in 0..copies {
            let mut payload = transmit.payload.clone();
            let encrypted = payload[FLAGS_OFFSET] & FLAG_ENCRYPTED != 0;
            if encrypted && self.entropy.random_below(100) < self.link.corrupt_percent {
                let bit = self.entropy.random_below(8 * payload.len() as u64);
                payload[(bit / 8) as usize] ^= 1 << (bit % 8);
            }
            let jitter = self.link.jitter.as_micros() as u64;
            let delay = Duration::from_micros(5_000 + self.entropy.random_below(jitter + 1));
            self.serial += 1;
            let due = (self.now + delay, self.serial);
            self.in_flight.insert(due, InFlightPacket { to_server, payload });
        }
    }
}
