//! Tests of registration and several rekeys against `peer.py`, as both key server and member.

use gdoi::crypto::{DigestEncoding, HashAlgorithm, SignatureFormat};
use gdoi::push::sender::PushMessage;
use gdoi::wire::{Delete, GroupPolicy, KeyDownload};
use gikev2::wire::{RekeySpi, Spi};
use nix::sys::signal::{Signal, kill};

use crate::key_server::KeyServer;
use crate::member::Member;
use crate::network::{MEMBER, Network, SERVER};
use crate::{GROUP, PRE_SHARED_KEY, group};

#[test]
#[ignore = "needs root and python3-cryptography"]
fn member_interoperates_with_python_key_server() {
    let network = Network::new();
    let port = network.bind(MEMBER);
    let arguments = ["key-server", &SERVER.to_string(), "1", "gcm"];
    let server = network.start(SERVER, "peer.py", &arguments);
    let mut member = Member::new(port);
    member.run_until("registration", |member| member.registration.is_some());
    let registration = member.registration.as_ref().expect("a registration");
    assert_eq!(registration.policy.teks.len(), 1);
    assert_eq!(registration.keys.sender_ids.as_ref().map(|ids| ids.bits), Some(16));

    // The script sends TEKs, then a new KEK, then a TEK under the new KEK.
    let first = registration.policy.kek.as_ref().expect("a KEK").spi;
    member.run_until("TEK under a new KEK", |member| {
        let new = |rekey: &gdoi::push::receiver::AcceptedPush| {
            rekey.spi != first && !rekey.keys.teks.is_empty()
        };
        member.rekeys.iter().any(new)
    });
    assert!(member.rekeys.iter().any(|it| it.new_kek.is_some()));
    // The script deletes all TEKs when it shuts down.
    kill(server.id(), Signal::SIGTERM).expect("the child can be signalled");
    member.run_until("deletion", |member| {
        let last = member.rekeys.last();
        last.is_some_and(|last| last.deletes.all_teks)
    });
    let log = server.log();
    assert!(log.contains("acknowledgement: good"), "{log}");
    assert!(!log.contains("BAD"), "{log}");
}

#[test]
#[ignore = "needs root and python3-cryptography"]
fn key_server_interoperates_with_python_member() {
    let serve = |hash: HashAlgorithm, encoding: DigestEncoding| {
        let network = Network::new();
        let form = SignatureFormat { hash, encoding };
        let mut server = KeyServer::new(network.bind(SERVER), form);
        let key = std::str::from_utf8(PRE_SHARED_KEY).expect("text");
        let [local, remote, group] = [MEMBER.to_string(), SERVER.to_string(), GROUP.to_string()];
        let member = network.start(MEMBER, "peer.py", &["member", &local, &remote, &group, key]);
        server.serve_until("registration", |_| member.log().contains("\nregistered\n"));
        assert_eq!(server.registered, [1]);
        rekey(&mut server, hash);
        let log = member.log();
        let hash = format!("{hash:?}").to_lowercase();
        for expected in [
            format!("{hash} {encoding:?}: good"),
            format!("KEK {}", "4e".repeat(16)),
            "TEK 00001002".to_owned(),
            format!("deleted {:08x}", group::TEK.0),
        ] {
            assert!(log.contains(&expected), "{form:?}: no {expected:?} in {log}");
        }
        assert!(!log.contains("BAD"), "{form:?}: {log}");
    };
    std::thread::scope(|scope| {
        for (hash, encoding) in [
            (HashAlgorithm::Sha256, DigestEncoding::DigestInfo),
            (HashAlgorithm::Sha256, DigestEncoding::BareHash),
            (HashAlgorithm::Sha1, DigestEncoding::DigestInfo),
        ] {
            scope.spawn(move || serve(hash, encoding));
        }
    });
}

/// Sends four rekeys and waits for each acknowledgement: a TEK, a new KEK, a TEK under the new KEK,
/// and the deletion of the original TEK.
fn rekey(server: &mut KeyServer, hash: HashAlgorithm) {
    let new = RekeySpi([0x4e; 16]);
    let tek = |spi| {
        let policy = GroupPolicy { teks: vec![group::tek_policy(spi)], ..GroupPolicy::default() };
        let keys = KeyDownload { teks: vec![group::tek_keys(spi)], ..KeyDownload::default() };
        (policy, keys)
    };
    let (policy, keys) = tek(Spi(0x1001));
    server.push_keys(&group::kek(group::KEK), 1, &policy, &keys);
    let policy = GroupPolicy { kek: Some(group::kek_policy(new, hash)), ..GroupPolicy::default() };
    let keys = KeyDownload { kek: Some(group::kek_keys(new, true)), ..KeyDownload::default() };
    server.push_keys(&group::kek(group::KEK), 2, &policy, &keys);
    let (policy, keys) = tek(Spi(0x1002));
    server.push_keys(&group::kek(new), 1, &policy, &keys);
    let deletes = [Delete::Teks(vec![group::TEK])];
    let message = PushMessage { sequence: 2, deletes: &deletes, update: None };
    server.push(&group::kek(new), &message);
}
