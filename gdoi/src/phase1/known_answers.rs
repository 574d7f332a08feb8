//! Known-answer tests for phase 1 keys, IVs and authentication hashes. The expected values come
//! from the script `tests/known_answers/derive.py` and from captures of the reference
//! implementation in `tests/known_answers/gdoid`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::time::Instant;

use gikev2::Secret;
use gikev2::wire::{Identification, IkeSpi};

use super::keys::{self, Exchanged, Keys, Role};
use super::main_mode::{clear_payloads, read_proof};
use super::{choose, nonce};
use crate::crypto::{AesKeyLength, HashAlgorithm, Iv, KeyExchangeGroup, known_power};
use crate::group_keys::{self, Extent};
use crate::phase1::Proposal;
use crate::push::acknowledgement;
use crate::push::receiver::{Received, Receiver};
use crate::registration::Registration;
use crate::wire::{
    Cookies, ExchangeType, GroupPolicy, Header, KeyDownload, PayloadType, Phase1Offer,
};

/// Test vectors by name. Values with the same name are kept in file order.
struct Values(BTreeMap<String, Vec<Vec<u8>>>);

impl Values {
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
    fn expect(&mut self, name: &str, found: &[u8]) {
        let values = self.0.get_mut(name);
        let values = values.filter(|values| !values.is_empty());
        let expected = values.unwrap_or_else(|| panic!("no {name}")).remove(0);
        assert_eq!(hex::encode(found), hex::encode(expected), "{name}");
    }
}

fn cookies(octets: &[u8]) -> Cookies {
    let (initiator, responder) = octets.split_at(8);
    let half = |octets: &[u8]| IkeSpi(octets.try_into().expect("8 bytes"));
    Cookies {
        initiator: half(initiator),
        responder: half(responder),
    }
}

#[test]
fn keys_ivs_and_proofs_are_those_of_an_independent_derivation() {
    let mut values = Values::parse(include_str!("../../tests/known_answers/values.txt"));
    let power = |base: Option<&str>, name: &str| {
        let mut exponent = [0; 256];
        exponent[224..].copy_from_slice(values.get(name));
        exponent[224] |= 0x80;
        known_power(base.map(|base| values.get(base)), &exponent)
    };
    let public = power(None, "private value of the member");
    let shared = power(
        Some("public value of the key server"),
        "private value of the member",
    );
    values.expect("public value of the member", public.as_bytes());
    values.expect("shared secret", shared.as_bytes());

    let exchanged = Exchanged {
        cookies: cookies(values.get("cookies")),
        offer: values.get("offer").to_vec(),
        public: [
            public.as_bytes().to_vec(),
            values.get("public value of the key server").to_vec(),
        ],
        nonces: ["nonce of the member", "nonce of the key server"]
            .map(|name| values.get(name).to_vec()),
    };
    let pre_shared_key = Secret::from_slice(values.get("pre-shared key"));
    let identity = values.get("identity").to_vec();
    for (name, hash) in [
        ("sha256", HashAlgorithm::Sha256),
        ("sha1", HashAlgorithm::Sha1),
    ] {
        let mut expect = |what: &str, found: &[u8]| values.expect(&format!("{name} {what}"), found);
        let skeyid = keys::skeyid(hash, pre_shared_key.as_bytes(), &exchanged.nonces);
        let derived = keys::derive(hash, &skeyid, &shared, exchanged.cookies);
        expect("SKEYID", skeyid.as_bytes());
        expect("SKEYID_a", derived.authentication.as_bytes());
        expect("SKEYID_e", derived.encryption.as_bytes());
        for (what, length) in [("AES-256", 32), ("AES-128", 16)] {
            let key = keys::cipher_key(hash, &derived.encryption, length);
            expect(&format!("key of {what}"), key.as_bytes());
        }
        let proposal = Proposal::new(AesKeyLength::Aes256, hash, KeyExchangeGroup::Modp2048);
        let keys = Keys::new(proposal, Some(&pre_shared_key), &shared, &exchanged).expect("keys");
        let iv = keys.first_iv(&exchanged);
        expect("IV", &iv);
        expect("IV of exchange 7", &keys.protection.first_iv(iv, 7));
        for (what, role) in [("HASH_I", Role::Initiator), ("HASH_R", Role::Responder)] {
            expect(what, keys.proof(role, &exchanged, &identity).as_bytes());
        }
    }
}

/// Extracts the UDP payloads from a pcap file.
fn datagrams(capture: &[u8]) -> Vec<Vec<u8>> {
    let mut rest = &capture[24..];
    let mut found = Vec::new();
    while let Some((head, behind)) = rest.split_first_chunk::<16>() {
        let length = u32::from_le_bytes([head[8], head[9], head[10], head[11]]);
        let (frame, behind) = behind.split_at(length.try_into().expect("short"));
        rest = behind;
        if frame[12..14] == [8, 0] && frame[23] == 17 {
            let udp = 14 + usize::from(frame[14] & 15) * 4;
            let length = u16::from_be_bytes([frame[udp + 4], frame[udp + 5]]);
            found.push(frame[udp + 8..udp + usize::from(length)].to_vec());
        }
    }
    found
}

#[test]
fn captures_of_the_reference_implementation_are_read_and_acknowledged_as_it_does() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/known_answers/gdoid");
    for name in ["gcm", "cbc"] {
        let read =
            |kind: &str| std::fs::read(folder.join(format!("{name}.{kind}"))).expect("a file");
        let text = |kind| String::from_utf8(read(kind)).expect("text");
        let mut values = Values::parse(&text("values"));
        let secrets = Values::parse(&text("secrets"));
        replay(&mut values, &secrets, &datagrams(&read("pcap")));
    }
}

/// Replays one member's captured registration and all rekeys, using keys derived from the recorded
/// secrets.
fn replay(values: &mut Values, secrets: &Values, datagrams: &[Vec<u8>]) {
    let ours = |datagram: &&Vec<u8>| datagram.starts_with(secrets.get("initiator cookie"));
    let session: Vec<(Header, &Vec<u8>)> = datagrams
        .iter()
        .filter(ours)
        .map(|datagram| (Header::parse(datagram).expect("a header"), datagram))
        .collect();
    let main_mode = &session[..6];
    let body = |number: usize, payload_type| {
        let (header, datagram) = &main_mode[number - 1];
        let payloads = clear_payloads(header, datagram).expect("payloads");
        let payload = payloads.one(payload_type).expect("one payload");
        payload.body().to_vec()
    };
    let private = secrets.get("private value");
    let public = [3, 4].map(|number| body(number, PayloadType::KEY_EXCHANGE));
    values.expect("g^xi", known_power(None, private).as_bytes());
    let shared = known_power(Some(&public[1]), private);
    values.expect("g^xy", shared.as_bytes());

    let exchanged = Exchanged {
        cookies: main_mode[1].0.cookies,
        offer: body(1, PayloadType::SECURITY_ASSOCIATION),
        public,
        nonces: [3, 4].map(|number| body(number, PayloadType::NONCE)),
    };
    let (header, datagram) = &main_mode[0];
    let payloads = clear_payloads(header, datagram).expect("payloads");
    let offer = payloads.one(PayloadType::SECURITY_ASSOCIATION);
    let offer = Phase1Offer::parse(&offer.expect("an SA")).expect("an offer");
    let (proposal, _) =
        choose(&offer, &Proposal::ALL, super::Method::PreSharedKey).expect("a supported proposal");
    let pre_shared_key = Secret::from_slice(secrets.get("pre-shared key"));
    let keys = Keys::new(proposal, Some(&pre_shared_key), &shared, &exchanged).expect("keys");
    let mut last = keys.first_iv(&exchanged);
    values.expect("IV of main mode", &last);
    for (number, role) in [(5, Role::Initiator), (6, Role::Responder)] {
        values.expect(&format!("IV of main mode {number}"), &last);
        let (header, datagram) = &main_mode[number - 1];
        let proof = read_proof(&keys, role, &exchanged, last, header, datagram);
        let (_, next) = proof
            .expect("readable")
            .expect("a valid authentication hash");
        last = next;
    }
    let registration = replay_pull(values, proposal, &keys, last, &session[6..10]);
    replay_pushes(&registration, datagrams);
}

fn replay_pull(
    values: &mut Values,
    proposal: Proposal,
    keys: &Keys,
    last: Iv,
    pull: &[(Header, &Vec<u8>)],
) -> Registration {
    let protection = &keys.protection;
    let message_id = pull[0].0.message_id;
    let mut iv = protection.first_iv(last, message_id);
    let (mut nonces, mut policy, mut registration) = (Vec::new(), None, None);
    for (number, (header, datagram)) in (1..).zip(pull) {
        assert_eq!(header.exchange, ExchangeType::GROUPKEY_PULL);
        values.expect(&format!("IV of PULL {number}"), &iv);
        let opened = protection.open(header, iv, datagram).expect("whole blocks");
        let payloads = protection.verified(message_id, &nonces, &opened);
        let payloads = payloads.unwrap_or_else(|| panic!("HASH({number})"));
        iv = opened.next_iv;
        if number < 3 {
            nonces.extend_from_slice(nonce(&payloads).expect("a nonce"));
        }
        if number == 2 {
            let sa = payloads.one(PayloadType::SECURITY_ASSOCIATION);
            policy = Some(GroupPolicy::parse(&sa.expect("an SA")).expect("a policy"));
        }
        if number == 4 {
            let kd = payloads.one(PayloadType::KEY_DOWNLOAD).expect("a KD");
            let keys = KeyDownload::parse(&kd).expect("keys");
            let policy = policy.take().expect("message 2");
            assert_eq!(group_keys::check(&policy, &keys, Extent::Whole), Ok(()));
            registration = Some(Registration {
                group: Identification::group(1234),
                policy,
                keys,
                sequence: Some(payloads.sequence_number().expect("a number")),
                peer: Identification::address(IpAddr::V4(Ipv4Addr::new(10, 99, 0, 1))),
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
    let mut taken = 0;
    for datagram in datagrams {
        if Header::parse(datagram).is_ok_and(|it| it.exchange == ExchangeType::GROUPKEY_PUSH) {
            let received = receiver.handle(now, datagram);
            let Ok(Received::Accepted(accepted)) = received else {
                panic!("not accepted: {received:?}");
            };
            let answer = accepted
                .acknowledgement
                .expect("the KEK policy requests acknowledgements");
            assert!(datagrams.contains(&answer), "rekey {}", accepted.sequence);
            assert!(acknowledgement::parse(&answer).is_ok());
            taken += 1;
        }
    }
    assert!(taken >= 4, "only {taken} rekeys");
}
