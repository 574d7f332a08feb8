//! Known-answer tests for phase 1 keys, IVs and authentication hashes. The expected values come
//! from the script `tests/known_answers/derive.py` and from captures of the reference
//! implementation in `tests/known_answers/gdoid`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::time::Instant;

use gikev2::Secret;
use gikev2::wire::{Identification, IkeSpi};

use super::keys::{self, Phase1Keys, Role, Transcript};
use super::main_mode::{parse_unencrypted_payloads, verify_psk_auth};
use super::{parse_nonce, select_proposal};
use crate::crypto::{AesKeyLength, HashAlgorithm, Iv, KeyExchangeGroup, mod_pow_2048_bit_exponent};
use crate::group_keys::{self, KeyDownloadKind};
use crate::phase1::Proposal;
use crate::push::acknowledgement;
use crate::push::receiver::{PushOutcome, Receiver};
use crate::registration::Registration;
use crate::wire::{
    Cookies, ExchangeType, GroupPolicy, Header, KeyDownload, PayloadType, Phase1Offer,
};

/// Test vectors by name. Values with the same name are kept in file order.
struct TestVectors(BTreeMap<String, Vec<Vec<u8>>>);

impl TestVectors {
    fn parse(text: &str) -> Self {
        let mut values = BTreeMap::<String, Vec<Vec<u8>>>::new();
        for line in text.lines().filter(|line| !line.starts_with([' ', '#'])) {
            if let Some((name, value)) = line.split_once(" = ") {
                let value = hex::decode(value).expect("hexadecimal");
                values.entry(name.to_owned()).or_default().push(value);
            }
        }
        Self(values)
    }

    fn get(&self, name: &str) -> &[u8] {
        &self.0.get(name).unwrap_or_else(|| panic!("no {name}"))[0]
    }

    /// Asserts that `actual` equals the next test vector named `name`, and consumes that vector.
    fn assert_next(&mut self, name: &str, actual: &[u8]) {
        let values = self.0.get_mut(name);
        let values = values.filter(|values| !values.is_empty());
        let expected = values.unwrap_or_else(|| panic!("no {name}")).remove(0);
        assert_eq!(hex::encode(actual), hex::encode(expected), "{name}");
    }
}

fn cookies(bytes: &[u8]) -> Cookies {
    let (initiator, responder) = bytes.split_at(8);
    let half = |bytes: &[u8]| IkeSpi(bytes.try_into().expect("8 bytes"));
    Cookies { initiator: half(initiator), responder: half(responder) }
}

#[test]
fn key_derivation_matches_test_vectors() {
    let mut values = TestVectors::parse(include_str!("../../tests/known_answers/values.txt"));
    let power = |base: Option<&str>, name: &str| {
        let mut exponent = [0; 256];
        exponent[224..].copy_from_slice(values.get(name));
        exponent[224] |= 0x80;
        mod_pow_2048_bit_exponent(base.map(|base| values.get(base)), &exponent)
    };
    let public = power(None, "private value of the member");
    let shared = power(Some("public value of the key server"), "private value of the member");
    values.assert_next("public value of the member", public.as_bytes());
    values.assert_next("shared secret", shared.as_bytes());

    let transcript = Transcript {
        cookies: cookies(values.get("cookies")),
        offer: values.get("offer").to_vec(),
        public_values: [
            public.as_bytes().to_vec(),
            values.get("public value of the key server").to_vec(),
        ],
        nonces: ["nonce of the member", "nonce of the key server"]
            .map(|name| values.get(name).to_vec()),
    };
    let pre_shared_key = Secret::from_slice(values.get("pre-shared key"));
    let identity = values.get("identity").to_vec();
    for (name, hash) in [("sha256", HashAlgorithm::Sha256), ("sha1", HashAlgorithm::Sha1)] {
        let mut expect =
            |label: &str, found: &[u8]| values.assert_next(&format!("{name} {label}"), found);
        let skeyid = keys::derive_psk_skeyid(hash, pre_shared_key.as_bytes(), &transcript.nonces);
        let derived = keys::derive_keys_from_skeyid(hash, &skeyid, &shared, transcript.cookies);
        expect("SKEYID", skeyid.as_bytes());
        expect("SKEYID_a", derived.authentication.as_bytes());
        expect("SKEYID_e", derived.encryption.as_bytes());
        for (label, length) in [("AES-256", 32), ("AES-128", 16)] {
            let key = keys::derive_cipher_key(hash, &derived.encryption, length);
            expect(&format!("key of {label}"), key.as_bytes());
        }
        let proposal = Proposal::new(AesKeyLength::Aes256, hash, KeyExchangeGroup::Modp2048);
        let keys =
            Phase1Keys::new(proposal, Some(&pre_shared_key), &shared, &transcript).expect("keys");
        let iv = keys.derive_main_mode_iv(&transcript);
        expect("IV", &iv);
        expect("IV of exchange 7", &keys.protection.derive_exchange_iv(iv, 7));
        for (label, role) in [("HASH_I", Role::Initiator), ("HASH_R", Role::Responder)] {
            expect(label, keys.compute_auth_hash(role, &transcript, &identity).as_bytes());
        }
    }
}

/// Extracts the UDP payloads from a pcap file.
fn datagrams(capture: &[u8]) -> Vec<Vec<u8>> {
    let mut rest = &capture[24..];
    let mut found = Vec::new();
    while let Some((head, tail)) = rest.split_first_chunk::<16>() {
        let length = u32::from_le_bytes([head[8], head[9], head[10], head[11]]);
        let (frame, tail) = tail.split_at(length.try_into().expect("short"));
        rest = tail;
        if frame[12..14] == [8, 0] && frame[23] == 17 {
            let udp = 14 + usize::from(frame[14] & 15) * 4;
            let length = u16::from_be_bytes([frame[udp + 4], frame[udp + 5]]);
            found.push(frame[udp + 8..udp + usize::from(length)].to_vec());
        }
    }
    found
}

#[test]
fn replays_reference_implementation_captures() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/known_answers/gdoid");
    for name in ["gcm", "cbc"] {
        let read = |kind: &str| std::fs::read(dir.join(format!("{name}.{kind}"))).expect("a file");
        let text = |kind| String::from_utf8(read(kind)).expect("text");
        let mut values = TestVectors::parse(&text("values"));
        let secrets = TestVectors::parse(&text("secrets"));
        replay(&mut values, &secrets, &datagrams(&read("pcap")));
    }
}

/// Replays one member's captured registration and all rekeys, using keys derived from the recorded
/// secrets.
fn replay(values: &mut TestVectors, secrets: &TestVectors, datagrams: &[Vec<u8>]) {
    let is_session_datagram =
        |datagram: &&Vec<u8>| datagram.starts_with(secrets.get("initiator cookie"));
    let session: Vec<(Header, &Vec<u8>)> = datagrams
        .iter()
        .filter(is_session_datagram)
        .map(|datagram| (Header::parse(datagram).expect("a header"), datagram))
        .collect();
    let main_mode = &session[..6];
    let body = |number: usize, payload_type| {
        let (header, datagram) = &main_mode[number - 1];
        let payloads = parse_unencrypted_payloads(header, datagram).expect("payloads");
        let payload = payloads.find_exactly_one(payload_type).expect("one payload");
        payload.body().to_vec()
    };
    let private = secrets.get("private value");
    let public = [3, 4].map(|number| body(number, PayloadType::KEY_EXCHANGE));
    values.assert_next("g^xi", mod_pow_2048_bit_exponent(None, private).as_bytes());
    let shared = mod_pow_2048_bit_exponent(Some(&public[1]), private);
    values.assert_next("g^xy", shared.as_bytes());

    let transcript = Transcript {
        cookies: main_mode[1].0.cookies,
        offer: body(1, PayloadType::SECURITY_ASSOCIATION),
        public_values: public,
        nonces: [3, 4].map(|number| body(number, PayloadType::NONCE)),
    };
    let (header, datagram) = &main_mode[0];
    let payloads = parse_unencrypted_payloads(header, datagram).expect("payloads");
    let offer = payloads.find_exactly_one(PayloadType::SECURITY_ASSOCIATION);
    let offer = Phase1Offer::parse(&offer.expect("an SA")).expect("an offer");
    let (proposal, _) = select_proposal(&offer, &Proposal::ALL, super::AuthMethod::PreSharedKey)
        .expect("a supported proposal");
    let pre_shared_key = Secret::from_slice(secrets.get("pre-shared key"));
    let keys =
        Phase1Keys::new(proposal, Some(&pre_shared_key), &shared, &transcript).expect("keys");
    let mut last_block = keys.derive_main_mode_iv(&transcript);
    values.assert_next("IV of main mode", &last_block);
    for (number, role) in [(5, Role::Initiator), (6, Role::Responder)] {
        values.assert_next(&format!("IV of main mode {number}"), &last_block);
        let (header, datagram) = &main_mode[number - 1];
        let verified = verify_psk_auth(&keys, role, &transcript, last_block, header, datagram);
        let (_, next) = verified.expect("readable").expect("a valid authentication hash");
        last_block = next;
    }
    let registration = replay_pull(values, proposal, &keys, last_block, &session[6..10]);
    replay_pushes(&registration, datagrams);
}

fn replay_pull(
    values: &mut TestVectors,
    proposal: Proposal,
    keys: &Phase1Keys,
    last_block: Iv,
    pull: &[(Header, &Vec<u8>)],
) -> Registration {
    let protection = &keys.protection;
    let message_id = pull[0].0.message_id;
    let mut iv = protection.derive_exchange_iv(last_block, message_id);
    let mut nonces = Vec::new();
    let mut policy = None;
    let mut registration = None;
    for (number, (header, datagram)) in (1..).zip(pull) {
        assert_eq!(header.exchange, ExchangeType::GROUPKEY_PULL);
        values.assert_next(&format!("IV of PULL {number}"), &iv);
        let decrypted = protection.decrypt_message(header, iv, datagram).expect("whole blocks");
        let payloads = protection.verify_hash(message_id, &nonces, &decrypted);
        let payloads = payloads.unwrap_or_else(|| panic!("HASH({number})"));
        iv = decrypted.next_iv;
        if number < 3 {
            nonces.extend_from_slice(parse_nonce(&payloads).expect("a nonce"));
        }
        if number == 2 {
            let sa = payloads.find_exactly_one(PayloadType::SECURITY_ASSOCIATION);
            policy = Some(GroupPolicy::parse(&sa.expect("an SA")).expect("a policy"));
        }
        if number == 4 {
            let kd = payloads.find_exactly_one(PayloadType::KEY_DOWNLOAD).expect("a KD");
            let keys = KeyDownload::parse(&kd).expect("keys");
            let policy = policy.take().expect("message 2");
            assert_eq!(
                group_keys::validate_key_download(&policy, &keys, KeyDownloadKind::Full),
                Ok(())
            );
            registration = Some(Registration {
                group: Identification::from_group_id(1234),
                policy,
                keys,
                sequence: Some(payloads.sequence_number().expect("a number")),
                peer: Identification::from_ip_address(IpAddr::V4(Ipv4Addr::new(10, 99, 0, 1))),
                proposal,
                address: IpAddr::V4(Ipv4Addr::new(10, 99, 0, 11)),
            });
        }
    }
    registration.expect("four messages")
}

/// Processes each captured rekey and checks that the capture contains a byte-identical
/// acknowledgement.
fn replay_pushes(registration: &Registration, datagrams: &[Vec<u8>]) {
    let now = Instant::now();
    let receiver = Receiver::from_registration(now, registration).expect("a KEK we can use");
    let mut receiver = receiver.expect("a group with a KEK");
    let mut accepted_count = 0;
    for datagram in datagrams {
        if Header::parse(datagram).is_ok_and(|it| it.exchange == ExchangeType::GROUPKEY_PUSH) {
            let received = receiver.handle_message(now, datagram);
            let Ok(PushOutcome::Accepted(accepted)) = received else {
                panic!("not accepted: {received:?}");
            };
            let ack = accepted.acknowledgement.expect("the KEK policy requests acknowledgements");
            assert!(datagrams.contains(&ack), "rekey {}", accepted.sequence);
            assert!(acknowledgement::parse(&ack).is_ok());
            accepted_count += 1;
        }
    }
    assert!(accepted_count >= 4, "only {accepted_count} rekeys");
}
