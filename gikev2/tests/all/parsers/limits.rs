//! Tests of size limits. Parsers must reject oversized input before copying it, and writers must
//! fail instead of truncating.

use gikev2::wire::id::MAX_IDENTIFICATION_LEN;
use gikev2::wire::payload::MAX_PAYLOADS;
use gikev2::wire::sa::{MAX_PROPOSALS, MAX_TRANSFORMS};
use gikev2::wire::*;

fn too_long(payload: Payload) -> bool {
    matches!(PayloadChain::write(&[payload]), Err(WriteError::TooLong { .. }))
}

fn wrapped_key(key_id: u32) -> WrappedKey {
    WrappedKey { key_id, kwk_id: 1, encrypted: vec![0; 40] }
}

#[test]
fn length_overflow_is_an_error() {
    let bytes = vec![0; 70_000];
    assert!(too_long(Payload::VendorId(VendorId(bytes.clone()))));
    assert!(too_long(Payload::Certificate(Certificate::from_x509_der(&bytes))));
    assert!(too_long(Payload::GroupIdentification(Identification::from_key_id(
        &bytes[..=MAX_IDENTIFICATION_LEN]
    ))));
    assert!(too_long(Payload::Authentication(Authentication::Signature {
        algorithm_identifier: vec![0; 256],
        signature: Vec::new(),
    })));
    assert!(too_long(Payload::Notify(Notify {
        spi: vec![0; 256],
        ..Notify::without_data(NotifyType::COOKIE)
    })));
    assert!(too_long(Payload::Delete(Delete::Data {
        protocol: ProtocolId::ESP,
        spis: vec![Spi(256); 70_000],
    })));
    let proposal = Proposal::new(1, ProtocolId::ESP, vec![Transform::new_prf(PrfId(5)); 256]);
    assert!(too_long(Payload::SecurityAssociation(SecurityAssociation {
        proposals: vec![proposal],
    })));
    // At 52 bytes each, 1300 keys overflow the length field of a key bag.
    let bag = MemberKeyBag {
        wrap_keys: (1..=1300).map(wrapped_key).collect(),
        ..MemberKeyBag::default()
    };
    assert!(too_long(Payload::KeyDownload(KeyDownload { bags: vec![KeyBag::Member(bag)] })));
    let list = AccessList {
        entries: vec![
            AccessEntry {
                action: AccessAction::Deny,
                protocol: 0,
                source: AddressRange::ANY_V6,
                destination: AddressRange::ANY_V6,
                source_ports: PortRange::ANY,
                destination_ports: PortRange::ANY,
            };
            1000
        ],
    };
    assert!(too_long(Payload::GroupSecurityAssociation(GroupSecurityAssociation {
        group_wide: Some(GroupWidePolicy { access_list: Some(list), ..GroupWidePolicy::default() }),
        ..GroupSecurityAssociation::default()
    })));
}

#[test]
fn writer_rejects_unrepresentable_values() {
    let invalid =
        |payload| matches!(PayloadChain::write(&[payload]), Err(WriteError::Invalid { .. }));
    assert!(invalid(Payload::Nonce(Nonce(vec![0; 15]))));
    assert!(invalid(Payload::SecurityAssociation(SecurityAssociation { proposals: Vec::new() })));
    assert!(invalid(Payload::Delete(Delete::Rekey(Vec::new()))));
    assert!(invalid(Payload::KeyDownload(KeyDownload {
        bags: vec![KeyBag::Rekey(RekeyKeyBag {
            spi: RekeySpi([1; 16]),
            sa_keys: Vec::new(),
            unknown: Vec::new(),
        })],
    })));
    let mut policy = DataSaPolicy::new_esp(
        Spi(256),
        TrafficSelector::from_addresses(AddressRange::ANY_V4),
        TrafficSelector::from_addresses(AddressRange::ANY_V4),
        Vec::new(),
    );
    let gsa = |policy: &DataSaPolicy| {
        Payload::GroupSecurityAssociation(GroupSecurityAssociation {
            policies: vec![SaPolicy::Data(policy.clone())],
            group_wide: None,
        })
    };
    assert!(invalid(gsa(&policy)), "no transforms");
    policy.transforms = vec![Transform::new_prf(PrfId(5))];
    policy.unknown = vec![Attribute::Short { attribute_type: 0x8001, value: 0 }];
    assert!(invalid(gsa(&policy)), "an attribute type with the form bit");
    let mixed = AccessList {
        entries: vec![AccessEntry {
            action: AccessAction::Permit { association: 1 },
            protocol: 0,
            source: AddressRange::ANY_V4,
            destination: AddressRange::ANY_V6,
            source_ports: PortRange::ANY,
            destination_ports: PortRange::ANY,
        }],
    };
    assert!(invalid(Payload::GroupSecurityAssociation(GroupSecurityAssociation {
        group_wide: Some(GroupWidePolicy {
            access_list: Some(mixed),
            ..GroupWidePolicy::default()
        }),
        ..GroupSecurityAssociation::default()
    })));
}

#[test]
fn parsers_enforce_count_limits() {
    let too_many = |chain: &PayloadChain, limit: usize| matches!(chain.parse(), Err(ParseError::TooMany { limit: found, .. }) if found == limit);
    let notify = Payload::Notify(Notify::without_data(NotifyType::INITIAL_CONTACT));
    let at_limit = vec![notify.clone(); MAX_PAYLOADS];
    let mut chain = PayloadChain::write(&at_limit).expect("fits");
    assert_eq!(chain.parse(), Ok(at_limit));
    // Prepend one more payload manually, because the writer enforces the same limit.
    let mut bytes = vec![PayloadType::NOTIFY.0, 0, 0, 8, 0, 0, 0x40, 0];
    bytes.extend_from_slice(&chain.bytes);
    chain.bytes = bytes.into();
    assert!(too_many(&chain, MAX_PAYLOADS));
    assert!(PayloadChain::write(&vec![notify; MAX_PAYLOADS + 1]).is_err());

    let proposals = |proposals: usize, transforms: usize| {
        let transforms = vec![Transform::new_prf(PrfId(5)); transforms];
        PayloadChain::write(&[Payload::SecurityAssociation(SecurityAssociation {
            proposals: vec![Proposal::new(1, ProtocolId::IKE, transforms); proposals],
        })])
        .expect("fits")
    };
    assert!(proposals(MAX_PROPOSALS, MAX_TRANSFORMS).parse().is_ok());
    assert!(too_many(&proposals(MAX_PROPOSALS + 1, 1), MAX_PROPOSALS));
    assert!(too_many(&proposals(1, MAX_TRANSFORMS + 1), MAX_TRANSFORMS));
}

/// Uses about the largest key tree update that fits in one bag. Every member of a full group must
/// be able to parse it.
#[test]
fn parses_key_bag_near_maximum_size() {
    let bag = MemberKeyBag {
        wrap_keys: (1..=1250).map(wrapped_key).collect(),
        ..MemberKeyBag::default()
    };
    let payload = Payload::KeyDownload(KeyDownload { bags: vec![KeyBag::Member(bag)] });
    let chain = PayloadChain::write(std::slice::from_ref(&payload)).expect("fits");
    assert_eq!(chain.parse(), Ok(vec![payload]));
}
