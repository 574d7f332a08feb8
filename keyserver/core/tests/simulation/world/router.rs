//! A simulated GDOI member, made of the real initiator, the real rekey receiver and a key table.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use gdoi::initiator::{self, Initiator, InitiatorError};
use gdoi::push::PushError;
use gdoi::push::receiver::{AcceptedPush, PushOutcome, Receiver};
use gdoi::wire::{GroupPolicy, KeyDownload, NotifyType, is_gdoi_message};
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
    pub(crate) rejection: Option<NotifyType>,
    /// The error with which the last registration failed, if any.
    pub(crate) failure: Option<InitiatorError>,
    /// Sequence numbers of the accepted rekeys.
    pub(crate) rekeys: Vec<u32>,
    pub(crate) rekey_errors: Vec<PushError>,
    /// Number of G-IKEv2 messages that the router received by unicast.
    pub(crate) gikev2_messages: usize,
    /// Whether the router's KEK was deleted, so that the router must re-register.
    pub(crate) kek_deleted: bool,
    /// Whether the router re-registers automatically after its KEK is deleted.
    pub(crate) auto_reregister: bool,
}

impl Router {
    pub(crate) fn new(number: u8) -> Self {
        Self {
            address: SocketAddr::from(([10, 99, number, 1], 848)),
            group: Identification::from_group_id(GROUP_ID),
            certificate: None,
            transform: None,
            initiator: None,
            receiver: None,
            kek: None,
            keys: BTreeMap::new(),
            deactivation_delay: Duration::ZERO,
            sender_ids: Vec::new(),
            registrations: 0,
            rejection: None,
            failure: None,
            rekeys: Vec::new(),
            rekey_errors: Vec::new(),
            gikev2_messages: 0,
            kek_deleted: false,
            auto_reregister: true,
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
        config.unix_time = super::START_UNIX_MS / 1_000;
        (self.rejection, self.failure) = (None, None);
        self.initiator = Some(Initiator::new(config, self.address, remote, now, entropy));
    }

    pub(crate) fn handle_datagram(
        &mut self,
        now: Instant,
        datagram: &Transmit,
        entropy: &mut SeededEntropy,
    ) -> Option<Transmit> {
        let bytes = &datagram.payload;
        if !is_gdoi_message(bytes) {
            self.gikev2_messages += usize::from(!datagram.remote.ip().is_multicast());
            let kek = self.kek.map(|spi| spi.0);
            assert_ne!(
                bytes.first_chunk(),
                kek.as_ref(),
                "a G-IKEv2 message must not use the GDOI KEK's SPI"
            );
            return None;
        }
        if let Some(receiver) = self.receiver.as_mut().filter(|it| it.matches_message_spi(bytes)) {
            let acknowledgement = match receiver.handle_message(now, bytes) {
                Ok(PushOutcome::Accepted(mut accepted)) => {
                    let acknowledgement = accepted.acknowledgement.take();
                    self.apply_rekey(now, &accepted);
                    acknowledgement
                }
                Ok(PushOutcome::Duplicate { acknowledgement }) => acknowledgement,
                Err(error) => {
                    self.rekey_errors.push(error);
                    None
                }
            };
            if std::mem::take(&mut self.kek_deleted) && self.auto_reregister {
                self.register(now, datagram.local, entropy);
            }
            return acknowledgement.map(|payload| Transmit {
                local: self.address,
                remote: datagram.local,
                payload,
            });
        }
        if let Some(initiator) = &mut self.initiator {
            initiator.handle_datagram(now, datagram.remote, datagram.local, bytes, entropy);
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
        self.keys.retain(|_, (_, expiry)| *expiry > now);
        self.handle_events(now, entropy);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let initiator = self.initiator.as_ref().and_then(Initiator::poll_timeout);
        let receiver = self.receiver.as_ref().and_then(Receiver::poll_timeout);
        let expiry = self.keys.values().map(|(_, expiry)| *expiry);
        let due = initiator.into_iter().chain(receiver).map(|(due, _)| due);
        due.chain(expiry).min()
    }

    fn handle_events(&mut self, now: Instant, entropy: &mut SeededEntropy) {
        while let Some(initiator) = &mut self.initiator
            && let Some(event) = initiator.poll_event()
        {
            match event {
                initiator::Event::Policy(_) => assert!(initiator.accept_policy(now, 1, entropy)),
                initiator::Event::Registered(registration) => {
                    let receiver = Receiver::from_registration(now, &registration);
                    self.receiver = receiver.expect("a usable KEK");
                    self.registrations += 1;
                    self.keys.clear();
                    let sender_ids = registration.keys.sender_ids.as_ref();
                    self.sender_ids = sender_ids.map_or_else(Vec::new, |it| it.values.clone());
                    self.install_keys(now, &registration.policy, &registration.keys);
                }
                initiator::Event::Rejected(rejection) => self.rejection = Some(rejection),
                initiator::Event::Deleted => {}
                initiator::Event::Failed(error) => self.failure = Some(error),
            }
        }
    }

    fn apply_rekey(&mut self, now: Instant, accepted: &AcceptedPush) {
        self.rekeys.push(accepted.sequence);
        if let Some(policy) = &accepted.policy {
            self.install_keys(now, policy, &accepted.keys);
        }
        let end = now + self.deactivation_delay;
        for (spi, (_, expiry)) in &mut self.keys {
            if accepted.deletes.all_teks || accepted.deletes.teks.contains(spi) {
                *expiry = end.min(*expiry);
            }
        }
        self.kek_deleted = accepted.deletes.no_kek;
    }

    fn install_keys(&mut self, now: Instant, policy: &GroupPolicy, keys: &KeyDownload) {
        let seconds = policy.group_wide.and_then(|it| it.deactivation_delay_seconds);
        if let Some(seconds) = seconds {
            self.deactivation_delay = Duration::from_secs(seconds.into());
        }
        self.kek = policy.kek.as_ref().map(|kek| kek.spi).or(self.kek);
        for key in &keys.teks {
            let tek = policy.teks.iter().find(|tek| tek.spi == key.spi);
            let tek = tek.expect("a policy for each key");
            self.transform = Some(tek.transform);
            let expiry = now + Duration::from_secs(tek.lifetime_seconds.into());
            let key = (key.encryption.as_bytes().to_vec(), expiry);
            let previous = self.keys.insert(tek.spi, key);
            assert!(previous.is_none(), "a router must not receive the same TEK twice");
        }
    }
}
