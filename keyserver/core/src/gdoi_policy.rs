//! What members that speak GDOI are told of a group: the same keys as the others, in the words of RFC 6407.

use crds::policy::{self, EspEncryption, GdoiPolicy, GdoiSignatureEncoding, GdoiSignatureHash};
use gdoi::crypto::{AesKeyLength, Encoding, HashAlgorithm, SignatureForm, SigningKey};
use gdoi::push::Kek;
use gdoi::wire::{
    AddressPreservation, Direction, Encapsulation, Endpoint, EspTransform, GroupAssociatedPolicy,
    GroupPolicy, KekKeys, KekPolicy, KeyDownload, TekKeys, TekPolicy,
};
use gikev2::Secret;
use gikev2::wire::{RekeySpi, TrafficSelector};

use crate::group_policy::{self, KeyOfGroup, PORT, seconds_up, short_seconds};
use crate::keying_material;
use crate::log_time::LogTime;
use crate::policy_terms;
use crate::state::group::Group;
use crate::state::rekey_sa::RekeySa;
use crate::state::signing_key;
use crate::state::spi::RekeySaSpi;

/// Policy and keys that belong together.
#[derive(Default)]
pub struct Told {
    pub policy: GroupPolicy,
    pub keys: KeyDownload,
}

/// How rekeys are signed under `policy`.
fn form(policy: &GdoiPolicy) -> SignatureForm {
    SignatureForm {
        hash: match policy.signature_hash {
            GdoiSignatureHash::Sha256 => HashAlgorithm::Sha256,
            GdoiSignatureHash::Sha1 => HashAlgorithm::Sha1,
        },
        encoding: match policy.signature_encoding {
            GdoiSignatureEncoding::DigestInfo => Encoding::DigestInfo,
            GdoiSignatureEncoding::BareHash => Encoding::BareHash,
        },
    }
}

fn transform(encryption: EspEncryption) -> EspTransform {
    use AesKeyLength::{Aes128, Aes256};
    use HashAlgorithm::{Sha1, Sha256};
    match encryption {
        // No policy has the second: GDOI has no word for it.
        EspEncryption::Aes256Gcm | EspEncryption::ChaCha20Poly1305 => EspTransform::AesGcm(Aes256),
        EspEncryption::Aes128Gcm => EspTransform::AesGcm(Aes128),
        EspEncryption::Aes256CbcSha256 => EspTransform::AesCbc(Aes256, Sha256),
        EspEncryption::Aes128CbcSha256 => EspTransform::AesCbc(Aes128, Sha256),
        EspEncryption::Aes256CbcSha1 => EspTransform::AesCbc(Aes256, Sha1),
        EspEncryption::Aes128CbcSha1 => EspTransform::AesCbc(Aes128, Sha1),
    }
}

/// The key that signs rekeys under `policy`; `None` when it is no RSA key.
pub fn signer(key: &signing_key::SigningKey, policy: &GdoiPolicy) -> Option<SigningKey> {
    SigningKey::from_der(key.private_key.as_bytes(), form(policy)).ok()
}

/// The SPI of the KEK that goes with a Rekey SA. It is another one: by multicast routers also hear what G-IKEv2 sends, and
/// must not take that for a message under their KEK.
pub fn kek_spi(spi: RekeySaSpi) -> RekeySpi {
    RekeySpi(spi.0.map(|octet| !octet))
}

/// The KEK that goes with a Rekey SA, if it has one.
pub fn kek(sa: &RekeySa) -> Option<Kek> {
    let octets = keying_material::keks(&sa.keying_material).next()?;
    Kek::new(kek_spi(sa.spi), &Secret::from_slice(octets))
}

impl Told {
    /// Adds a KEK, as the policy `group` has it: that of the Rekey SA `sa`, and the key that signs its messages.
    pub fn add_kek(
        &mut self,
        group: &policy::GroupPolicy,
        sa: &RekeySa,
        signing_key: &signing_key::SigningKey,
        time: LogTime,
    ) -> Option<()> {
        let gdoi = group.registration.gdoi.as_ref()?;
        let signer = signer(signing_key, gdoi)?;
        let (address, port) = group_policy::rekey_destination(group);
        let family = if address.is_ipv4() { 4 } else { 6 };
        self.policy.kek = Some(KekPolicy {
            // After a fail-over it is another one.
            source: Endpoint::single(policy_terms::unspecified(family), PORT),
            destination: Endpoint::single(address, port),
            spi: kek_spi(sa.spi),
            key_length: AesKeyLength::Aes256,
            lifetime_seconds: seconds_up(sa.ends.millis_since(time)),
            signature_hash: signer.form().hash,
            signature_key_bits: u16::try_from(signer.signature_length() * 8).ok(),
            acknowledged: gdoi.acknowledgements,
            ignored: Vec::new(),
        });
        self.keys.kek = Some(KekKeys {
            spi: kek_spi(sa.spi),
            iv_and_key: Secret::from_slice(keying_material::keks(&sa.keying_material).next()?),
            signature_key: Some(signing_key.public_key.clone()),
        });
        Some(())
    }

    /// Adds a traffic key.
    pub fn add_tek(&mut self, entry: &KeyOfGroup<'_>, direction: policy::Direction, time: LogTime) {
        let policy = &entry.association.policy;
        let (source, destination) = policy_terms::selectors(policy, entry.family);
        let endpoint = |selector: &TrafficSelector| Endpoint {
            addresses: selector.addresses,
            port: Some(selector.ports.start)
                .filter(|port| *port == selector.ports.end)
                .unwrap_or(0),
        };
        let transform = transform(policy.encryption);
        self.policy.teks.push(TekPolicy {
            spi: entry.key.spi.into(),
            protocol: source.protocol,
            source: endpoint(&source),
            destination: endpoint(&destination),
            transform,
            encapsulation: Encapsulation::Tunnel,
            address_preservation: AddressPreservation::Both,
            direction: match direction {
                policy::Direction::Both => Direction::Both,
                policy::Direction::ReceiveOnly => Direction::Receive,
            },
            lifetime_seconds: seconds_up(entry.key.gone().millis_since(time)),
            lifetime_kilobytes: None,
        });
        let material = entry.key.keying_material.as_bytes();
        let (length, _) = transform.key_lengths();
        let (encryption, integrity) = material.split_at(length.min(material.len()));
        self.keys.teks.push(TekKeys {
            spi: entry.key.spi.into(),
            encryption: Secret::from_slice(encryption),
            integrity: (!integrity.is_empty()).then(|| Secret::from_slice(integrity)),
        });
    }

    /// Says when senders go over to new keys, and when old ones are removed.
    pub fn set_delays(&mut self, activation_ms: u32, deactivation_ms: u32) {
        self.policy.group_wide = Some(GroupAssociatedPolicy {
            activation_delay_seconds: Some(short_seconds(activation_ms)),
            deactivation_delay_seconds: Some(short_seconds(deactivation_ms)),
            sender_ids: None,
        });
    }
}

/// What a member gets that registers at `time`, apart from Sender-IDs; `None` while the group has no KEK.
pub fn registration(group: &Group, time: LogTime) -> Option<Told> {
    let (sa, signing_key) = (group.rekey_sa.as_ref()?, group.signing_key.as_ref()?);
    let policy = &group.policy;
    let mut told = Told::default();
    told.add_kek(policy, sa, signing_key, time)?;
    for entry in group_policy::current_and_staged(&group.associations, time) {
        told.add_tek(&entry, policy.direction, time);
    }
    told.set_delays(policy.activation_delay_ms, policy.deactivation_delay_ms);
    Some(told)
}
