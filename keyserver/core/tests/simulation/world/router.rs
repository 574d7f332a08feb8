//! A simulated GDOI member, made of the real initiator, the real rekey receiver and a key table.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use gdoi::initiator::{self, Initiator, InitiatorError};
use gdoi::push::PushError;
use gdoi::push::receiver::{Accepted, Received, Receiver};
use gdoi::wire::{GroupPolicy, KeyDownload, NotifyType, is_message};
use gikev2::Transmit;
use gikev2::wire::{Identification, Spi};
use test_support::SeededEntropy;

use super::{GROUP_ID, shared_key};

pub(crate) struct Router {
    pub(crate) address: SocketAddr,
    /// The group to join.
    pub(crate) group: Identification,
    /// Certificate credentials to authenticate with instead of the pre-shared key.
    pub(crate) certificate: Option<gdoi::phase1::Credentials>,
    /// The ESP transform of the last received TEK.
    pub(crate) transform: Option<gdoi::wire::EspTransform>,
    pub(crate) initiator: Option<Initiator>,
    receiver: Option<Receiver>,
    /// The SPI of the last received KEK.
    kek: Option<gikev2::wire::RekeySpi>,
    /// Traffic keys with their expiry times.
    pub(crate) keys: BTreeMap<Spi, (Vec<u8>, Instant)>,
    deactivation_delay: Duration,
    pub(crate) sender_ids: Vec<u32>,
    pub(crate) registrations: u32,
    pub(crate) refusal: Option<NotifyType>,
    /// The error with which the last registration failed, if any.
    pub(crate) failure: Option<InitiatorError>,
    /// Sequence numbers of the accepted rekeys.
    pub(crate) rekeys: Vec<u32>,
    pub(crate) refused_rekeys: Vec<PushError>,
    /// Number of G-IKEv2 messages that the router received by unicast.
    pub(crate) foreign: usize,
    /// Whether the router's KEK was deleted, so that the router must re-register.
    pub(crate) without_kek: bool,
    /// Whether the router re-registers automatically after its KEK is deleted.
    pub(crate) comes_back: bool,
}

impl Router {
    pub(crate) fn new(number: u8) -> Self {
        Self {
            address: SocketAddr::from(([10, 99, number, 1], 848)),
            group: Identification::group(GROUP_ID),
            certificate: None,
            transform: None,
            initiator: None,
            receiver: None,
            kek: None,
            keys: BTreeMap::new(),
            deactivation_delay: Duration::ZERO,
            sender_ids: Vec::new(),
            registrations: 0,
            refusal: None,
            failure: None,
            rekeys: Vec::new(),
            refused_rekeys: Vec::new(),
            foreign: 0,
            without_kek: false,
            comes_back: true,
        }
    }

    pub(crate) fn ip(&self) -> IpAddr {
        self.address.ip()
    }

    pub(crate) fn register(
        &mut self,
        now: Instant,
        remote: SocketAddr,
        entropy: &mut SeededEntropy,
    ) {
        let mut config = initiator::Config::new(shared_key(), self.group.clone());
        config.certificate = self.certificate.clone();
        config.unix_time = super::UNIX_MS / 1_000;
        (self.refusal, self.failure) = (None, None);
        self.initiator = Some(Initiator::new(config, self.address, remote, now, entropy));
    }

    pub(crate) fn handle_datagram(
        &mut self,
        now: Instant,
        datagram: &Transmit,
        entropy: &mut SeededEntropy,
    ) -> Option<Transmit> {
        let octets = &datagram.payload;
        if !is_message(octets) {
            self.foreign += usize::from(!datagram.remote.ip().is_multicast());
            let kek = self.kek.map(|spi| spi.0);
            assert_ne!(
                octets.first_chunk(),
                kek.as_ref(),
                "a G-IKEv2 message must not use the GDOI KEK's SPI"
            );
            return None;
        }
        if let Some(receiver) = self.receiver.as_mut().filter(|it| it.owns(octets)) {
            let acknowledgement = match receiver.handle(now, octets) {
                Ok(Received::Accepted(mut accepted)) => {
                    let acknowledgement = accepted.acknowledgement.take();
                    self.accept(now, &accepted);
                    acknowledgement
                }
                Ok(Received::Duplicate { acknowledgement }) => acknowledgement,
                Err(error) => {
                    self.refused_rekeys.push(error);
                    None
                }
            };
            if std::mem::take(&mut self.without_kek) && self.comes_back {
                self.register(now, datagram.local, entropy);
            }
            return acknowledgement.map(|payload| Transmit {
                local: self.address,
                remote: datagram.local,
                payload,
            });
        }
        if let Some(initiator) = &mut self.initiator {
            initiator.handle_datagram(now, datagram.remote, datagram.local, octets, entropy);
        }
        self.handle_events(now, entropy);
        None
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant, entropy: &mut SeededEntropy) {
        if let Some(initiator) = &mut self.initiator {
            initiator.handle_timeout(now, entropy);
        }
        if let Some(receiver) = &mut self.receiver {
            receiver.handle_timeout(now);
        }
        self.keys.retain(|_, (_, ends)| *ends > now);
        self.handle_events(now, entropy);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let initiator = self.initiator.as_ref().and_then(Initiator::poll_timeout);
        let receiver = self.receiver.as_ref().and_then(Receiver::poll_timeout);
        let ends = self.keys.values().map(|(_, ends)| *ends);
        let due = initiator.into_iter().chain(receiver).map(|(due, _)| due);
        due.chain(ends).min()
    }

    fn handle_events(&mut self, now: Instant, entropy: &mut SeededEntropy) {
        while let Some(initiator) = &mut self.initiator
            && let Some(event) = initiator.poll_event()
        {
            match event {
                initiator::Event::Policy(_) => assert!(initiator.accept(now, 1, entropy)),
                initiator::Event::Registered(registration) => {
                    let receiver = Receiver::from_registration(now, &registration);
                    self.receiver = receiver.expect("a usable KEK");
                    self.registrations += 1;
                    self.keys.clear();
                    let sender_ids = registration.keys.sender_ids.as_ref();
                    self.sender_ids = sender_ids.map_or_else(Vec::new, |it| it.values.clone());
                    self.take(now, &registration.policy, &registration.keys);
                }
                initiator::Event::Refused(refusal) => self.refusal = Some(refusal),
                initiator::Event::Deleted => {}
                initiator::Event::Failed(error) => self.failure = Some(error),
            }
        }
    }

    fn accept(&mut self, now: Instant, accepted: &Accepted) {
        self.rekeys.push(accepted.sequence);
        if let Some(policy) = &accepted.policy {
            self.take(now, policy, &accepted.keys);
        }
        let end = now + self.deactivation_delay;
        for (spi, (_, ends)) in &mut self.keys {
            if accepted.deletes.all_teks || accepted.deletes.teks.contains(spi) {
                *ends = end.min(*ends);
            }
        }
        self.without_kek = accepted.deletes.no_kek;
    }

    fn take(&mut self, now: Instant, policy: &GroupPolicy, keys: &KeyDownload) {
        let seconds = (policy.group_wide).and_then(|it| it.deactivation_delay_seconds);
        if let Some(seconds) = seconds {
            self.deactivation_delay = Duration::from_secs(seconds.into());
        }
        self.kek = policy.kek.as_ref().map(|kek| kek.spi).or(self.kek);
        for key in &keys.teks {
            let tek = policy.teks.iter().find(|tek| tek.spi == key.spi);
            let tek = tek.expect("a policy for each key");
            self.transform = Some(tek.transform);
            let ends = now + Duration::from_secs(tek.lifetime_seconds.into());
            let key = (key.encryption.as_bytes().to_vec(), ends);
            let before = self.keys.insert(tek.spi, key);
            assert!(
                before.is_none(),
                "a router must not receive the same TEK twice"
            );
        }
    }
}
