//! Tests against a scripted member and key server that emulate router quirks. The scripts verify
//! every hash and signature they receive and print "good" or "BAD".

use gdoi::crypto::SignatureFormat;
use gdoi::wire::{GroupPolicy, KeyDownload};
use gikev2::wire::Spi;

use crate::group;
use crate::key_server::KeyServer;
use crate::member::Member;
use crate::network::{MEMBER, Network, Process, SERVER};

/// Starts `probe.py` as `role`.
fn start(network: &Network, role: &str, quirks: &[&str]) -> Process {
    let (local, remote) = if role == "member" { (MEMBER, SERVER) } else { (SERVER, MEMBER) };
    let local_arg = local.to_string();
    let remote_arg = remote.to_string();
    network.start(local, "probe.py", &[&[role, &local_arg, &remote_arg], quirks].concat())
}

fn assert_script_passed(process: &Process, quirks: &[&str], exit_success: Option<bool>) {
    let log = process.log();
    let good = exit_success == Some(true) && log.contains("good") && !log.contains("BAD");
    assert!(good, "{quirks:?}: {log}");
}

#[test]
#[ignore = "needs root and python3-cryptography"]
fn interoperates_with_member_quirks() {
    let cases: [(&[&str], &[u16]); 3] = [
        (&[], &[1]),
        (&["several", "nat-d", "port", "sender-ids", "unknown-group", "twice"], &[3]),
        (&["basic", "identity-port", "again", "leave"], &[1, 1]),
    ];
    let serve = |quirks: &[&str], registered: &[u16]| {
        let network = Network::new();
        let mut server = KeyServer::new(network.bind(SERVER), SignatureFormat::default());
        let mut member = start(&network, "member", quirks);
        server.serve_until("registration", |it| it.registered.len() == registered.len());
        assert_eq!(server.registered, registered);
        for sequence in [1, 2] {
            let spi = Spi(0x1000 + sequence);
            let policy =
                GroupPolicy { teks: vec![group::tek_policy(spi)], ..GroupPolicy::default() };
            let keys = KeyDownload { teks: vec![group::tek_keys(spi)], ..KeyDownload::default() };
            server.push_keys(&group::kek(group::KEK), sequence, &policy, &keys);
        }
        assert_eq!(server.closed, usize::from(quirks.contains(&"leave")));
        let mut exit_success = None;
        server.serve_until("member exit", |_| {
            exit_success = member.exit_success();
            exit_success.is_some()
        });
        assert_script_passed(&member, quirks, exit_success);
    };
    std::thread::scope(|scope| {
        for (quirks, registered) in cases {
            scope.spawn(|| serve(quirks, registered));
        }
    });
}

#[test]
#[ignore = "needs root and python3-cryptography"]
fn interoperates_with_key_server_quirks() {
    let cases: [&[&str]; 4] = [
        &[],
        &["two", "basic", "private", "der-bits", "raw-hash", "from-0", "short-id"],
        &["unicast", "minimal", "no-bits", "padded-length"],
        &["no-ack"],
    ];
    let register = |quirks: &[&str]| {
        let network = Network::new();
        let port = network.bind(MEMBER);
        let mut server = start(&network, "key-server", quirks);
        let mut member = Member::new(port);
        let mut exit_success = None;
        member.run_until("key server exit", |_| {
            exit_success = server.exit_success();
            exit_success.is_some()
        });
        assert_script_passed(&server, quirks, exit_success);
        assert_eq!(member.rekeys.len(), 6, "{quirks:?}");
        let last = &member.rekeys[5].deletes;
        assert!(last.all_teks && last.no_kek, "{quirks:?}");
    };
    std::thread::scope(|scope| {
        for quirks in cases {
            scope.spawn(move || register(quirks));
        }
    });
}
