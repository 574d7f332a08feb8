//! Tests of the rekey signing key: a key server with a different key is rejected, and interrupted
//! key changes are atomic.

use std::path::Path;
use std::time::Duration;

use crate::support::cluster::PATIENCE;
use crate::support::process::{Processes, keyed, policy, shows};
use crds::admin::path;
use crds::admin::request::{RekeyRequest, SigningKeyRotationRequest};
use crds::admin::status::GroupStatus;
use crds::policy::{GroupPolicy, SignatureAlgorithm};
use nix::sys::signal::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Returns a policy that uses Ed25519, whose signing key is fast to generate.
fn quick() -> GroupPolicy {
    let mut policy = policy("voice", 7);
    policy.rekey.signature = SignatureAlgorithm::Ed25519;
    policy
}

/// Starts `count` key servers with the group `voice`, and returns them with the fingerprint of its
/// signing key.
async fn serving(count: usize) -> (Processes, String) {
    let mut servers = Processes::prepare(count);
    for index in 0..count {
        servers.start(index);
    }
    for index in 0..count {
        servers.ready(index).await;
    }
    let client = servers.client(&[0]);
    client.put_group(&quick()).await.expect("accepted");
    let fingerprint = signing_key(&keyed(&client, "voice").await);
    (servers, fingerprint)
}

fn signing_key(group: &GroupStatus) -> String {
    group
        .signing_key
        .as_ref()
        .expect("a key")
        .fingerprint
        .clone()
}

/// Waits until all three key servers have the same signing key and no pending key, and returns its
/// fingerprint. Replicas may lag briefly.
async fn the_one_key(servers: &Processes) -> String {
    let deadline = runtime::clock::now() + PATIENCE;
    loop {
        let mut keys = Vec::new();
        for index in 0..3 {
            let group = servers.client(&[index]).group("voice").await;
            let group = group.expect("it answers");
            keys.push((signing_key(&group), group.next_signing_key));
        }
        if keys.iter().all(|key| *key == keys[0] && key.1.is_none()) {
            return keys.remove(0).0;
        }
        assert!(runtime::clock::now() < deadline, "{keys:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn copy(from: &Path, to: &Path) {
    std::fs::remove_dir_all(to).expect("removed");
    std::fs::create_dir(to).expect("made");
    for entry in std::fs::read_dir(from).expect("readable") {
        let entry = entry.expect("readable");
        std::fs::copy(entry.path(), to.join(entry.file_name())).expect("copied");
    }
}

// GET VPN row 70
#[tokio::test]
async fn a_key_server_with_another_signing_key_is_not_admitted_and_the_others_name_it_with_both() {
    let (mut elsewhere, theirs) = serving(1).await;
    elsewhere.end(0, Signal::SIGTERM);
    let (mut servers, ours) = serving(3).await;
    assert_ne!(theirs, ours);
    servers.end(2, Signal::SIGTERM);
    copy(&elsewhere.data(0), &servers.data(2));
    servers.start(2);
    for index in [0, 1] {
        let client = servers.client(&[index]);
        let words = format!("it signs rekeys of `voice` with {theirs}, this one with {ours}");
        // The peer may send its first hello before it has loaded its signing keys, so poll.
        let status = shows(&client, "the rejection names both signing keys", |status| {
            let mut refused = status.refused_peers.iter();
            refused.any(|refused| refused.reason.contains(&words))
        })
        .await;
        let [refused] = status.refused_peers.as_slice() else {
            panic!("{:?}", status.refused_peers);
        };
        assert_eq!(refused.name, "ks-2");
        servers
            .logged(index, "rejected a key server of another incarnation")
            .await;
    }
    // The cluster keeps working without the rejected key server.
    let client = servers.client(&[0, 1]);
    client
        .rekey("voice", &RekeyRequest::default())
        .await
        .expect("two key servers are a quorum");
    let what = "ks-0 is primary and reports ks-2 as unreachable";
    shows(&servers.client(&[0]), what, |status| {
        let mut peers = status.peers.iter();
        let other = peers
            .find(|peer| peer.name == "ks-2")
            .expect("ks-2 is still listed");
        status.primary.as_deref() == Some("ks-0") && other.reachable == Some(false)
    })
    .await;
    let group = client.group("voice").await.expect("status");
    assert_eq!(signing_key(&group), ours);
}

// GET VPN row 202
#[tokio::test]
async fn an_import_cut_off_and_a_rotation_whose_primary_is_killed_leave_one_whole_key() {
    let (mut servers, old) = serving(3).await;
    // Send only half of an import request's body.
    let mut stream = servers.connect_as_administrator(0).await;
    let body = "{\"label\":\"half\",\"encryptedPem\":\"-----BEGIN ENCRYPTED PRIVATE KEY-----\\nMII";
    let head = format!(
        "POST {} HTTP/1.1\r\nHost: ks\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        path::signing_key_import("voice"),
        body.len() * 2,
    );
    stream.write_all(head.as_bytes()).await.expect("sent");
    stream.shutdown().await.expect("closed");
    let mut answer = String::new();
    // The server may close the connection without a response.
    let _ = stream.read_to_string(&mut answer).await;
    assert!(!answer.starts_with("HTTP/1.1 200"), "{answer}");

    for round in 0..3 {
        let client = servers.client(&[0, 1, 2]);
        let primary = servers.primary(&[0, 1, 2]).await;
        let at_primary = servers.client(&[primary]);
        let request = SigningKeyRotationRequest::default();
        let rotation =
            tokio::spawn(async move { at_primary.rotate_signing_key("voice", &request).await });
        // Vary the delay to kill the primary before, during and after the commit.
        tokio::time::sleep(Duration::from_millis(round * 8)).await;
        servers.end(primary, Signal::SIGKILL);
        let told = rotation.await.expect("no panic");
        println!("round {round}: the rotation returned {told:?}");
        servers.start(primary);
        servers.ready(primary).await;
        // Wait for a confirmed primary. A new leader accepts no changes until it has applied its
        // predecessor's committed entries.
        servers.primary(&[0, 1, 2]).await;
        let key = the_one_key(&servers).await;
        if let Ok(new) = told {
            assert_eq!(
                key, new.fingerprint,
                "an acknowledged rotation must survive"
            );
        } else if round == 0 {
            println!("the old key stays: {}", key == old);
        }
        let before = client.group("voice").await.expect("status").generation;
        let rekeyed = client.rekey("voice", &RekeyRequest::default()).await;
        assert!(rekeyed.expect("rekeys go on").generation > before);
    }
}
