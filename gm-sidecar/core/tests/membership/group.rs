//! A fake key server's group state: scheduled TEKs and one Rekey SA.

use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use gikev2::Secret;
use gikev2::crypto::aead::AeadAlgorithm;
use gikev2::crypto::signature::{PrivateKey, Signer};
use gikev2::keys::group::RekeySaKeys;
use gikev2::rekey::sender::{KeyUpdate, NewRekeySaKey, RekeyMessage, build};
use gikev2::responder::{
    InbandRekey, RegistrationResponse, RegistrationResponseKeys, RekeySaKeyMaterial,
    RekeySaSpiAndKey,
};
use gikev2::wire::{
    AccessAction, AccessEntry, AccessList, AddressRange, DataSaPolicy, Delete, Direction,
    Encapsulation, EncryptionId, GroupSecurityAssociation, GroupWidePolicy, KeyWrapId, PortRange,
    RekeySaPolicy, RekeySpi, SaPolicy, SequenceNumbersId, Spi, TrafficSelector, Transform,
};

/// The private key of RFC 8410 §10.3.
const SIGNING_KEY: &str = "302e020100300506032b657004220420\
                           d4ee72dbf913584ad5b6d8f1f769f8ad3afe7c28cbf1d4fbe097a88f44755842";

/// Maximum size of a rekey datagram in bytes.
const FRAGMENT_SIZE: usize = 1280;

pub(crate) struct Tek {
    pub(crate) spi: u32,
    pub(crate) activation: Instant,
    pub(crate) end: Instant,
    pub(crate) encryption: Transform,
    pub(crate) numbers: SequenceNumbersId,
    pub(crate) key: u8,
    pub(crate) association: u16,
    pub(crate) window_ms: Option<u32>,
    /// The key's volume limit per member.
    pub(crate) kilobytes: Option<u64>,
    /// The /16 network that the key's selectors match. `None` matches all addresses.
    pub(crate) network: Option<[u8; 4]>,
}

pub(crate) struct Group {
    pub(crate) id: u32,
    pub(crate) start: Instant,
    pub(crate) teks: Vec<Tek>,
    pub(crate) activation_delay: Option<u16>,
    pub(crate) deactivation_delay: u16,
    /// Number of seconds during which a rekey may be retransmitted.
    pub(crate) rekey_span: u16,
    pub(crate) direction: Direction,
    pub(crate) access_list: AccessList,
    pub(crate) sender_id_bits: u16,
    pub(crate) kek_end: Instant,
    /// Whether to act as a third-party key server, which sends no private attributes.
    pub(crate) third_party: bool,
    /// Whether registrations include a Rekey SA.
    pub(crate) has_rekey_sa: bool,
    /// Whether registrations include a Sender-ID.
    pub(crate) grants_sender_ids: bool,
    next_sender_id: u32,
    /// The byte from which the current Rekey SA's SPI is derived.
    pub(crate) rekey_spi: u8,
    /// Message ID of the next rekey.
    pub(crate) message_id: u32,
    signer: PrivateKey,
}

/// Optional contents of a rekey message, in addition to TEKs.
#[derive(Default)]
pub(crate) struct RekeyOptions {
    pub(crate) deletes: Vec<Delete>,
    pub(crate) new_rekey_sa: bool,
}

impl Group {
    pub(crate) fn new(id: u32, now: Instant) -> Self {
        let pkcs8 = hex::decode(SIGNING_KEY.replace(' ', "")).expect("hex");
        Self {
            id,
            start: now,
            teks: Vec::new(),
            activation_delay: None,
            deactivation_delay: 2,
            rekey_span: 60,
            direction: Direction::Both,
            access_list: AccessList { entries: vec![permit([10, 1, 0, 0], 16)] },
            sender_id_bits: 24,
            kek_end: now + Duration::from_secs(86_400),
            third_party: false,
            has_rekey_sa: true,
            grants_sender_ids: true,
            next_sender_id: 0,
            rekey_spi: 1,
            message_id: 0,
            signer: PrivateKey::from_pkcs8(&pkcs8).expect("the RFC's example key"),
        }
    }

    /// Adds an AES-256-GCM TEK that is active for `lifetime` from `activation`.
    pub(crate) fn add_tek(&mut self, spi: u32, activation: Instant, lifetime: Duration) {
        self.teks.push(Tek {
            spi,
            activation,
            end: activation + lifetime,
            encryption: Transform::new_encryption(EncryptionId::AES_GCM_16, Some(256)),
            numbers: SequenceNumbersId::UNSPECIFIED_32,
            key: spi.to_be_bytes()[3],
            association: 1,
            window_ms: None,
            kilobytes: None,
            network: None,
        });
    }

    /// Starts a new epoch: discards all TEKs and restarts Sender-ID allocation.
    pub(crate) fn begin_epoch(&mut self) {
        self.teks.clear();
        self.next_sender_id = 0;
    }

    /// Signs subsequent rekeys with a key that members do not know.
    pub(crate) fn sign_with_another_key(&mut self) {
        let mut pkcs8 = hex::decode(SIGNING_KEY.replace(' ', "")).expect("hex");
        *pkcs8.last_mut().expect("a key") ^= 1;
        self.signer = PrivateKey::from_pkcs8(&pkcs8).expect("any 32 bytes are a key");
    }

    /// Builds the response to a registration at `now`.
    pub(crate) fn grant(&mut self, now: Instant) -> RegistrationResponse {
        let live: Vec<&Tek> = self.teks.iter().filter(|tek| now < tek.end).collect();
        let mut rekey = self.rekey_policy(now, true);
        rekey.initial_message_id = (self.message_id != 0).then_some(self.message_id);
        let mut policies = Vec::new();
        if self.has_rekey_sa {
            policies.push(SaPolicy::Rekey(rekey));
        }
        policies.extend(live.iter().map(|tek| SaPolicy::Data(data_policy(tek, now))));
        let keys = RegistrationResponseKeys {
            rekey: self.has_rekey_sa.then(|| RekeySaSpiAndKey {
                spi: self.rekey_spi(),
                key: RekeySaKeyMaterial::Plain(self.rekey_material()),
            }),
            data: live.iter().map(|tek| (Spi(tek.spi), material(tek))).collect(),
            auth_key: Some(self.signer.public_key_spki().to_vec()),
            sender_ids: self.grants_sender_ids.then_some(self.next_sender_id).into_iter().collect(),
            ..RegistrationResponseKeys::default()
        };
        self.next_sender_id += 1;
        RegistrationResponse { gsa: self.payload(policies, now, true), keys, registration_id: 77 }
    }

    /// Builds the datagrams of a rekey that carries the TEKs in `spis`.
    pub(crate) fn rekey(
        &mut self,
        now: Instant,
        spis: &[u32],
        options: &RekeyOptions,
    ) -> Vec<Vec<u8>> {
        let current_spi = self.rekey_spi();
        let current_keys = self.rekey_keys();
        let message_id = self.message_id;
        self.message_id += 1;
        if options.new_rekey_sa {
            self.rekey_spi += 1;
            self.message_id = 0;
        }
        let selected: Vec<&Tek> = self.teks.iter().filter(|tek| spis.contains(&tek.spi)).collect();
        let mut policies: Vec<SaPolicy> = Vec::new();
        let new_material = self.rekey_material();
        let mut keys = KeyUpdate::default();
        if options.new_rekey_sa {
            policies.push(SaPolicy::Rekey(self.rekey_policy(now, false)));
            keys.rekey = Some((self.rekey_spi(), NewRekeySaKey::Plain(&new_material)));
        }
        policies.extend(selected.iter().map(|tek| SaPolicy::Data(data_policy(tek, now))));
        let materials: Vec<(Spi, Secret)> =
            selected.iter().map(|tek| (Spi(tek.spi), material(tek))).collect();
        keys.data = materials.iter().map(|(spi, key)| (*spi, key)).collect();
        let gsa = self.payload(policies, now, false);
        let has_policy = !gsa.policies.is_empty();
        let message = RekeyMessage {
            spi: current_spi,
            message_id,
            gsa: has_policy.then_some(&gsa),
            keys,
            deletes: &options.deletes,
            notifies: &[],
        };
        build(&message, &current_keys, &self.signer, Some(FRAGMENT_SIZE)).expect("a valid message")
    }

    /// Builds an in-band rekey that carries the TEKs in `spis` and optionally a new Rekey SA.
    pub(crate) fn inband_rekey(
        &mut self,
        now: Instant,
        spis: &[u32],
        new_rekey_sa: bool,
    ) -> InbandRekey {
        if new_rekey_sa {
            self.rekey_spi += 1;
            self.message_id = 0;
        }
        let mut policies: Vec<SaPolicy> = Vec::new();
        if new_rekey_sa {
            policies.push(SaPolicy::Rekey(self.rekey_policy(now, false)));
        }
        let selected = self.teks.iter().filter(|tek| spis.contains(&tek.spi));
        let mut data = Vec::new();
        for tek in selected {
            policies.push(SaPolicy::Data(data_policy(tek, now)));
            data.push((Spi(tek.spi), material(tek)));
        }
        InbandRekey::Keys {
            gsa: self.payload(policies, now, false),
            rekey: new_rekey_sa.then(|| (self.rekey_spi(), self.rekey_material())),
            data,
        }
    }

    fn payload(
        &self,
        policies: Vec<SaPolicy>,
        now: Instant,
        registration: bool,
    ) -> GroupSecurityAssociation {
        let gsa = GroupSecurityAssociation {
            policies,
            group_wide: Some(self.group_wide(now, registration)),
        };
        if !self.third_party {
            return gsa;
        }
        let mut gsa = gsa.without_private_attributes();
        for policy in &mut gsa.policies {
            // Omit the lifetime, as RFC 9838 §4.4.2.2 advises for in-band rekeying.
            if let SaPolicy::Data(policy) = policy
                && !self.has_rekey_sa
            {
                policy.lifetime_seconds = None;
            }
        }
        gsa
    }

    fn rekey_spi(&self) -> RekeySpi {
        let mut bytes = [self.rekey_spi; 16];
        bytes[0] = self.id.to_be_bytes()[3];
        RekeySpi(bytes)
    }

    fn rekey_material(&self) -> Secret {
        Secret::new(vec![self.rekey_spi ^ 0x5a; 68])
    }

    fn rekey_keys(&self) -> RekeySaKeys {
        RekeySaKeys::new(AeadAlgorithm::AesGcm256, &self.rekey_material()).expect("68 bytes")
    }

    fn rekey_policy(&self, now: Instant, registration: bool) -> RekeySaPolicy {
        let mut transforms = vec![
            Transform::new_encryption(EncryptionId::AES_GCM_16, Some(256)),
            Transform::new_key_wrap(KeyWrapId::KW_5649_256),
        ];
        let algorithm = self.signer.algorithm().algorithm_identifier();
        transforms
            .extend(registration.then(|| Transform::new_rekey_signature_authentication(algorithm)));
        RekeySaPolicy {
            spi: self.rekey_spi(),
            source: udp_848([172, 20, 0, 2]),
            destination: udp_848([239, 192, 0, 1]),
            transforms,
            lifetime_seconds: Some(seconds_between(now, self.kek_end)),
            initial_message_id: None,
            next_spis: Vec::new(),
            unknown: Vec::new(),
        }
    }

    pub(crate) fn pseudotime_ms(&self, now: Instant) -> u64 {
        let age = now.saturating_duration_since(self.start).as_millis();
        u64::try_from(age).expect("a short test")
    }

    fn group_wide(&self, now: Instant, registration: bool) -> GroupWidePolicy {
        GroupWidePolicy {
            activation_delay_seconds: self.activation_delay,
            deactivation_delay_seconds: Some(self.deactivation_delay),
            sender_id_bits: registration.then_some(self.sender_id_bits),
            pseudotime_ms: Some(self.pseudotime_ms(now)),
            rekey_span_seconds: Some(self.rekey_span),
            access_list: Some(self.access_list.clone()),
            direction: Some(self.direction),
            policy_revision: Some(3),
            ..GroupWidePolicy::default()
        }
    }
}

/// Returns an entry that encrypts all traffic within a network with association 1.
pub(crate) fn permit(network: [u8; 4], prefix: u8) -> AccessEntry {
    entry(AccessAction::Permit { association: 1 }, network, prefix)
}

/// Returns an entry that leaves all traffic within a network unencrypted.
pub(crate) fn deny(network: [u8; 4], prefix: u8) -> AccessEntry {
    entry(AccessAction::Deny, network, prefix)
}

fn entry(action: AccessAction, network: [u8; 4], prefix: u8) -> AccessEntry {
    let range = range(network, prefix);
    AccessEntry {
        action,
        protocol: 0,
        source: range,
        destination: range,
        source_ports: PortRange::ANY,
        destination_ports: PortRange::ANY,
    }
}

fn range(network: [u8; 4], prefix: u8) -> AddressRange {
    let first = u32::from(Ipv4Addr::from(network));
    let last = first | (u32::MAX >> prefix);
    AddressRange::V4(first.into(), last.into())
}

fn udp_848(address: [u8; 4]) -> TrafficSelector {
    TrafficSelector {
        protocol: 17,
        ports: PortRange::from_port(848),
        addresses: AddressRange::from_address(IpAddr::V4(Ipv4Addr::from(address))),
    }
}

fn data_policy(tek: &Tek, now: Instant) -> DataSaPolicy {
    let range = tek.network.map_or(AddressRange::ANY_V4, |network| range(network, 16));
    let flows = TrafficSelector::from_addresses(range);
    let transforms = vec![tek.encryption.clone(), Transform::new_sequence_numbers(tek.numbers)];
    let mut policy = DataSaPolicy::new_esp(Spi(tek.spi), flows, flows, transforms);
    policy.lifetime_seconds = Some(seconds_between(now, tek.end));
    let delay = tek.activation.saturating_duration_since(now).as_millis();
    policy.activation_delay_ms = u32::try_from(delay).ok();
    policy.association = Some(tek.association);
    policy.encapsulation = Some(Encapsulation::Udp);
    policy.pseudotime_window_ms = tek.window_ms;
    policy.lifetime_kilobytes = tek.kilobytes;
    policy
}

fn material(tek: &Tek) -> Secret {
    Secret::new(vec![tek.key; 36])
}

/// Returns the number of seconds from `now` to `end`, rounded up.
fn seconds_between(now: Instant, end: Instant) -> u32 {
    let milliseconds = end.saturating_duration_since(now).as_millis();
    u32::try_from(milliseconds.div_ceil(1000)).expect("a short test")
}
