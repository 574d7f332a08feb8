//! Tests with manually built GSA_REKEY messages that have one missing or invalid payload, and of
//! the member's acknowledgements.

use gikev2::crypto::signature::Signer;
use gikev2::exchange::encrypted::{encode_authenticated_bytes, seal};
use gikev2::keys::wrap;
use gikev2::rekey::RekeyError;
use gikev2::rekey::receiver::{Receiver, RekeyOutcome};
use gikev2::wire::{
    Authentication, DataKeyBag, ExchangeType, Flags, Header, KeyBag, KeyDownload, MemberKeyBag,
    Payload, PayloadChain, PayloadType, ProtocolId, Spi, WrappedKey,
};

use crate::support::group::{
    NO_FRAGMENTATION, ed25519_private_key, example_rekey, expect_accepted, new_data_sa,
    registered_member, rekey_sa_keys,
};
use crate::support::{Decision, Pair, grants, member_config, server_config};

const SPI: Spi = Spi(0xc0ff_ee02);

/// Builds the GSA and KD payloads for one new data SA, including `sender_ids`.
fn policy_and_keys(sender_ids: &[u32]) -> Vec<Payload> {
    let keys = rekey_sa_keys(&grants::rekey_material());
    let key = grants::sequential_key(7, 36);
    let encrypted = wrap::wrap(keys.key_wrap_key(), key.as_bytes()).expect("a wrapped key");
    let mut bags = vec![KeyBag::Data(DataKeyBag {
        protocol: ProtocolId::ESP,
        spi: SPI,
        sa_key: WrappedKey { key_id: 0, kwk_id: 0, encrypted },
        unknown: Vec::new(),
    })];
    if !sender_ids.is_empty() {
        bags.push(KeyBag::Member(MemberKeyBag {
            sender_ids: sender_ids.to_vec(),
            ..MemberKeyBag::default()
        }));
    }
    vec![
        Payload::GroupSecurityAssociation(new_data_sa(SPI)),
        Payload::KeyDownload(KeyDownload { bags }),
    ]
}

/// Encrypts `payloads` as a GSA_REKEY. Appends a valid AUTH payload if `signer` is given.
fn seal_rekey(message_id: u32, mut payloads: Vec<Payload>, signer: Option<&dyn Signer>) -> Vec<u8> {
    let header = Header {
        initiator_spi: grants::REKEY_SPI.initiator_half(),
        responder_spi: grants::REKEY_SPI.responder_half(),
        next_payload: PayloadType::ENCRYPTED,
        exchange: ExchangeType::GSA_REKEY,
        flags: Flags::INITIATOR,
        message_id,
    };
    payloads.extend(signer.map(|signer| {
        Payload::Authentication(Authentication::Signature {
            algorithm_identifier: signer.algorithm().algorithm_identifier().to_vec(),
            signature: vec![0; signer.signature_length()],
        })
    }));
    let mut chain = PayloadChain::write(&payloads).expect("a chain");
    if let Some(signer) = signer {
        let bytes = encode_authenticated_bytes(&header, 0, &chain).expect("short");
        let signature = signer.sign(&bytes).expect("a signature");
        let signature_range = chain.signature_range().expect("one AUTH").expect("AUTH");
        chain.bytes[signature_range].copy_from_slice(&signature);
    }
    let keys = rekey_sa_keys(&grants::rekey_material());
    let iv = (u64::from(message_id) << 32).to_be_bytes();
    seal(&header, keys.encryption_key(), iv, &chain).expect("a message")
}

#[test]
fn rejects_rekey_without_auth_payload() {
    let signer = ed25519_private_key();
    let (pair, mut receiver) = registered_member(&signer, 5);
    let unsigned = seal_rekey(5, policy_and_keys(&[]), None);
    match receiver.handle_rekey(pair.now, &unsigned) {
        Err(RekeyError::Signature(cause)) => assert!(cause.starts_with("no AUTH"), "{cause}"),
        other => panic!("{other:?}"),
    }
    // With AUTH, the same payloads are accepted. The unsigned message did not consume the Message
    // ID.
    let signed = seal_rekey(5, policy_and_keys(&[]), Some(&signer));
    let message = expect_accepted(&mut receiver, pair.now, &[signed]);
    assert_eq!(message.data[0].0, SPI);
}

#[test]
fn rejects_rekey_with_sender_id() {
    let signer = ed25519_private_key();
    let (pair, mut receiver) = registered_member(&signer, 5);
    let with_sender_id = seal_rekey(5, policy_and_keys(&[6]), Some(&signer));
    match receiver.handle_rekey(pair.now, &with_sender_id) {
        Err(RekeyError::Content(cause)) => assert!(cause.contains("GM_SENDER_ID"), "{cause}"),
        other => panic!("{other:?}"),
    }
    let without = seal_rekey(6, policy_and_keys(&[]), Some(&signer));
    expect_accepted(&mut receiver, pair.now, &[without]);
}

#[test]
fn rejected_rekey_consumes_message_id_and_is_never_acknowledged() {
    let signer = ed25519_private_key();
    let (pair, mut receiver) = registered_member(&signer, 5);
    let mut doubled = policy_and_keys(&[]);
    doubled.push(Payload::GroupSecurityAssociation(new_data_sa(SPI)));
    let cases = [(5, policy_and_keys(&[6]), "content"), (6, doubled, "unreadable")];
    for (message_id, payloads, label) in cases {
        let message = seal_rekey(message_id, payloads, Some(&signer));
        let error = receiver.handle_rekey(pair.now, &message).expect_err("refused");
        assert_eq!(error.label(), label);
        let later = pair.now + std::time::Duration::from_secs(1);
        match receiver.handle_rekey(later, &message) {
            Ok(RekeyOutcome::Duplicate { acknowledgement: None }) => {}
            other => panic!("{label}: {other:?}"),
        }
    }
    let next = seal_rekey(7, policy_and_keys(&[]), Some(&signer));
    let message = expect_accepted(&mut receiver, pair.now, &[next]);
    assert!(message.acknowledgement.is_some());
}

/// GSA_REKEY has no response. Acknowledgements are a separate exchange that only getvpn key servers
/// request.
#[test]
fn a_rekey_gets_no_response() {
    let mut config = member_config();
    if let gikev2::initiator::IkeSaPurpose::Registration(parameters) = &mut config.purpose {
        parameters.supports_rekey_acks = false;
    }
    let signer = ed25519_private_key();
    let auth_key = signer.public_key_spki().to_vec();
    let mut pair = Pair::new(config, server_config());
    pair.decide = Box::new(move |_| {
        Decision::accept(grants::with_auth_key(grants::ED25519, auth_key.clone()))
    });
    let mut registration = pair.expect_registration();
    let mut receiver = Receiver::from_registration(pair.now, &mut registration)
        .expect("usable")
        .expect("a Rekey SA");
    let rekey = example_rekey(0, &signer, NO_FRAGMENTATION);
    let message = expect_accepted(&mut receiver, pair.now, &rekey);
    assert_eq!(message.acknowledgement, None);
    let later = pair.now + std::time::Duration::from_secs(1);
    assert!(matches!(
        receiver.handle_rekey(later, &rekey[0]),
        Ok(RekeyOutcome::Duplicate { acknowledgement: None })
    ));
    pair.drain_outputs();
    let before = pair.wire.len();
    pair.inject_to_member(&example_rekey(1, &signer, NO_FRAGMENTATION)[0]);
    pair.drain_outputs();
    assert_eq!(pair.wire.len(), before, "the initiator must not respond to GSA_REKEY either");
}
