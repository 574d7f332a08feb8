//! A test member that registers and processes rekeys on a UDP socket.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use gdoi::initiator::{Config, Event, Initiator, Registration};
use gdoi::push::receiver::{AcceptedPush, PushOutcome, Receiver};
use gdoi::wire::{ExchangeType, Header};
use gikev2::wire::Identification;
use gikev2::{Secret, Transmit};
use test_support::SeededEntropy;

use crate::network::{HostSockets, SERVER};
use crate::{GROUP, PRE_SHARED_KEY};

pub(crate) struct Member {
    initiator: Initiator,
    port: HostSockets,
    entropy: SeededEntropy,
    pub(crate) registration: Option<Box<Registration>>,
    receiver: Option<Receiver>,
    pub(crate) rekeys: Vec<AcceptedPush>,
}

impl Member {
    pub(crate) fn new(port: HostSockets) -> Self {
        let mut entropy = SeededEntropy::new(2);
        let secret = Secret::from_slice(PRE_SHARED_KEY);
        let config = Config::new(secret, Identification::from_group_id(GROUP));
        let local = port.address;
        let remote = SocketAddr::from((SERVER, 848));
        Self {
            initiator: Initiator::new(config, local, remote, Instant::now(), &mut entropy),
            port,
            entropy,
            registration: None,
            receiver: None,
            rekeys: Vec::new(),
        }
    }

    /// Runs the member until `done` returns `true`. Panics after one minute.
    pub(crate) fn run_until(&mut self, description: &str, mut done: impl FnMut(&Self) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while !done(self) {
            assert!(Instant::now() < deadline, "no {description} within a minute");
            while let Some(transmit) = self.initiator.poll_transmit() {
                self.port.send(&transmit);
            }
            let due = self.initiator.poll_timeout().map(|(due, _)| due);
            if let Some((remote, datagram)) = self.port.receive(due) {
                self.handle_datagram(remote, &datagram);
            }
            let now = Instant::now();
            self.initiator.handle_timeout(now, &mut self.entropy);
            while let Some(event) = self.initiator.poll_event() {
                self.handle_event(now, event);
            }
        }
    }

    fn handle_datagram(&mut self, remote: SocketAddr, datagram: &[u8]) {
        let now = Instant::now();
        let header = Header::parse(datagram).expect("a header");
        if header.exchange != ExchangeType::GROUPKEY_PUSH {
            let local = self.port.address;
            let entropy = &mut self.entropy;
            self.initiator.handle_datagram(now, local, remote, datagram, entropy);
            return;
        }
        let Some(receiver) = &mut self.receiver else {
            return;
        };
        let ack = match receiver.handle_message(now, datagram) {
            Ok(PushOutcome::Accepted(accepted)) => {
                let ack = accepted.acknowledgement.clone();
                self.rekeys.push(*accepted);
                ack
            }
            Ok(PushOutcome::Duplicate { acknowledgement }) => acknowledgement,
            Err(error) => panic!("rekey not accepted: {error}"),
        };
        if let Some(payload) = ack {
            self.port.send(&Transmit { local: self.port.address, remote, payload });
        }
    }

    fn handle_event(&mut self, now: Instant, event: Event) {
        match event {
            Event::Policy(_) => {
                assert!(self.initiator.accept_policy(now, 1, &mut self.entropy));
            }
            Event::Registered(registration) => {
                let receiver = Receiver::from_registration(now, &registration);
                self.receiver = receiver.expect("a KEK we can use");
                self.registration = Some(registration);
            }
            Event::Deleted => {}
            other => panic!("{other:?}"),
        }
    }
}
