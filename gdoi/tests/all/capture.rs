//! Checks the initiator and responder with an independent script that re-derives every key and hash
//! from a packet capture.

use std::fs;
use std::process::Command;

use gdoi::crypto::{DigestEncoding, HashAlgorithm, KeyExchangeGroup};
use gdoi::phase1::Proposal;
use gdoi::push::receiver::{PushOutcome, Receiver};
use gdoi::push::sender::{self, PushMessage};
use gdoi::wire::{Delete, GroupPolicy, KeyDownload};
use gikev2::wire::Spi;
use test_support::SeededEntropy;

use crate::support::{Pair, group, member_config, server_config, shared_key};

/// Wraps datagrams in UDP, IPv4 and Ethernet headers and encodes them as a pcap file.
fn build_pcap<'a>(datagrams: impl Iterator<Item = &'a Vec<u8>>) -> Vec<u8> {
    let mut capture = vec![0; 24];
    for datagram in datagrams {
        let length = u16::try_from(datagram.len() + 8).expect("short");
        let ethernet = [&[0; 12][..], &[8, 0]].concat();
        let ip = [&[0x45][..], &[0; 8], &[17], &[0; 10]].concat();
        let udp = [&[3, 80, 3, 80][..], &length.to_be_bytes(), &[0; 2]].concat();
        let frame = [&ethernet[..], &ip, &udp, datagram].concat();
        let length = u32::try_from(frame.len()).expect("short").to_le_bytes();
        capture.extend_from_slice(&[&[0; 8], &length[..], &length, &frame].concat());
    }
    capture
}

/// Registers the member and returns the datagrams of two rekeys and their acknowledgements.
fn run_rekeys(pair: &mut Pair) -> Vec<Vec<u8>> {
    let registration = pair.expect_registration();
    let receiver = Receiver::from_registration(pair.now, &registration);
    let mut receiver = receiver.expect("a KEK we can use").expect("a KEK");
    let new = Spi(0x2001);
    let policy = GroupPolicy { teks: vec![group::tek_policy(new)], ..GroupPolicy::default() };
    let keys = KeyDownload { teks: vec![group::tek_keys(new)], ..KeyDownload::default() };
    let deletes = [Delete::Teks(vec![group::TEK])];
    let key = group::signing_key(HashAlgorithm::Sha256, DigestEncoding::DigestInfo);
    let messages = [(5, &[][..], Some((&policy, &keys))), (6, &deletes, None)];
    let exchanged = messages.map(|(sequence, deletes, update)| {
        let message = PushMessage { sequence, deletes, update };
        let kek = group::kek(group::KEK);
        let datagram = sender::build_datagram(&message, &kek, &key, &mut SeededEntropy::new(7));
        let datagram = datagram.expect("a message");
        let received = receiver.handle_message(pair.now, &datagram);
        let Ok(PushOutcome::Accepted(accepted)) = received else {
            panic!("not accepted: {received:?}")
        };
        [datagram, accepted.acknowledgement.expect("the KEK policy requests acknowledgements")]
    });
    exchanged.into_iter().flatten().collect()
}

#[test]
#[ignore = "needs python3 and openssl"]
fn captured_exchange_matches_independent_derivation() {
    // The script supports only MODP groups.
    let proposals = Proposal::ALL.into_iter();
    for proposal in proposals.filter(|it| it.group == KeyExchangeGroup::Modp2048) {
        let mut member = member_config();
        member.proposals = vec![proposal];
        let mut pair = Pair::new(member, server_config());
        let rekeys = run_rekeys(&mut pair);
        let registration = pair.wire.iter().map(|(_, datagram)| datagram);
        let capture = build_pcap(registration.chain(&rekeys));
        let mut private = pair.entropy.first_secret.expect("a private value");
        private[0] |= 0x80;
        let secrets = format!(
            "pre-shared key = {}\ninitiator cookie = {}\nprivate value = {}\n",
            hex::encode(shared_key().as_bytes()),
            hex::encode(&pair.wire[0].1[..8]),
            hex::encode(private)
        );
        let dir = tempfile::tempdir().expect("a temporary directory");
        let file = |name: &str, content: &[u8]| {
            let path = dir.path().join(name);
            fs::write(&path, content).expect("a file");
            path
        };
        let output = Command::new("python3")
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../e2e/interop/gdoi/known-answers.py"))
            .arg(file("capture.pcap", &capture))
            .arg(file("secrets", secrets.as_bytes()))
            .output()
            .expect("python3");
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{proposal:?}: {text}");
        assert!(text.contains("# all agree"), "{proposal:?}: {text}");
        assert!(text.contains("HASH of PUSH-ACK"), "{proposal:?}: {text}");
    }
}
