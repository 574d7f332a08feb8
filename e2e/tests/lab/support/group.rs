//! Test fixtures for a group with one Rekey SA and one data SA, and for a rekey of that group.

use gikev2::Secret;
use gikev2::crypto::aead::AeadAlgorithm;
use gikev2::crypto::signature::Signer;
use gikev2::keys::group::RekeySaKeys;
use gikev2::rekey::sender::{self, KeyUpdate, RekeyMessage};
use gikev2::wire::{
    AddressRange, DataSaPolicy, Delete, EncryptionId, GroupSecurityAssociation, GroupWidePolicy,
    ProtocolId, RekeySpi, SaPolicy, SequenceNumbersId, Spi, TrafficSelector, Transform,
};

/// SPI of the Rekey SA.
pub(crate) const REKEY_SPI: RekeySpi = RekeySpi(*b"REKEYSA1REKEYSA2");
/// SPI of the data SA that the rekey deletes.
pub(crate) const OLD_SPI: Spi = Spi(0xc0ff_ee01);
pub(crate) const NEW_SPI: Spi = Spi(0xc0ff_ee02);
/// Message ID of the rekey.
pub(crate) const MESSAGE_ID: u32 = 7;

/// Returns `length` bytes that count up from `first`.
fn sequential_bytes(first: u8, length: u8) -> Vec<u8> {
    (0..length).map(|step| first.wrapping_add(step)).collect()
}

/// Returns the keying material of the Rekey SA: GSK_e (a 32-byte key and a 4-byte salt), followed
/// by GSK_w.
pub(crate) fn rekey_material() -> Vec<u8> {
    sequential_bytes(0, 68)
}

/// Returns the key and salt of a data SA.
pub(crate) fn data_material() -> Vec<u8> {
    sequential_bytes(0x80, 36)
}

/// Returns the policy of an AES-GCM-256 ESP SA that covers all IPv4 traffic.
pub(crate) fn data_policy(spi: Spi) -> SaPolicy {
    let everything = || TrafficSelector::from_addresses(AddressRange::ANY_V4);
    let transforms = vec![
        Transform::new_encryption(EncryptionId::AES_GCM_16, Some(256)),
        Transform::new_sequence_numbers(SequenceNumbersId::UNSPECIFIED_32),
    ];
    let mut policy = DataSaPolicy::new_esp(spi, everything(), everything(), transforms);
    policy.lifetime_seconds = Some(3600);
    SaPolicy::Data(policy)
}

/// Builds the GSA_REKEY datagrams that replace [`OLD_SPI`] with [`NEW_SPI`].
pub(crate) fn build_rekey(signer: &dyn Signer, fragment_size: usize) -> Vec<Vec<u8>> {
    let gsa = GroupSecurityAssociation {
        policies: vec![data_policy(NEW_SPI)],
        group_wide: Some(GroupWidePolicy {
            activation_delay_seconds: Some(10),
            ..GroupWidePolicy::default()
        }),
    };
    let key = Secret::new(data_material());
    let message = RekeyMessage {
        spi: REKEY_SPI,
        message_id: MESSAGE_ID,
        gsa: Some(&gsa),
        keys: KeyUpdate { data: vec![(NEW_SPI, &key)], ..KeyUpdate::default() },
        deletes: &[Delete::Data { protocol: ProtocolId::ESP, spis: vec![OLD_SPI] }],
        notifies: &[],
    };
    let cipher = AeadAlgorithm::from_id(EncryptionId::AES_GCM_16, Some(256)).expect("a cipher");
    let keys = RekeySaKeys::new(cipher, &Secret::new(rekey_material())).expect("the right length");
    sender::build(&message, &keys, signer, Some(fragment_size)).expect("a message")
}
