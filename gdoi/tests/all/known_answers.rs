//! Known-answer tests with messages built by an independent script
//! (`tests/known_answers/derive.py`).

use std::time::Instant;

use gdoi::crypto::{DigestEncoding, HashAlgorithm, SignatureFormat, SigningKey};
use gdoi::initiator::Registration;
use gdoi::phase1::Proposal;
use gdoi::push::receiver::{PushOutcome, Receiver};
use gdoi::push::{Kek, PushError, acknowledgement, sender};
use gdoi::wire::{
    GroupPolicy, KeyDownload, Payload, PayloadChain, PayloadType, Payloads, TrailingBytes,
};
use gikev2::Secret;
use gikev2::wire::{Identification, RekeySpi};
use test_support::SeededEntropy;

use crate::support::group::test_vector;

fn parse_body<T>(payload_type: PayloadType, body: &[u8], parse: impl Fn(&Payload<'_>) -> T) -> T {
    let mut chain = PayloadChain::new();
    chain.push_bytes(payload_type, body).expect("fits");
    let payloads =
        Payloads::parse(chain.first_payload_type(), chain.as_bytes(), 0, TrailingBytes::Forbidden);
    let payloads = payloads.expect("one payload");
    parse(payloads.iter().next().expect("one payload"))
}

fn spi() -> RekeySpi {
    RekeySpi(test_vector("SPI of the KEK").try_into().expect("16 bytes"))
}

fn kek() -> Kek {
    let material = [test_vector("IV of the KEK"), test_vector("key of the KEK")].concat();
    Kek::new(spi(), &Secret::new(material)).expect("the right length")
}

/// Returns the registration of a member at 192.0.2.2.
fn registration() -> Registration {
    let sa = PayloadType::SECURITY_ASSOCIATION;
    let policy =
        parse_body(sa, &test_vector("SA with the KEK"), GroupPolicy::parse).expect("a policy");
    let kd = PayloadType::KEY_DOWNLOAD;
    let keys = parse_body(kd, &test_vector("KD with the KEK"), KeyDownload::parse).expect("keys");
    Registration {
        group: Identification::from_group_id(1),
        policy,
        keys,
        sequence: Some(0),
        peer: Identification::from_group_id(1),
        proposal: Proposal::ALL[0],
        address: [192, 0, 2, 2].into(),
    }
}

const PUSH_ENCODINGS: [(&str, DigestEncoding); 2] = [
    ("PUSH with a DigestInfo", DigestEncoding::DigestInfo),
    ("PUSH with a bare hash", DigestEncoding::BareHash),
];

#[test]
fn push_and_ack_match_test_vectors_in_both_encodings() {
    let now = Instant::now();
    for (name, encoding) in PUSH_ENCODINGS {
        let receiver = Receiver::from_registration(now, &registration());
        let mut receiver = receiver.expect("a KEK we can use").expect("a KEK");
        let received = receiver.handle_message(now, &test_vector(name));
        let Ok(PushOutcome::Accepted(accepted)) = received else {
            panic!("{name}: {received:?}");
        };
        let [tek] = &accepted.keys.teks[..] else { panic!("one TEK") };
        assert!(tek.encryption.constant_time_eq(&test_vector("key and salt of the TEK")));
        let ack = accepted.acknowledgement.expect("the KEK policy requests acknowledgements");
        assert_eq!(ack, test_vector("PUSH-ACK of 512 bits"));

        let format = SignatureFormat { hash: HashAlgorithm::Sha256, encoding };
        let key = SigningKey::from_der(&test_vector("signing key"), format).expect("an RSA key");
        let policy = accepted.policy.expect("a policy");
        let message = sender::PushMessage {
            sequence: 5,
            deletes: &[],
            update: Some((&policy, &accepted.keys)),
        };
        let datagram = sender::build_datagram(&message, &kek(), &key, &mut SeededEntropy::new(1));
        assert_eq!(datagram, Ok(test_vector(name)), "{name}");
    }
}

#[test]
fn rejects_replay_with_different_signature_encoding() {
    let now = Instant::now();
    let receiver = Receiver::from_registration(now, &registration());
    let mut receiver = receiver.expect("a KEK we can use").expect("a KEK");
    let [(first, _), (second, _)] = PUSH_ENCODINGS;
    assert!(receiver.handle_message(now, &test_vector(first)).is_ok());
    let replayed = receiver.handle_message(now, &test_vector(second)).err();
    let sequence = 5;
    let last = 5;
    assert_eq!(replayed, Some(PushError::Replayed { sequence, last }));
}

#[test]
fn verifies_acks_with_either_key_length_and_rejects_forgeries() {
    for name in ["PUSH-ACK of 512 bits", "PUSH-ACK of 256 bits"] {
        let mut datagram = test_vector(name);
        let acknowledgement = acknowledgement::parse(&datagram).expect("well-formed");
        assert_eq!((acknowledgement.spi, acknowledgement.sequence), (spi(), 5));
        assert_eq!(
            acknowledgement.identity,
            Identification::from_ip_address([192, 0, 2, 2].into())
        );
        assert!(acknowledgement.verify(&kek()), "{name}");
        *datagram.last_mut().expect("bytes") ^= 1;
        let forged = acknowledgement::parse(&datagram).expect("well-formed");
        assert!(!forged.verify(&kek()), "{name}");
    }
}
