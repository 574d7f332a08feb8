//! Known-answer tests with messages built by an independent script
//! (`tests/known_answers/derive.py`).

use std::time::Instant;

use gdoi::crypto::{Encoding, HashAlgorithm, SignatureForm, SigningKey};
use gdoi::initiator::Registration;
use gdoi::phase1::Proposal;
use gdoi::push::receiver::{Received, Receiver};
use gdoi::push::{Kek, PushError, acknowledgement, sender};
use gdoi::wire::{Chain, End, GroupPolicy, KeyDownload, Payload, PayloadType, Payloads};
use gikev2::Secret;
use gikev2::wire::{Identification, RekeySpi};
use test_support::SeededEntropy;

use crate::support::group::known;

fn read<T>(payload_type: PayloadType, body: &[u8], parse: impl Fn(&Payload<'_>) -> T) -> T {
    let mut chain = Chain::new();
    chain.push_octets(payload_type, body).expect("fits");
    let payloads = Payloads::parse(chain.first(), chain.octets(), 0, End::Exact);
    let payloads = payloads.expect("one payload");
    parse(payloads.iter().next().expect("one payload"))
}

fn spi() -> RekeySpi {
    RekeySpi(known("SPI of the KEK").try_into().expect("16 bytes"))
}

fn kek() -> Kek {
    let material = [known("IV of the KEK"), known("key of the KEK")].concat();
    Kek::new(spi(), &Secret::new(material)).expect("the right length")
}

/// Returns the registration of a member at 192.0.2.2.
fn registration() -> Registration {
    let sa = PayloadType::SECURITY_ASSOCIATION;
    let policy = read(sa, &known("SA with the KEK"), GroupPolicy::parse).expect("a policy");
    let kd = PayloadType::KEY_DOWNLOAD;
    let keys = read(kd, &known("KD with the KEK"), KeyDownload::parse).expect("keys");
    Registration {
        group: Identification::group(1),
        policy,
        keys,
        sequence: Some(0),
        peer: Identification::group(1),
        proposal: Proposal::ALL[0],
        address: [192, 0, 2, 2].into(),
    }
}

const FORMS: [(&str, Encoding); 2] = [
    ("PUSH with a DigestInfo", Encoding::DigestInfo),
    ("PUSH with a bare hash", Encoding::BareHash),
];

#[test]
fn rekeys_are_read_acknowledged_and_built_to_the_octet_in_either_form() {
    let now = Instant::now();
    for (name, encoding) in FORMS {
        let receiver = Receiver::from_registration(now, &registration());
        let mut receiver = receiver.expect("a KEK we can use").expect("a KEK");
        let received = receiver.handle(now, &known(name));
        let Ok(Received::Accepted(accepted)) = received else {
            panic!("{name}: {received:?}");
        };
        let [tek] = &accepted.keys.teks[..] else {
            panic!("one TEK")
        };
        assert!(tek.encryption.matches(&known("key and salt of the TEK")));
        let answer = accepted
            .acknowledgement
            .expect("the KEK policy requests acknowledgements");
        assert_eq!(answer, known("PUSH-ACK of 512 bits"));

        let form = SignatureForm {
            hash: HashAlgorithm::Sha256,
            encoding,
        };
        let key = SigningKey::from_der(&known("signing key"), form).expect("an RSA key");
        let policy = accepted.policy.expect("a policy");
        let message = sender::PushMessage {
            sequence: 5,
            deletes: &[],
            update: Some((&policy, &accepted.keys)),
        };
        let datagram = sender::build(&message, &kek(), &key, &mut SeededEntropy::new(1));
        assert_eq!(datagram, Ok(known(name)), "{name}");
    }
}

#[test]
fn the_same_number_does_not_count_twice_in_another_form() {
    let now = Instant::now();
    let receiver = Receiver::from_registration(now, &registration());
    let mut receiver = receiver.expect("a KEK we can use").expect("a KEK");
    let [(first, _), (second, _)] = FORMS;
    assert!(receiver.handle(now, &known(first)).is_ok());
    let replayed = receiver.handle(now, &known(second)).err();
    let (sequence, last) = (5, 5);
    assert_eq!(replayed, Some(PushError::Replayed { sequence, last }));
}

#[test]
fn acknowledgements_with_either_length_in_their_key_are_right_and_others_are_not() {
    for name in ["PUSH-ACK of 512 bits", "PUSH-ACK of 256 bits"] {
        let mut datagram = known(name);
        let acknowledgement = acknowledgement::parse(&datagram).expect("well-formed");
        assert_eq!((acknowledgement.spi, acknowledgement.sequence), (spi(), 5));
        assert_eq!(
            acknowledgement.identity,
            Identification::address([192, 0, 2, 2].into())
        );
        assert!(acknowledgement.verify(&kek()), "{name}");
        *datagram.last_mut().expect("octets") ^= 1;
        let forged = acknowledgement::parse(&datagram).expect("well-formed");
        assert!(!forged.verify(&kek()), "{name}");
    }
}
