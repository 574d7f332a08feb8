//! Tests against a scripted member and key server that emulate router quirks. The scripts verify
//! every hash and signature they receive and print "good" or "BAD".

use gdoi::crypto::SignatureForm;
use gdoi::wire::{GroupPolicy, KeyDownload};
use gikev2::wire::Spi;

use crate::group;
use crate::key_server::KeyServer;
use crate::member::Member;
use crate::network::{MEMBER, Network, Process, SERVER};

/// Starts `probe.py` as `role`.
fn start(network: &Network, role: &str, odd: &[&str]) -> Process {
    let (local, remote) = if role == "member" {
        (MEMBER, SERVER)
    } else {
        (SERVER, MEMBER)
    };
    let (own, other) = (local.to_string(), remote.to_string());
    network.start(local, "probe.py", &[&[role, &own, &other], odd].concat())
}

fn check(process: &Process, odd: &[&str], ended: Option<bool>) {
    let log = process.log();
    let good = ended == Some(true) && log.contains("good") && !log.contains("BAD");
    assert!(good, "{odd:?}: {log}");
}

#[test]
#[ignore = "needs root and python3-cryptography"]
fn members_with_oddities_register_and_take_rekeys() {
    let oddities: [(&[&str], &[u16]); 3] = [
        (&[], &[1]),
        (
            &[
                "several",
                "nat-d",
                "port",
                "sender-ids",
                "unknown-group",
                "twice",
            ],
            &[3],
        ),
        (&["basic", "identity-port", "again", "leave"], &[1, 1]),
    ];
    let serve = |odd: &[&str], registered: &[u16]| {
        let network = Network::new();
        let mut server = KeyServer::new(network.port(SERVER), SignatureForm::default());
        let mut member = start(&network, "member", odd);
        server.serve("registration", |it| it.registered.len() == registered.len());
        assert_eq!(server.registered, registered);
        for sequence in [1, 2] {
            let spi = Spi(0x1000 + sequence);
            let policy = GroupPolicy {
                teks: vec![group::tek_policy(spi)],
                ..GroupPolicy::default()
            };
            let keys = KeyDownload {
                teks: vec![group::tek_keys(spi)],
                ..KeyDownload::default()
            };
            server.push_keys(&group::kek(group::KEK), sequence, &policy, &keys);
        }
        assert_eq!(server.closed, usize::from(odd.contains(&"leave")));
        let mut ended = None;
        server.serve("member exit", |_| {
            ended = member.ended();
            ended.is_some()
        });
        check(&member, odd, ended);
    };
    std::thread::scope(|scope| {
        for (odd, registered) in oddities {
            scope.spawn(|| serve(odd, registered));
        }
    });
}

#[test]
#[ignore = "needs root and python3-cryptography"]
fn key_servers_with_oddities_are_registered_with_and_their_rekeys_taken() {
    let oddities: [&[&str]; 4] = [
        &[],
        &[
            "two", "basic", "private", "der-bits", "raw-hash", "from-0", "short-id",
        ],
        &["unicast", "minimal", "no-bits", "padded-length"],
        &["no-ack"],
    ];
    let register = |odd: &[&str]| {
        let network = Network::new();
        let port = network.port(MEMBER);
        let mut server = start(&network, "key-server", odd);
        let mut member = Member::new(port);
        let mut ended = None;
        member.run("key server exit", |_| {
            ended = server.ended();
            ended.is_some()
        });
        check(&server, odd, ended);
        assert_eq!(member.rekeys.len(), 6, "{odd:?}");
        let last = &member.rekeys[5].deletes;
        assert!(last.all_teks && last.no_kek, "{odd:?}");
    };
    std::thread::scope(|scope| {
        for odd in oddities {
            scope.spawn(move || register(odd));
        }
    });
}
