//! Tests that a member rejects in-band rekeys that are authentic but invalid.

use crate::Secret;
use crate::initiator;
use crate::keys::wrap;
use crate::wire::{
    AddressRange, Authentication, DataKeyBag, EncryptionId, ExchangeType, GroupSecurityAssociation,
    GroupWidePolicy, KeyBag, KeyDownload, KeyWrapId, MemberKeyBag, Notify, NotifyType, Payload,
    ProtocolId, RekeyKeyBag, RekeySaPolicy, RekeySpi, SaPolicy, Spi, TrafficSelector, Transform,
    WrappedKey,
};

use super::hostile_key_server::{HostileKeyServer, SPI, data_policy, gsa};

const REKEY_SPI: RekeySpi = RekeySpi(*b"REKEYSA1REKEYSA2");

impl HostileKeyServer {
    /// Sends a GSA_INBAND_REKEY with `payloads`, asserts that the response is empty, and returns
    /// the member's event.
    fn send_inband_rekey(&mut self, payloads: &[Payload]) -> Option<initiator::Event> {
        let (_, datagrams) =
            self.sa().seal_request(ExchangeType::GSA_INBAND_REKEY, payloads).expect("a request");
        self.member_messages.clear();
        for datagram in datagrams {
            self.send_to_member(&datagram);
        }
        self.run_until_idle();
        match self.member_messages.as_slice() {
            [(ExchangeType::GSA_INBAND_REKEY, response)] => {
                assert!(response.notifies.is_empty() && response.policy.is_none());
            }
            other => panic!("{} messages", other.len()),
        }
        self.member.poll_event()
    }
}

/// Returns a GSA whose first policy is a Rekey SA.
fn gsa_with_rekey_sa() -> GroupSecurityAssociation {
    let any = TrafficSelector::from_addresses(AddressRange::ANY_V4);
    let mut gsa = gsa();
    let rekey = RekeySaPolicy {
        spi: REKEY_SPI,
        source: any,
        destination: any,
        transforms: vec![
            Transform::new_encryption(EncryptionId::AES_GCM_16, Some(256)),
            Transform::new_key_wrap(KeyWrapId::KW_5649_256),
        ],
        lifetime_seconds: None,
        initial_message_id: None,
        next_spis: Vec::new(),
        unknown: Vec::new(),
    };
    gsa.policies.insert(0, SaPolicy::Rekey(rekey));
    gsa
}

fn rekey_policy(gsa: &mut GroupSecurityAssociation) -> &mut RekeySaPolicy {
    match gsa.policies.first_mut() {
        Some(SaPolicy::Rekey(policy)) => policy,
        other => panic!("{other:?}"),
    }
}

/// A test case's modification of the policy, keys and additional payloads.
type Mutation = fn(&mut GroupSecurityAssociation, &mut KeyDownload, &mut Vec<Payload>);

fn member_bag(bag: MemberKeyBag) -> KeyBag {
    KeyBag::Member(bag)
}

fn rekey_key_bag(keys: &mut KeyDownload) -> &mut RekeyKeyBag {
    match keys.bags.first_mut() {
        Some(KeyBag::Rekey(bag)) => bag,
        other => panic!("{other:?}"),
    }
}

#[test]
fn member_rejects_inband_rekey_with_forbidden_content() {
    const MEMBER_KEY_BAG_ERROR: &str =
        "WRAP_KEY, AUTH_KEY and GM_SENDER_ID are not allowed in GSA_INBAND_REKEY";
    const MULTICAST_ATTRIBUTE_ERROR: &str =
        "multicast rekey attributes are not allowed in GSA_INBAND_REKEY";
    let cases: [(&str, Mutation); 13] = [
        (MEMBER_KEY_BAG_ERROR, |_, keys, _| {
            let mut wrap_key = rekey_key_bag(keys).sa_keys[0].clone();
            wrap_key.key_id = 7;
            keys.bags.push(member_bag(MemberKeyBag {
                wrap_keys: vec![wrap_key],
                ..MemberKeyBag::default()
            }));
        }),
        (MEMBER_KEY_BAG_ERROR, |_, keys, _| {
            keys.bags.push(member_bag(MemberKeyBag {
                auth_key: Some(vec![1; 44]),
                ..MemberKeyBag::default()
            }));
        }),
        (MEMBER_KEY_BAG_ERROR, |_, keys, _| {
            keys.bags
                .push(member_bag(MemberKeyBag { sender_ids: vec![9], ..MemberKeyBag::default() }));
        }),
        (
            "unexpected GWP_SENDER_ID_BITS in a rekey: it is only allowed in a registration",
            |gsa, _, _| {
                gsa.group_wide = Some(GroupWidePolicy {
                    sender_id_bits: Some(24),
                    ..GroupWidePolicy::default()
                });
            },
        ),
        (
            "invalid Rekey SA policy: the GCAUTH transform is required in registrations and forbidden in rekeys",
            |gsa, _, _| {
                let implicit = Transform::new_implicit_rekey_authentication();
                rekey_policy(gsa).transforms.push(implicit);
            },
        ),
        (MULTICAST_ATTRIBUTE_ERROR, |gsa, _, _| {
            rekey_policy(gsa).initial_message_id = Some(3);
        }),
        (MULTICAST_ATTRIBUTE_ERROR, |gsa, _, _| {
            rekey_policy(gsa).next_spis = vec![RekeySpi([9; 16])];
        }),
        (MULTICAST_ATTRIBUTE_ERROR, |gsa, _, _| data_policy(gsa).next_spis = vec![Spi(0x9999)]),
        ("unexpected AUTH payload in GSA_INBAND_REKEY", |_, _, others| {
            let auth = Authentication::SharedKey(vec![0; 32]);
            others.push(Payload::Authentication(auth));
        }),
        (
            "the data SAs are in transport mode, but only tunnel mode is supported",
            |_, _, others| {
                let notify = Notify::without_data(NotifyType::USE_TRANSPORT_MODE);
                others.push(Payload::Notify(notify));
            },
        ),
        ("wrong number of Rekey SA keys: expected exactly one", |_, keys, _| {
            let again = rekey_key_bag(keys).sa_keys[0].clone();
            rekey_key_bag(keys).sa_keys.push(again);
        }),
        ("the Rekey SA's key cannot be unwrapped", |_, keys, _| {
            // Reference an LKH key as the wrapping key, as a multicast rekey would.
            rekey_key_bag(keys).sa_keys[0].kwk_id = 7;
        }),
        ("a data SA's key cannot be unwrapped", |_, keys, _| {
            let other = Secret::new(vec![9; 32]);
            if let Some(KeyBag::Data(bag)) = keys.bags.last_mut() {
                bag.sa_key.encrypted = wrap::wrap(&other, &[5; 36]).expect("a wrapped key");
            }
        }),
    ];
    let mut server = HostileKeyServer::with_registered_member();
    let message = |server: &mut HostileKeyServer, mutate: Mutation| {
        let default = server.sa().schedule.derive_key_wrap_key().expect("GSK_w");
        let wrapped = |key: &[u8]| WrappedKey {
            key_id: 0,
            kwk_id: 0,
            encrypted: wrap::wrap(&default, key).expect("a wrapped key"),
        };
        let mut gsa = gsa_with_rekey_sa();
        let mut others = Vec::new();
        let mut keys = KeyDownload {
            bags: vec![
                KeyBag::Rekey(RekeyKeyBag {
                    spi: REKEY_SPI,
                    sa_keys: vec![wrapped(&[6; 68])],
                    unknown: Vec::new(),
                }),
                KeyBag::Data(DataKeyBag {
                    protocol: ProtocolId::ESP,
                    spi: SPI,
                    sa_key: wrapped(&[5; 36]),
                    unknown: Vec::new(),
                }),
            ],
        };
        mutate(&mut gsa, &mut keys, &mut others);
        let mut payloads = vec![Payload::GroupSecurityAssociation(gsa), Payload::KeyDownload(keys)];
        payloads.append(&mut others);
        payloads
    };
    for (expected, mutate) in cases {
        let payloads = message(&mut server, mutate);
        match server.send_inband_rekey(&payloads) {
            Some(initiator::Event::RekeyUnusable(reason)) => assert_eq!(reason, expected),
            other => panic!("{expected}: {other:?}"),
        }
    }
    let valid = message(&mut server, |_, _, _| {});
    assert!(matches!(
        server.send_inband_rekey(&valid[..1]),
        Some(initiator::Event::RekeyUnusable(
            "the rekey is missing its GSA payload or its KD payload"
        ))
    ));
    assert!(matches!(
        server.send_inband_rekey(&[]),
        Some(initiator::Event::RekeyUnusable("the rekey has neither a GSA nor a Delete payload"))
    ));
    // The IKE SA survived the invalid rekeys, and the unmodified message is accepted.
    match server.send_inband_rekey(&valid) {
        Some(initiator::Event::Rekeyed(rekey)) => {
            assert!(rekey.data == [(SPI, Secret::new(vec![5; 36]))]);
            assert!(rekey.rekey == Some((REKEY_SPI, Secret::new(vec![6; 68]))));
        }
        other => panic!("{other:?}"),
    }
}
