//! Converts a group's policy and keys to GDOI payloads (RFC 6407). GDOI members receive the same
//! traffic keys as G-IKEv2 members.

use crds_base::policy::{
    self, EspEncryption, GdoiPolicy, GdoiSignatureEncoding, GdoiSignatureHash,
};
use gdoi::crypto::{AesKeyLength, DigestEncoding, HashAlgorithm, SignatureFormat, SigningKey};
use gdoi::push::Kek;
use gdoi::wire::{
    AddressPreservation, Direction, Encapsulation, Endpoint, EspTransform, GroupAssociatedPolicy,
    GroupPolicy, KekKeys, KekPolicy, KeyDownload, TekKeys, TekPolicy,
};
use gikev2::Secret;
use gikev2::wire::{RekeySpi, TrafficSelector};

use crate::group_policy::{
    self, GIKEV2_PORT, TrafficKeyEntry, ceil_lifetime_seconds, ceil_seconds_u16,
};
use crate::keying_material;
use crate::log_time::LogTime;
use crate::state::group::Group;
use crate::state::rekey_sa::RekeySa;
use crate::state::signing_key;
use crate::state::spi::RekeySaSpi;
use crate::wire_policy;

/// A GDOI group policy and the matching Key Download payload.
#[derive(Default)]
pub struct GdoiPayloads {
    pub policy: GroupPolicy,
    pub keys: KeyDownload,
}

/// Returns the hash algorithm and encoding that `policy` specifies for rekey signatures.
fn signature_format(policy: &GdoiPolicy) -> SignatureFormat {
    SignatureFormat {
        hash: match policy.signature_hash {
            GdoiSignatureHash::Sha256 => HashAlgorithm::Sha256,
            GdoiSignatureHash::Sha1 => HashAlgorithm::Sha1,
        },
        encoding: match policy.signature_encoding {
            GdoiSignatureEncoding::DigestInfo => DigestEncoding::DigestInfo,
            GdoiSignatureEncoding::BareHash => DigestEncoding::BareHash,
        },
    }
}

fn to_gdoi_esp_transform(encryption: EspEncryption) -> EspTransform {
    use AesKeyLength::{Aes128, Aes256};
    use HashAlgorithm::{Sha1, Sha256};
    match encryption {
        // GDOI defines no transform for ChaCha20-Poly1305, so a GDOI group never uses that cipher.
        // The transform returned for it is only a placeholder.
        EspEncryption::Aes256Gcm
        | EspEncryption::Aes256GcmPairs
        | EspEncryption::ChaCha20Poly1305 => EspTransform::AesGcm(Aes256),
        EspEncryption::Aes128Gcm => EspTransform::AesGcm(Aes128),
        EspEncryption::Aes256CbcSha256 => EspTransform::AesCbc(Aes256, Sha256),
        EspEncryption::Aes128CbcSha256 => EspTransform::AesCbc(Aes128, Sha256),
        EspEncryption::Aes256CbcSha1 => EspTransform::AesCbc(Aes256, Sha1),
        EspEncryption::Aes128CbcSha1 => EspTransform::AesCbc(Aes128, Sha1),
    }
}

/// Returns the signer for GDOI rekeys under `policy`, or `None` if `key` is not an RSA key.
pub fn load_rekey_signer(key: &signing_key::SigningKey, policy: &GdoiPolicy) -> Option<SigningKey> {
    SigningKey::from_der(key.private_key.as_bytes(), signature_format(policy)).ok()
}

/// Derives the SPI of the GDOI KEK from the SPI of the G-IKEv2 Rekey SA.
///
/// The two SPIs must differ. GDOI routers also receive multicast G-IKEv2 rekeys, and must not
/// mistake them for GDOI rekeys.
pub fn derive_kek_spi(spi: RekeySaSpi) -> RekeySpi {
    RekeySpi(spi.0.map(|byte| !byte))
}

/// Returns the GDOI KEK that is paired with a Rekey SA, if any.
pub fn extract_kek(sa: &RekeySa) -> Option<Kek> {
    let bytes = keying_material::extract_gdoi_keks(&sa.keying_material).next()?;
    Kek::new(derive_kek_spi(sa.spi), &Secret::from_slice(bytes))
}

impl GdoiPayloads {
    /// Adds the GDOI KEK, its policy and the public key for verifying rekeys.
    pub fn add_kek(
        &mut self,
        group: &policy::GroupPolicy,
        sa: &RekeySa,
        signing_key: &signing_key::SigningKey,
        time: LogTime,
    ) -> Option<()> {
        let gdoi = group.registration.gdoi.as_ref()?;
        let signer = load_rekey_signer(signing_key, gdoi)?;
        let (address, port) = group_policy::rekey_destination(group);
        let family = if address.is_ipv4() { 4 } else { 6 };
        self.policy.kek = Some(KekPolicy {
            // Leave the source address unspecified, because it changes after a failover.
            source: Endpoint::from_single_address(
                wire_policy::unspecified_address(family),
                GIKEV2_PORT,
            ),
            destination: Endpoint::from_single_address(address, port),
            spi: derive_kek_spi(sa.spi),
            key_length: AesKeyLength::Aes256,
            lifetime_seconds: ceil_lifetime_seconds(sa.ends.millis_since(time)),
            signature_hash: signer.signature_format().hash,
            signature_key_bits: u16::try_from(signer.signature_length() * 8).ok(),
            ack_requested: gdoi.acknowledgements,
            ignored_attributes: Vec::new(),
        });
        self.keys.kek = Some(KekKeys {
            spi: derive_kek_spi(sa.spi),
            iv_and_key: Secret::from_slice(
                keying_material::extract_gdoi_keks(&sa.keying_material).next()?,
            ),
            signature_key: Some(signing_key.public_key.clone()),
        });
        Some(())
    }

    /// Adds a traffic key.
    pub fn add_tek(
        &mut self,
        entry: &TrafficKeyEntry<'_>,
        direction: policy::Direction,
        time: LogTime,
    ) {
        let policy = &entry.association.policy;
        let (source, destination) = wire_policy::build_traffic_selectors(policy, entry.family);
        let endpoint = |selector: &TrafficSelector| Endpoint {
            addresses: selector.addresses,
            port: Some(selector.ports.start)
                .filter(|port| *port == selector.ports.end)
                .unwrap_or(0),
        };
        let transform = to_gdoi_esp_transform(policy.encryption);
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
            lifetime_seconds: ceil_lifetime_seconds(entry.key.expires_at().millis_since(time)),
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

    /// Sets the delays after which senders switch to new keys and old keys are removed.
    pub fn set_key_rollover_delays(&mut self, activation_ms: u32, deactivation_ms: u32) {
        self.policy.group_wide = Some(GroupAssociatedPolicy {
            activation_delay_seconds: Some(ceil_seconds_u16(activation_ms)),
            deactivation_delay_seconds: Some(ceil_seconds_u16(deactivation_ms)),
            sender_ids: None,
        });
    }
}

/// Builds the policy and keys, without Sender-IDs, for a GDOI member that registers at `time`.
/// Returns `None` if the group has no KEK yet, or the keys of an SA have expired.
pub fn build_registration_payloads(group: &Group, time: LogTime) -> Option<GdoiPayloads> {
    let sa = group.rekey_sa.as_ref()?;
    let signing_key = group.signing_key.as_ref()?;
    if !group_policy::has_key_for_every_sa(&group.associations, time) {
        return None;
    }
    let policy = &group.policy;
    let mut payloads = GdoiPayloads::default();
    payloads.add_kek(policy, sa, signing_key, time)?;
    for entry in group_policy::current_and_staged_keys(&group.associations, time) {
        payloads.add_tek(&entry, policy.direction, time);
    }
    payloads.set_key_rollover_delays(policy.activation_delay_ms, policy.deactivation_delay_ms);
    Some(payloads)
}
