//! A group: its policy, its keys, and the key that signs its rekeys.

use std::sync::LazyLock;

use gdoi::crypto::{AesKeyLength, Encoding, HashAlgorithm, SignatureForm, SigningKey};
use gdoi::push::Kek;
use gdoi::wire::{
    AddressPreservation, Direction, Encapsulation, Endpoint, EspTransform, GroupAssociatedPolicy,
    GroupPolicy, KekKeys, KekPolicy, KeyDownload, SenderIds, TekKeys, TekPolicy,
};
use gikev2::Secret;
use gikev2::wire::{AddressRange, RekeySpi, Spi};

pub const KEK: RekeySpi = RekeySpi([7; 16]);
pub const TEK: Spi = Spi(0x1234_5678);

/// The values of `tests/known_answers/derive.py`.
pub fn known(name: &str) -> Vec<u8> {
    include_str!("../../../../gdoi/tests/known_answers/values.txt")
        .lines()
        .filter_map(|line| line.split_once(" = "))
        .find(|(found, _)| *found == name)
        .map(|(_, value)| hex::decode(value).expect("hexadecimal"))
        .unwrap_or_else(|| panic!("no {name}"))
}

pub fn signing_key(hash: HashAlgorithm, encoding: Encoding) -> SigningKey {
    let form = SignatureForm { hash, encoding };
    SigningKey::from_der(&known("signing key"), form).expect("an RSA key")
}

/// DER of the key that verifies.
static SIGNATURE_KEY: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let key = signing_key(HashAlgorithm::Sha256, Encoding::DigestInfo);
    key.public_key_spki().to_vec()
});

pub fn kek_policy(spi: RekeySpi, signature_hash: HashAlgorithm) -> KekPolicy {
    let end = |address: [u8; 4]| Endpoint::single(address.into(), 848);
    KekPolicy {
        source: end([172, 20, 0, 2]),
        destination: end([239, 192, 1, 1]),
        spi,
        key_length: AesKeyLength::Aes256,
        lifetime_seconds: 86_400,
        signature_hash,
        signature_key_bits: Some(2048),
        acknowledged: true,
        ignored: Vec::new(),
    }
}

/// IV and key of a KEK.
fn iv_and_key(spi: RekeySpi) -> Secret {
    Secret::new([&spi.0[..], &[0x5a; 32]].concat())
}

pub fn kek(spi: RekeySpi) -> Kek {
    Kek::new(spi, &iv_and_key(spi)).expect("the right length")
}

pub fn kek_keys(spi: RekeySpi, with_signature_key: bool) -> KekKeys {
    KekKeys {
        spi,
        iv_and_key: iv_and_key(spi),
        signature_key: with_signature_key.then(|| SIGNATURE_KEY.clone()),
    }
}

pub fn tek_policy(spi: Spi) -> TekPolicy {
    let network = |first: [u8; 4], last: [u8; 4]| Endpoint {
        addresses: AddressRange::V4(first.into(), last.into()),
        port: 0,
    };
    TekPolicy {
        spi,
        protocol: 0,
        source: network([10, 1, 0, 0], [10, 1, 255, 255]),
        destination: network([10, 2, 0, 0], [10, 2, 255, 255]),
        transform: EspTransform::AesGcm(AesKeyLength::Aes256),
        encapsulation: Encapsulation::Tunnel,
        address_preservation: AddressPreservation::Both,
        direction: Direction::Both,
        lifetime_seconds: 3600,
        lifetime_kilobytes: None,
    }
}

pub fn tek_keys(spi: Spi) -> TekKeys {
    TekKeys {
        spi,
        encryption: Secret::new([&spi.0.to_be_bytes()[..], &[0xa5; 32]].concat()),
        integrity: None,
    }
}

pub fn policy() -> GroupPolicy {
    GroupPolicy {
        kek: Some(kek_policy(KEK, HashAlgorithm::Sha256)),
        group_wide: Some(GroupAssociatedPolicy {
            activation_delay_seconds: Some(2),
            deactivation_delay_seconds: Some(5),
            sender_ids: None,
        }),
        teks: vec![tek_policy(TEK)],
    }
}

pub fn keys() -> KeyDownload {
    KeyDownload {
        kek: Some(kek_keys(KEK, true)),
        teks: vec![tek_keys(TEK)],
        sender_ids: Some(SenderIds {
            bits: 16,
            values: vec![7],
        }),
    }
}
