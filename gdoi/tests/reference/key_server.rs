//! A test key server that runs the responder on a UDP socket and admits any member with the
//! pre-shared key.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use gdoi::crypto::{SignatureFormat, SigningKey};
use gdoi::push::sender::{self, PushMessage};
use gdoi::push::{Kek, acknowledgement};
use gdoi::responder::{Config, Event, PreSharedKeys, Responder};
use gdoi::wire::{ExchangeType, GroupPolicy, Header, KeyDownload};
use gikev2::wire::{Identification, RekeySpi};
use gikev2::{Secret, Transmit};
use test_support::SeededEntropy;

use crate::network::{HostSockets, MULTICAST};
use crate::{GROUP, PRE_SHARED_KEY, group};

struct SinglePsk(Secret);

impl PreSharedKeys for SinglePsk {
    fn key(&self, _: IpAddr) -> Option<&Secret> {
        Some(&self.0)
    }
}

pub(crate) struct KeyServer {
    responder: Responder,
    port: HostSockets,
    entropy: SeededEntropy,
    signing_key: SigningKey,
    policy: GroupPolicy,
    /// Number of Sender-IDs requested by each registration.
    pub(crate) registered: Vec<u16>,
    /// KEK SPI and sequence number of each acknowledged rekey.
    acknowledged: BTreeSet<(RekeySpi, u32)>,
    /// Number of phase 1 SAs that have been closed.
    pub(crate) closed: usize,
}

impl KeyServer {
    pub(crate) fn new(port: HostSockets, format: SignatureFormat) -> Self {
        let mut policy = group::policy();
        if let Some(kek) = &mut policy.kek {
            kek.signature_hash = format.hash;
        }
        Self {
            responder: Responder::new(Config::new(Box::new(SinglePsk(Secret::from_slice(
                PRE_SHARED_KEY,
            ))))),
            port,
            entropy: SeededEntropy::new(1),
            signing_key: group::signing_key(format.hash, format.encoding),
            policy,
            registered: Vec::new(),
            acknowledged: BTreeSet::new(),
            closed: 0,
        }
    }

    /// Serves requests until `done` returns `true`. Panics after one minute.
    pub(crate) fn serve_until(&mut self, description: &str, mut done: impl FnMut(&Self) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while !done(self) {
            assert!(Instant::now() < deadline, "no {description} within a minute");
            self.poll_once(None);
        }
    }

    /// Receives at most one datagram, then processes timers, events and outgoing datagrams.
    fn poll_once(&mut self, due: Option<Instant>) {
        if let Some((remote, datagram)) = self.port.receive(due) {
            let now = Instant::now();
            if Header::parse(&datagram)
                .is_ok_and(|it| it.exchange == ExchangeType::GROUPKEY_PUSH_ACK)
            {
                self.handle_acknowledgement(&datagram);
            } else {
                let local = self.port.address;
                let entropy = &mut self.entropy;
                self.responder.handle_datagram(now, local, remote, &datagram, entropy);
            }
        }
        self.responder.handle_timeout(Instant::now(), &mut self.entropy);
        while let Some(event) = self.responder.poll_event() {
            self.handle_event(event);
        }
        while let Some(transmit) = self.responder.poll_transmit() {
            self.port.send(&transmit);
        }
    }

    fn handle_event(&mut self, event: Event) {
        let result = match event {
            Event::Registration { handle, request } => {
                if request.group == Identification::from_group_id(GROUP) {
                    let policy = self.policy.clone();
                    self.responder.send_policy(handle, policy, &mut self.entropy)
                } else {
                    self.responder.reject_registration(handle, None, &mut self.entropy)
                }
            }
            Event::Accepted { handle, sender_ids } => {
                self.registered.push(sender_ids);
                self.responder.send_keys(handle, &group::keys(), 0)
            }
            Event::Closed { .. } => {
                self.closed += 1;
                Ok(())
            }
            Event::Rejected { reason, .. } => panic!("rejected: {reason}"),
        };
        assert_eq!(result, Ok(()));
    }

    fn handle_acknowledgement(&mut self, datagram: &[u8]) {
        let ack = acknowledgement::parse(datagram).expect("well-formed");
        assert!(ack.verify(&group::kek(ack.spi)), "invalid acknowledgement hash");
        self.acknowledged.insert((ack.spi, ack.sequence));
    }

    /// Multicasts a rekey and retransmits it until a member acknowledges it.
    pub(crate) fn push(&mut self, kek: &Kek, message: &PushMessage<'_>) {
        let built = sender::build_datagram(message, kek, &self.signing_key, &mut self.entropy);
        let transmit = Transmit {
            local: self.port.address,
            remote: SocketAddr::from((MULTICAST, 848)),
            payload: built.expect("a message"),
        };
        let deadline = Instant::now() + Duration::from_secs(20);
        while !self.acknowledged.contains(&(kek.spi, message.sequence)) {
            assert!(Instant::now() < deadline, "rekey {}", message.sequence);
            self.port.send(&transmit);
            let retransmit_at = Instant::now() + Duration::from_millis(500);
            while Instant::now() < retransmit_at
                && !self.acknowledged.contains(&(kek.spi, message.sequence))
            {
                self.poll_once(Some(retransmit_at));
            }
        }
    }

    /// Sends a rekey with a new policy and keys using [`Self::push`].
    pub(crate) fn push_keys(
        &mut self,
        kek: &Kek,
        sequence: u32,
        policy: &GroupPolicy,
        keys: &KeyDownload,
    ) {
        let message = PushMessage { sequence, deletes: &[], update: Some((policy, keys)) };
        self.push(kek, &message);
    }
}
