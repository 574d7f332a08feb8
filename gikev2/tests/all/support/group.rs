//! Helpers for rekey tests: the key server's keys, message builders and registered members.

use std::net::IpAddr;
use std::time::Instant;

use gikev2::Secret;
use gikev2::crypto::aead::AeadAlgorithm;
use gikev2::crypto::signature::{PrivateKey, Signer};
use gikev2::keys::group::RekeySaKeys;
use gikev2::rekey::receiver::{AcceptedRekey, Receiver, RekeyOutcome};
use gikev2::rekey::sender::{self, KeyUpdate, RekeyMessage};
use gikev2::wire::{
    AddressRange, Delete, EncryptionId, GroupSecurityAssociation, ProtocolId, RekeySpi, SaPolicy,
    Spi,
};

use super::{Decision, Pair, grants, member_config, server_config};

/// A fragment size larger than any test message, which disables fragmentation.
pub(crate) const NO_FRAGMENTATION: usize = 65_000;

/// Returns the Ed25519 private key from RFC 8032 §7.1 test 1.
pub(crate) fn ed25519_private_key() -> PrivateKey {
    let der = "302e020100300506032b6570042204209d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60";
    PrivateKey::from_pkcs8(&hex::decode(der).expect("hex")).expect("a key we can use")
}

pub(crate) fn rekey_sa_keys(material: &Secret) -> RekeySaKeys {
    let cipher = AeadAlgorithm::from_id(EncryptionId::AES_GCM_16, Some(256)).expect("a cipher");
    RekeySaKeys::new(cipher, material).expect("the right length")
}

/// Registers a member that expects rekeys signed by `signer`, starting at Message ID `first`.
pub(crate) fn registered_member(signer: &dyn Signer, first: u32) -> (Pair, Receiver) {
    let mut pair = Pair::new(member_config(), server_config());
    let algorithm = signer.algorithm().algorithm_identifier();
    let auth_key = signer.public_key_spki().to_vec();
    pair.decide = Box::new(move |_| {
        let mut grant = grants::with_auth_key(algorithm, auth_key.clone());
        if let Some(SaPolicy::Rekey(policy)) = grant.gsa.policies.first_mut() {
            policy.initial_message_id = Some(first);
        }
        Decision::accept(grant)
    });
    let mut registration = pair.expect_registration();
    let receiver = Receiver::from_registration(pair.now, &mut registration)
        .unwrap_or_else(|error| panic!("{error}"))
        .expect("a group with a Rekey SA");
    (pair, receiver)
}

/// Returns the GSA payload for a rekey with one new data SA.
pub(crate) fn new_data_sa(spi: Spi) -> GroupSecurityAssociation {
    GroupSecurityAssociation {
        policies: vec![SaPolicy::Data(grants::data_policy(spi))],
        group_wide: Some(grants::group_wide(false)),
    }
}

pub(crate) fn delete_data(spi: Spi) -> Delete {
    Delete::Data { protocol: ProtocolId::ESP, spis: vec![spi] }
}

/// Builds the rekey of the reference test vector, which replaces the registered ESP SA with a new
/// one.
pub(crate) fn example_rekey(
    message_id: u32,
    signer: &dyn Signer,
    fragment_size: usize,
) -> Vec<Vec<u8>> {
    let mut gsa = new_data_sa(Spi(0xc0ff_ee02));
    if let Some(SaPolicy::Data(policy)) = gsa.policies.first_mut() {
        policy.destination.addresses = AddressRange::from_address(IpAddr::from([239, 1, 2, 3]));
    }
    let key = grants::sequential_key(0xc0, 36);
    let message = RekeyMessage {
        spi: grants::REKEY_SPI,
        message_id,
        gsa: Some(&gsa),
        keys: KeyUpdate { data: vec![(Spi(0xc0ff_ee02), &key)], ..KeyUpdate::default() },
        deletes: &[delete_data(grants::DATA_SPI)],
        notifies: &[],
    };
    sender::build(&message, &rekey_sa_keys(&grants::rekey_material()), signer, Some(fragment_size))
        .expect("a message")
}

/// Builds an unfragmented rekey with the given content on the first Rekey SA.
pub(crate) fn build_rekey(
    message_id: u32,
    gsa: Option<&GroupSecurityAssociation>,
    keys: KeyUpdate<'_>,
    deletes: &[Delete],
    signer: &dyn Signer,
) -> Vec<u8> {
    let message =
        RekeyMessage { spi: grants::REKEY_SPI, message_id, gsa, keys, deletes, notifies: &[] };
    let mut datagrams =
        sender::build(&message, &rekey_sa_keys(&grants::rekey_material()), signer, None)
            .unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(datagrams.len(), 1);
    datagrams.remove(0)
}

/// Passes `datagrams` to the receiver and asserts that the last one completes an accepted rekey.
pub(crate) fn expect_accepted(
    receiver: &mut Receiver,
    now: Instant,
    datagrams: &[Vec<u8>],
) -> Box<AcceptedRekey> {
    let (last, others) = datagrams.split_last().expect("a datagram");
    for datagram in others {
        match receiver.handle_rekey(now, datagram) {
            Ok(RekeyOutcome::Incomplete) => {}
            other => panic!("{other:?}"),
        }
    }
    match receiver.handle_rekey(now, last) {
        Ok(RekeyOutcome::Accepted(accepted)) => accepted,
        other => panic!("{other:?}"),
    }
}

pub(crate) const SECOND_REKEY_SPI: RekeySpi = RekeySpi(*b"rekeysa3rekeysa4");

/// Builds a rekey with twelve new SAs, split into fragments of at most 600 bytes.
pub(crate) fn fragmented_rekey(message_id: u32) -> Vec<Vec<u8>> {
    let spis: Vec<Spi> = (0..12).map(|index| Spi(0xc0ff_0000 + index)).collect();
    let policies = spis.iter().map(|spi| grants::data_policy(*spi));
    let gsa = GroupSecurityAssociation {
        policies: policies.map(SaPolicy::Data).collect(),
        group_wide: Some(grants::group_wide(false)),
    };
    let key = grants::sequential_key(3, 36);
    let message = RekeyMessage {
        spi: grants::REKEY_SPI,
        message_id,
        gsa: Some(&gsa),
        keys: KeyUpdate {
            data: spis.iter().map(|spi| (*spi, &key)).collect(),
            ..KeyUpdate::default()
        },
        deletes: &[],
        notifies: &[],
    };
    let keys = rekey_sa_keys(&grants::rekey_material());
    sender::build(&message, &keys, &ed25519_private_key(), Some(600)).expect("fragments")
}
