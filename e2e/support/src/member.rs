//! A simulated G-IKEv2 member, made of the real initiator, the real rekey receiver and a key table.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use gikev2::exchange::authentication::Credentials;
use gikev2::exchange::datagram::{add_non_esp_marker, strip_non_esp_marker};
use gikev2::exchange::identity::IdentityPattern;
use gikev2::exchange::proposal::IkeProposal;
use gikev2::exchange::retransmit::RetransmissionPolicy;
use gikev2::initiator::{
    self, IkeSaPurpose, Initiator, Registration, RegistrationParameters, RegistrationRejection,
};
use gikev2::rekey::RekeyError;
use gikev2::rekey::receiver::{AcceptedRekey, Receiver, RekeyOutcome};
use gikev2::wire::{
    AccessAction, AccessList, GroupSecurityAssociation, IdType, Identification, Proposal, SaPolicy,
    Spi,
};
use gikev2::{Entropy, Secret, Transmit};

/// The group that a new member joins.
pub const GROUP_ID: u32 = 1234;
/// The time at which a member checks certificates by default: 2026-07-01 00:00 UTC.
pub const START_UNIX_MS: u64 = 1_782_864_000_000;

/// Returns the pre-shared key of a new member.
pub fn shared_key() -> Secret {
    Secret::from_slice(b"correct horse battery staple 0001")
}

/// A traffic key installed on a simulated member.
pub struct InstalledKey {
    pub association: u16,
    pub material: Vec<u8>,
    pub window_ms: Option<u32>,
    pub activates_at: Instant,
    pub expires_at: Instant,
}

pub struct Member {
    pub name: String,
    /// The member's IKE identity.
    pub identity: Identification,
    /// ID of the group to join.
    pub group: u32,
    /// A group identifier to send instead of the numeric `group` ID.
    pub group_name: Option<Identification>,
    pub address: SocketAddr,
    pub retransmission: RetransmissionPolicy,
    pub unix_seconds: u64,
    pub sender: bool,
    pub acknowledges: bool,
    /// SPIs that the next registration reports as close to their volume limit.
    pub used_traffic_keys: Vec<Spi>,
    /// Whether the member supports getvpn's private attributes. Third-party members do not.
    pub private_extensions: bool,
    /// Whether the member negotiates IKE fragmentation.
    pub fragmentation: bool,
    pub capabilities: Vec<Proposal>,
    /// The IKE proposals that the member offers.
    pub proposals: Vec<IkeProposal>,
    /// The IKE proposal negotiated for the last registration.
    pub proposal: Option<IkeProposal>,
    pub online: bool,
    pub initiator: Option<Initiator>,
    pub receiver: Option<Receiver>,
    pub keys: BTreeMap<Spi, InstalledKey>,
    pub access_list: AccessList,
    pub deactivation_delay: Duration,
    pub sender_ids: Vec<u32>,
    pub registration_id: Option<u64>,
    /// The multicast address on which the member also listens for rekeys.
    pub rekey_group: Option<SocketAddr>,
    /// GWP_SENDER_ID_BITS of the last registration.
    pub sender_id_bits: Option<u16>,
    /// Number of Rekey SAs received in the last registration.
    pub rekey_sas: usize,
    /// The pseudotime in the last message, and the instant at which it was received.
    pub pseudotime: Option<(u64, Instant)>,
    /// Whether the key server closed the IKE SA of the last registration.
    pub ike_sa_closed: bool,
    pub registrations: u32,
    pub rejection: Option<RegistrationRejection>,
    pub excluded: bool,
    /// Whether the member was excluded by a new epoch, and so keeps its traffic keys until it
    /// re-registers.
    pub keeps_traffic_keys: bool,
    /// Whether a key server has confirmed that the member left the group.
    pub has_left: bool,
    /// The Message IDs of the accepted rekeys.
    pub rekeys: Vec<u32>,
    pub duplicate_rekeys: u64,
    /// The sender of the last accepted rekey.
    pub rekeyed_from: Option<SocketAddr>,
    /// The SPIs of the traffic keys in the last registration or rekey.
    pub received_spis: Vec<Spi>,
    /// The errors for all rekeys that the member rejected.
    pub rekey_errors: Vec<RekeyError>,
    pub failures: Vec<initiator::InitiatorError>,
}

impl Member {
    pub fn new(number: u8) -> Self {
        Self::with_number(u16::from(number))
    }

    /// Creates a member from a 16-bit number, for tests with more than 255 members.
    pub fn with_number(number: u16) -> Self {
        let [high, low] = number.to_be_bytes();
        let name = format!("m-{number}.member.getvpn");
        Self {
            identity: Identification::from_fqdn(&name),
            group: GROUP_ID,
            group_name: None,
            name,
            address: SocketAddr::from(([10, 1 + high, low, 2], 848)),
            retransmission: RetransmissionPolicy::default(),
            unix_seconds: START_UNIX_MS / 1_000,
            sender: true,
            acknowledges: true,
            used_traffic_keys: Vec::new(),
            private_extensions: true,
            fragmentation: true,
            capabilities: Vec::new(),
            proposals: IkeProposal::DEFAULT.to_vec(),
            proposal: None,
            online: true,
            initiator: None,
            receiver: None,
            keys: BTreeMap::new(),
            access_list: AccessList::default(),
            deactivation_delay: Duration::ZERO,
            sender_ids: Vec::new(),
            registration_id: None,
            rekey_group: None,
            sender_id_bits: None,
            rekey_sas: 0,
            pseudotime: None,
            ike_sa_closed: false,
            registrations: 0,
            rejection: None,
            excluded: false,
            keeps_traffic_keys: false,
            has_left: false,
            rekeys: Vec::new(),
            duplicate_rekeys: 0,
            rekeyed_from: None,
            received_spis: Vec::new(),
            rekey_errors: Vec::new(),
            failures: Vec::new(),
        }
    }

    /// Returns the parameters of the member's registration request.
    pub fn parameters(&self) -> RegistrationParameters {
        RegistrationParameters {
            group: self
                .group_name
                .clone()
                .unwrap_or_else(|| Identification::from_group_id(self.group)),
            capabilities: self.capabilities.clone(),
            sender_ids: self.sender.then_some(1),
            supports_rekey_acks: self.acknowledges,
            used_traffic_keys: self.used_traffic_keys.clone(),
        }
    }

    /// Starts a registration with the key server at `remote`.
    pub fn register(&mut self, now: Instant, remote: SocketAddr, entropy: &mut dyn Entropy) {
        self.register_with(Credentials::PreSharedKey(shared_key()), now, remote, entropy);
    }

    pub fn register_with(
        &mut self,
        credentials: Credentials,
        now: Instant,
        remote: SocketAddr,
        entropy: &mut dyn Entropy,
    ) {
        let mut config = initiator::Config::new(
            self.identity.clone(),
            credentials,
            vec![IdentityPattern::new(IdType::FQDN, "*.keyserver.getvpn")],
            IkeSaPurpose::Registration(self.parameters()),
        );
        config.retransmission = self.retransmission;
        config.fragmentation = self.fragmentation;
        config.private_extensions = self.private_extensions;
        config.proposals = self.proposals.clone();
        self.rejection = None;
        self.ike_sa_closed = false;
        self.initiator = Some(Initiator::new(config, self.address, remote, now, entropy));
    }

    pub fn handle_datagram(
        &mut self,
        now: Instant,
        datagram: &Transmit,
        entropy: &mut dyn Entropy,
    ) -> Vec<Transmit> {
        let Transmit { local: remote, remote: local, .. } = *datagram;
        if let Some(bytes) = strip_non_esp_marker(local, remote, &datagram.payload)
            && let Some(receiver) = &mut self.receiver
            && receiver.matches_message_spi(bytes)
        {
            let acknowledgement = match receiver.handle_rekey(now, bytes) {
                Ok(RekeyOutcome::Accepted(mut accepted)) => {
                    let acknowledgement = accepted.acknowledgement.take();
                    self.rekeyed_from = Some(remote);
                    self.apply_rekey(now, &accepted);
                    acknowledgement
                }
                Ok(RekeyOutcome::Duplicate { acknowledgement }) => {
                    self.duplicate_rekeys += 1;
                    acknowledgement
                }
                Ok(RekeyOutcome::Incomplete) => None,
                Err(RekeyError::Excluded(_)) => {
                    self.excluded = true;
                    None
                }
                Err(error) => {
                    self.rekey_errors.push(error);
                    None
                }
            };
            let response = |message| {
                let payload = add_non_esp_marker(local, remote, message);
                Transmit { local: self.address, remote, payload }
            };
            return acknowledgement.map(response).into_iter().collect();
        }
        if let Some(initiator) = &mut self.initiator {
            initiator.handle_datagram(
                now,
                self.unix_seconds,
                local,
                remote,
                &datagram.payload,
                entropy,
            );
        }
        self.handle_events(now);
        Vec::new()
    }

    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.initiator.as_mut()?.poll_transmit()
    }

    pub fn handle_timeout(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        if let Some(initiator) = &mut self.initiator {
            initiator.handle_timeout(now, entropy);
        }
        if let Some(receiver) = &mut self.receiver {
            receiver.handle_timeout(now);
        }
        self.keys.retain(|_, key| key.expires_at > now);
        self.handle_events(now);
    }

    pub fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        let boundaries = self
            .keys
            .values()
            .flat_map(|key| [key.activates_at, key.expires_at])
            .filter(|at| *at > now);
        let initiator =
            self.initiator.as_ref().and_then(|it| it.poll_timeout()).map(|(due, _)| due);
        let receiver = self.receiver.as_ref().and_then(|it| it.poll_timeout()).map(|(due, _)| due);
        boundaries.chain(initiator).chain(receiver).min()
    }

    fn handle_events(&mut self, now: Instant) {
        while let Some(event) = self.initiator.as_mut().and_then(Initiator::poll_event) {
            match event {
                initiator::Event::Registered(registration) => self.install(now, *registration),
                initiator::Event::Rejected(rejection) => self.rejection = Some(rejection),
                initiator::Event::RegistrationUnusable(rule) => {
                    self.failures.push(initiator::InitiatorError::InvalidPolicyOrKeys(rule));
                }
                initiator::Event::Failed(error) => self.failures.push(error),
                initiator::Event::Deleted => self.ike_sa_closed = true,
                initiator::Event::Authenticated { .. }
                | initiator::Event::Rekeyed(_)
                | initiator::Event::RekeyUnusable(_) => {}
                initiator::Event::Left => self.has_left = true,
            }
        }
    }

    fn install(&mut self, now: Instant, mut registration: Registration) {
        self.registrations += 1;
        self.proposal = Some(registration.proposal);
        self.excluded = false;
        self.keeps_traffic_keys = false;
        let old_keys = std::mem::take(&mut self.keys);
        self.sender_ids = registration.sender_ids.clone();
        self.registration_id = registration.registration_id;
        let gsa = registration.gsa.clone();
        let group_wide = gsa.group_wide.as_ref();
        self.sender_id_bits = group_wide.and_then(|policy| policy.sender_id_bits);
        let is_rekey_sa = |policy: &&SaPolicy| matches!(policy, SaPolicy::Rekey(_));
        self.rekey_sas = gsa.policies.iter().filter(is_rekey_sa).count();
        let data = std::mem::take(&mut registration.data);
        self.received_spis = data.iter().map(|(spi, _)| *spi).collect();
        self.receiver =
            Receiver::from_registration(now, &mut registration).expect("a usable Rekey SA");
        self.apply_policy(now, &gsa, &data);
        // Keep the old keys until the first new key is active, plus the deactivation delay.
        let first_activation = self.keys.values().map(|key| key.activates_at).min();
        for (spi, mut key) in old_keys {
            if let Some(first_activation) =
                first_activation.filter(|first_activation| *first_activation > now)
            {
                key.expires_at = key.expires_at.min(first_activation + self.deactivation_delay);
                self.keys.entry(spi).or_insert(key);
            }
        }
    }

    fn apply_rekey(&mut self, now: Instant, accepted: &AcceptedRekey) {
        self.rekeys.push(accepted.message_id);
        self.received_spis = accepted.data.iter().map(|(spi, _)| *spi).collect();
        if let Some(gsa) = &accepted.gsa {
            self.apply_policy(now, gsa, &accepted.data);
        }
        let end = now + self.deactivation_delay;
        for (spi, key) in &mut self.keys {
            if accepted.deletes.all_data || accepted.deletes.data.contains(spi) {
                key.expires_at = key.expires_at.min(end);
            }
        }
        if accepted.deletes.excluded {
            self.excluded = true;
            self.keeps_traffic_keys = !accepted.deletes.all_data;
            self.receiver = None;
        }
    }

    fn apply_policy(
        &mut self,
        now: Instant,
        gsa: &GroupSecurityAssociation,
        data: &[(Spi, Secret)],
    ) {
        if let Some(policy) = gsa.rekey_sa_policy() {
            let destination = &policy.destination;
            let address = destination.addresses.start();
            self.rekey_group =
                address.is_multicast().then(|| SocketAddr::new(address, destination.ports.start));
        }
        for policy in &gsa.policies {
            let SaPolicy::Data(policy) = policy else {
                continue;
            };
            let material =
                data.iter().find(|(spi, _)| *spi == policy.spi).expect("a key for each policy");
            let has_attributes =
                [policy.activation_delay_ms.is_some(), policy.association.is_some()];
            assert_eq!(has_attributes, [self.private_extensions; 2]);
            let delay = u64::from(policy.activation_delay_ms.unwrap_or_default());
            let lifetime = u64::from(policy.lifetime_seconds.expect("a lifetime"));
            let key = InstalledKey {
                association: policy.association.unwrap_or_default(),
                material: material.1.as_bytes().to_vec(),
                window_ms: policy.pseudotime_window_ms,
                activates_at: now + Duration::from_millis(delay),
                expires_at: now + Duration::from_secs(lifetime),
            };
            if let Some(previous) = self.keys.insert(policy.spi, key) {
                assert_eq!(
                    previous.material,
                    material.1.as_bytes(),
                    "an SPI never changes its key"
                );
            }
        }
        if let Some(group_wide) = &gsa.group_wide {
            if let Some(milliseconds) = group_wide.pseudotime_ms {
                self.pseudotime = Some((milliseconds, now));
            }
            if let Some(seconds) = group_wide.deactivation_delay_seconds {
                self.deactivation_delay = Duration::from_secs(u64::from(seconds));
            }
            if let Some(list) = &group_wide.access_list {
                self.access_list = list.clone();
            }
        }
    }

    /// Returns the numbers of the SAs that this member encrypts with.
    pub fn associations(&self) -> Vec<u16> {
        let mut numbers: Vec<u16> = self
            .access_list
            .entries
            .iter()
            .filter_map(|entry| match entry.action {
                AccessAction::Permit { association } => Some(association),
                AccessAction::Deny => None,
            })
            .collect();
        numbers.dedup();
        numbers
    }

    /// Returns the SPI that this member sends with, which belongs to the newest active key.
    pub fn outbound_spi(&self, now: Instant, association: u16) -> Option<Spi> {
        self.keys
            .iter()
            .filter(|(_, key)| {
                key.association == association && key.activates_at <= now && key.expires_at > now
            })
            .max_by_key(|(_, key)| key.activates_at)
            .map(|(spi, _)| *spi)
    }

    /// Returns whether this member can decrypt packets with `spi`.
    pub fn can_decrypt(&self, now: Instant, spi: Spi) -> bool {
        self.keys.get(&spi).is_some_and(|key| key.expires_at > now)
    }

    pub fn ip(&self) -> IpAddr {
        self.address.ip()
    }
}
