//! A test group member on a real UDP socket that registers, and receives and acknowledges rekeys.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use gikev2::Secret;
use gikev2::exchange::authentication::Credentials;
use gikev2::exchange::datagram::{add_non_esp_marker, strip_non_esp_marker};
use gikev2::exchange::identity::IdentityPattern;
use gikev2::exchange::retransmit::RetransmissionPolicy;
use gikev2::initiator::{
    Config, Event, IkeSaPurpose, Initiator, Registration, RegistrationParameters,
};
use gikev2::rekey::receiver::{Receiver, RekeyOutcome};
use gikev2::wire::{IdType, Identification, Spi};
use runtime::entropy;
use tokio::net::UdpSocket;

use super::waiting::TEST_TIMEOUT;

pub(crate) struct Member {
    socket: UdpSocket,
    local: SocketAddr,
    initiator: Option<Initiator>,
    receiver: Option<Receiver>,
    /// Number of successful registrations.
    pub(crate) registrations: usize,
    /// Sender-IDs of the last registration.
    pub(crate) sender_ids: Vec<u32>,
    /// SPIs of the traffic keys of the last registration.
    pub(crate) spis: Vec<Spi>,
    /// Keying material of the traffic keys from the last registration.
    pub(crate) keys: Vec<Secret>,
    /// Message IDs of the accepted rekeys.
    pub(crate) rekeys: Vec<u32>,
    /// Source address of the last accepted rekey.
    pub(crate) rekeyed_from: Option<SocketAddr>,
    /// Whether a key server confirmed that the member left the group.
    pub(crate) left: bool,
    /// Error from the last failed registration or rekey.
    pub(crate) failure: Option<String>,
    /// Retransmission policy for requests to a key server.
    pub(crate) retransmission: RetransmissionPolicy,
}

impl Member {
    /// Creates an unregistered member on 127.0.0.1.
    pub(crate) async fn new() -> Self {
        Self::bind(Ipv4Addr::LOCALHOST).await
    }

    /// Creates an unregistered member on `address`.
    pub(crate) async fn bind(address: Ipv4Addr) -> Self {
        let socket = UdpSocket::bind((address, 0)).await.expect("bound");
        Self {
            local: socket.local_addr().expect("bound"),
            socket,
            initiator: None,
            receiver: None,
            registrations: 0,
            sender_ids: Vec::new(),
            spis: Vec::new(),
            keys: Vec::new(),
            rekeys: Vec::new(),
            rekeyed_from: None,
            left: false,
            failure: None,
            retransmission: RetransmissionPolicy::default(),
        }
    }

    /// Starts a registration of `name` with its pre-shared `key` at `server`.
    pub(crate) fn register(&mut self, name: &str, key: &[u8], group_id: u32, server: SocketAddr) {
        let parameters = RegistrationParameters {
            group: Identification::from_group_id(group_id),
            capabilities: Vec::new(),
            sender_ids: Some(1),
            supports_rekey_acks: true,
            used_traffic_keys: Vec::new(),
        };
        let mut config = Config::new(
            Identification::from_fqdn(name),
            Credentials::PreSharedKey(Secret::from_slice(key)),
            vec![IdentityPattern::new(IdType::FQDN, "*.keyserver.getvpn")],
            IkeSaPurpose::Registration(parameters),
        );
        config.retransmission = self.retransmission;
        self.failure = None;
        let now = runtime::clock::now();
        self.initiator = Some(Initiator::new(config, self.local, server, now, &mut entropy::fill));
    }

    /// Leaves the group over the IKE SA of its registration.
    pub(crate) fn leave(&mut self, group_id: u32) -> bool {
        let (now, group) = (runtime::clock::now(), Identification::from_group_id(group_id));
        self.initiator
            .as_mut()
            .is_some_and(|initiator| initiator.leave_group(now, &group, false, &mut entropy::fill))
    }

    /// Processes datagrams and timers until `done` returns true.
    pub(crate) async fn run_until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        let deadline = runtime::clock::now() + TEST_TIMEOUT;
        let mut buffer = vec![0; 65_535];
        loop {
            self.flush().await;
            if done(self) {
                return;
            }
            let now = runtime::clock::now();
            assert!(now < deadline, "timed out waiting until {what}; {:?}", self.failure);
            let wake =
                self.next_deadline().unwrap_or(deadline).min(now + Duration::from_millis(50));
            let received = tokio::time::timeout_at(wake.into(), self.socket.recv_from(&mut buffer));
            match received.await {
                Ok(Ok((length, remote))) => self.receive(remote, &buffer[..length]).await,
                Ok(Err(_)) => {}
                Err(_) => self.handle_timeout(),
            }
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        let initiator = self.initiator.as_ref().and_then(Initiator::poll_timeout);
        let receiver = self.receiver.as_ref().and_then(Receiver::poll_timeout);
        initiator.into_iter().chain(receiver).map(|(due, _)| due).min()
    }

    fn handle_timeout(&mut self) {
        let now = runtime::clock::now();
        if let Some(initiator) = &mut self.initiator {
            initiator.handle_timeout(now, &mut entropy::fill);
        }
        if let Some(receiver) = &mut self.receiver {
            receiver.handle_timeout(now);
        }
        self.handle_events(now);
    }

    async fn receive(&mut self, remote: SocketAddr, datagram: &[u8]) {
        let now = runtime::clock::now();
        let Some(bytes) = strip_non_esp_marker(self.local, remote, datagram) else {
            return;
        };
        if let Some(receiver) =
            self.receiver.as_mut().filter(|receiver| receiver.matches_message_spi(bytes))
        {
            let acknowledgement = match receiver.handle_rekey(now, bytes) {
                Ok(RekeyOutcome::Accepted(mut accepted)) => {
                    self.rekeys.push(accepted.message_id);
                    self.rekeyed_from = Some(remote);
                    accepted.acknowledgement.take()
                }
                Ok(RekeyOutcome::Duplicate { acknowledgement }) => acknowledgement,
                Ok(RekeyOutcome::Incomplete) => None,
                Err(error) => {
                    self.failure = Some(error.to_string());
                    None
                }
            };
            if let Some(acknowledgement) = acknowledgement {
                let acknowledgement = add_non_esp_marker(self.local, remote, acknowledgement);
                self.socket.send_to(&acknowledgement, remote).await.expect("sent");
            }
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
        self.handle_events(now);
    }

    fn handle_events(&mut self, now: Instant) {
        while let Some(event) = self.initiator.as_mut().and_then(Initiator::poll_event) {
            match event {
                Event::Registered(registration) => self.install(now, *registration),
                Event::Rejected(rejection) => self.failure = Some(format!("{rejection:?}")),
                Event::RegistrationUnusable(rule) => self.failure = Some(rule.to_owned()),
                Event::Failed(error) => self.failure = Some(format!("{error:?}")),
                Event::Authenticated { .. }
                | Event::Rekeyed(_)
                | Event::RekeyUnusable(_)
                | Event::Deleted => {}
                Event::Left => self.left = true,
            }
        }
    }

    fn install(&mut self, now: Instant, mut registration: Registration) {
        self.registrations += 1;
        self.sender_ids.clone_from(&registration.sender_ids);
        self.spis = registration.data.iter().map(|(spi, _)| *spi).collect();
        let keys = registration.data.iter().map(|(_, key)| key.clone_secret());
        self.keys = keys.collect();
        assert!(!registration.data.is_empty(), "traffic keys come with the registration");
        self.receiver =
            Receiver::from_registration(now, &mut registration).expect("a usable Rekey SA");
    }

    async fn flush(&mut self) {
        while let Some(transmit) = self.initiator.as_mut().and_then(Initiator::poll_transmit) {
            // Ignore send errors. A key server that is down causes an ICMP error, and the initiator
            // keeps retransmitting.
            let _ = self.socket.send_to(&transmit.payload, transmit.remote).await;
        }
    }
}
