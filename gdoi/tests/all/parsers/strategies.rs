//! Proptest strategies for every payload type.

use gdoi::crypto::{AesKeyLength, HashAlgorithm};
use gdoi::wire::{
    AddressPreservation, Cookies, Delete, Direction, Encapsulation, Endpoint, EspTransform,
    GroupAssociatedPolicy, GroupPolicy, KekKeys, KekPolicy, KeyDownload, Notification, NotifyType,
    Phase1Offer, Phase1Proposal, SenderIds, TekKeys, TekPolicy,
};
use gikev2::Secret;
use gikev2::wire::{AddressRange, IdType, Identification, IkeSpi, RekeySpi, Spi};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

use super::AnyPayload;

fn offer() -> impl Strategy<Value = Phase1Offer> {
    let proposal =
        (any::<u8>(), any::<u8>(), vec(any::<u8>(), 0..9), vec(vec(any::<u8>(), 0..50), 1..4))
            .prop_map(|(number, protocol, spi, transforms)| Phase1Proposal {
                number,
                protocol,
                spi,
                transforms,
            });
    (any::<u32>(), any::<u32>(), vec(proposal, 1..3))
        .prop_map(|(doi, situation, proposals)| Phase1Offer { doi, situation, proposals })
}

fn endpoint() -> impl Strategy<Value = Endpoint> {
    let v4 = (any::<u32>(), any::<u32>(), 0..33_u32).prop_map(|(one, other, hosts)| {
        // Generate a range, a subnet or a single address.
        let mask = u32::try_from((1_u64 << hosts) - 1).expect("at most 32 bits");
        let (first, last) = match one % 3 {
            0 => (one.min(other), one.max(other)),
            1 => (one & !mask, one | mask),
            _ => (one, one),
        };
        AddressRange::V4(first.into(), last.into())
    });
    let v6 = (any::<u128>(), any::<u128>())
        .prop_map(|(one, other)| AddressRange::V6(one.min(other).into(), one.max(other).into()));
    (prop_oneof![v4, v6], any::<u16>()).prop_map(|(addresses, port)| Endpoint { addresses, port })
}

fn key_length() -> impl Strategy<Value = AesKeyLength> {
    prop_oneof![Just(AesKeyLength::Aes128), Just(AesKeyLength::Aes256)]
}

fn hash() -> impl Strategy<Value = HashAlgorithm> {
    prop_oneof![Just(HashAlgorithm::Sha1), Just(HashAlgorithm::Sha256)]
}

fn kek_policy() -> impl Strategy<Value = KekPolicy> {
    (
        (endpoint(), endpoint(), any::<[u8; 16]>()),
        (key_length(), any::<u32>(), hash()),
        (option::of(any::<u16>()), any::<bool>()),
    )
        .prop_map(
            |(
                (source, destination, spi),
                (key_length, lifetime_seconds, signature_hash),
                (signature_key_bits, ack_requested),
            )| KekPolicy {
                source,
                destination,
                spi: RekeySpi(spi),
                key_length,
                lifetime_seconds,
                signature_hash,
                signature_key_bits,
                ack_requested,
                ignored_attributes: Vec::new(),
            },
        )
}

fn tek_policy() -> impl Strategy<Value = TekPolicy> {
    let transform = prop_oneof![
        key_length().prop_map(EspTransform::AesGcm),
        (key_length(), hash()).prop_map(|(length, hash)| EspTransform::AesCbc(length, hash)),
    ];
    let encapsulation = prop_oneof![Just(Encapsulation::Tunnel), Just(Encapsulation::Transport)];
    let preservation = prop_oneof![
        Just(AddressPreservation::None),
        Just(AddressPreservation::Source),
        Just(AddressPreservation::Destination),
        Just(AddressPreservation::Both),
    ];
    let direction =
        prop_oneof![Just(Direction::Send), Just(Direction::Receive), Just(Direction::Both)];
    (
        (any::<u8>(), endpoint(), endpoint()),
        (transform, encapsulation, preservation, direction),
        (any::<u32>(), option::of(any::<u32>())),
    )
        .prop_map(
            |(
                (protocol, source, destination),
                (transform, encapsulation, address_preservation, direction),
                (lifetime_seconds, lifetime_kilobytes),
            )| TekPolicy {
                // Placeholder: `policy` assigns a unique SPI to each TEK.
                spi: Spi(0),
                protocol,
                source,
                destination,
                transform,
                encapsulation,
                address_preservation,
                direction,
                lifetime_seconds,
                lifetime_kilobytes,
            },
        )
}

fn group_wide() -> impl Strategy<Value = GroupAssociatedPolicy> {
    let short = || option::of(any::<u16>());
    (short(), short(), short()).prop_map(|(activation, deactivation, sender_ids)| {
        GroupAssociatedPolicy {
            activation_delay_seconds: activation,
            deactivation_delay_seconds: deactivation,
            sender_ids,
        }
    })
}

fn policy() -> impl Strategy<Value = GroupPolicy> {
    (option::of(kek_policy()), option::of(group_wide()), vec(tek_policy(), 1..4)).prop_map(
        |(kek, group_wide, mut teks)| {
            for (number, tek) in (256..).zip(&mut teks) {
                tek.spi = Spi(number);
            }
            GroupPolicy { kek, group_wide, teks }
        },
    )
}

fn secret() -> impl Strategy<Value = Vec<u8>> {
    vec(any::<u8>(), 0..60)
}

fn keys() -> impl Strategy<Value = KeyDownload> {
    let kek = (any::<[u8; 16]>(), secret(), option::of(secret()));
    let tek = (any::<u32>(), secret(), option::of(secret()));
    let sender_ids = (1_u8..=32, vec(any::<u32>(), 0..4));
    (option::of(kek), vec(tek, 0..4), option::of(sender_ids)).prop_map(|(kek, teks, sender_ids)| {
        KeyDownload {
            kek: kek.map(|(spi, iv_and_key, signature_key)| KekKeys {
                spi: RekeySpi(spi),
                iv_and_key: Secret::new(iv_and_key),
                signature_key,
            }),
            teks: teks
                .into_iter()
                .map(|(spi, encryption, integrity)| TekKeys {
                    spi: Spi(spi),
                    encryption: Secret::new(encryption),
                    integrity: integrity.map(Secret::new),
                })
                .collect(),
            sender_ids: sender_ids.map(|(bits, values)| SenderIds {
                bits,
                values: values.into_iter().map(|it| it >> (32 - bits)).collect(),
            }),
        }
    })
}

fn delete() -> impl Strategy<Value = Delete> {
    let half = || any::<[u8; 8]>().prop_map(IkeSpi);
    let cookies =
        (half(), half()).prop_map(|(initiator, responder)| Cookies { initiator, responder });
    prop_oneof![
        vec(any::<[u8; 16]>().prop_map(RekeySpi), 1..4).prop_map(Delete::Keks),
        vec(any::<u32>().prop_map(Spi), 1..4).prop_map(Delete::Teks),
        vec(cookies, 1..4).prop_map(Delete::Associations),
    ]
}

fn notification() -> impl Strategy<Value = Notification> {
    let bytes = || vec(any::<u8>(), 0..20);
    (any::<u32>(), any::<u8>(), any::<u16>(), bytes(), bytes()).prop_map(
        |(doi, protocol, notify_type, spi, data)| Notification {
            doi,
            protocol,
            spi,
            notify_type: NotifyType(notify_type),
            data,
        },
    )
}

fn identification() -> impl Strategy<Value = Identification> {
    prop_oneof![
        any::<[u8; 4]>().prop_map(|address| Identification::from_ip_address(address.into())),
        any::<[u8; 16]>().prop_map(|address| Identification::new(IdType::IPV6_ADDRESS, &address)),
        vec(any::<u8>(), 1..40).prop_map(|data| Identification::from_key_id(&data)),
    ]
}

pub(super) fn any_payload() -> impl Strategy<Value = AnyPayload> {
    prop_oneof![
        offer().prop_map(AnyPayload::Offer),
        policy().prop_map(AnyPayload::Policy),
        keys().prop_map(AnyPayload::Keys),
        delete().prop_map(AnyPayload::Delete),
        notification().prop_map(AnyPayload::Notification),
        identification().prop_map(AnyPayload::Identification),
        group_wide().prop_map(AnyPayload::GroupWide),
    ]
}
