//! Tests of the rekey signing key: a key server with a different key is rejected, and interrupted
//! key changes are atomic.

use std::path::Path;
use std::time::Duration;

use crds::admin::path;
use crds::admin::request::{RekeyRequest, SigningKeyRotationRequest};
use crds::admin::status::GroupStatus;
use crds::policy::{GroupPolicy, SignatureAlgorithm};
use key_servers::process::{Processes, policy, wait_for_keys, wait_for_status};
use key_servers::waiting::retry_until;
use nix::sys::signal::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Returns a policy that uses Ed25519, whose signing key is fast to generate.
fn ed25519_policy() -> GroupPolicy {
    let mut policy = policy("voice", 7);
    policy.rekey.signature = SignatureAlgorithm::Ed25519;
    policy
}

/// Starts `count` key servers with the group `voice`, and returns them with the fingerprint of its
/// signing key.
async fn start_with_group(count: usize) -> (Processes, String) {
    let mut servers = Processes::prepare(count);
    for index in 0..count {
        servers.start(index);
    }
    for index in 0..count {
        servers.wait_until_ready(index).await;
    }
    let client = servers.client(&[0]);
    client.put_group(&ed25519_policy()).await.expect("accepted");
    let fingerprint = signing_key_fingerprint(&wait_for_keys(&client, "voice").await);
    (servers, fingerprint)
}

fn signing_key_fingerprint(group: &GroupStatus) -> String {
    group.signing_key.as_ref().expect("a key").fingerprint.clone()
}

/// Waits until all three key servers have the same signing key and no pending key, and returns its
/// fingerprint. Replicas may lag briefly.
async fn wait_for_common_key(servers: &Processes) -> String {
    retry_until("all key servers have the same key", async || {
        let mut keys = Vec::new();
        for index in 0..3 {
            let group = servers.client(&[index]).group("voice").await;
            let group = group.expect("it answers");
            keys.push((signing_key_fingerprint(&group), group.next_signing_key));
        }
        let is_common = keys.iter().all(|key| *key == keys[0] && key.1.is_none());
        is_common.then(|| keys[0].0.clone()).ok_or(keys)
    })
    .await
}

fn replace_directory(from: &Path, to: &Path) {
    std::fs::remove_dir_all(to).expect("removed");
    std::fs::create_dir(to).expect("made");
    for entry in std::fs::read_dir(from).expect("readable") {
        let entry = entry.expect("readable");
        std::fs::copy(entry.path(), to.join(entry.file_name())).expect("copied");
    }
}

// GET VPN row 70
#[tokio::test]
async fn peer_with_different_signing_key_is_rejected_with_both_fingerprints() {
    let (mut other_cluster, theirs) = start_with_group(1).await;
    other_cluster.stop(0, Signal::SIGTERM);
    let (mut servers, ours) = start_with_group(3).await;
    assert_ne!(theirs, ours);
    servers.stop(2, Signal::SIGTERM);
    replace_directory(&other_cluster.data_directory(0), &servers.data_directory(2));
    servers.start(2);
    for index in [0, 1] {
        let client = servers.client(&[index]);
        let expected = format!("it signs rekeys of `voice` with {theirs}, this one with {ours}");
        // The peer may send its first hello before it has loaded its signing keys, so poll.
        let status = wait_for_status(&client, "the rejection names both signing keys", |status| {
            let mut rejected = status.refused_peers.iter();
            rejected.any(|rejected| rejected.reason.contains(&expected))
        })
        .await;
        let [rejected] = status.refused_peers.as_slice() else {
            panic!("{:?}", status.refused_peers);
        };
        assert_eq!(rejected.name, "ks-2");
        servers.wait_for_log(index, "rejected a key server of another incarnation").await;
    }
    // The cluster keeps working without the rejected key server.
    let client = servers.client(&[0, 1]);
    client.rekey("voice", &RekeyRequest::default()).await.expect("two key servers are a quorum");
    let what = "ks-0 is primary and reports ks-2 as unreachable";
    wait_for_status(&servers.client(&[0]), what, |status| {
        let mut peers = status.peers.iter();
        let other = peers.find(|peer| peer.name == "ks-2").expect("ks-2 is still listed");
        status.primary.as_deref() == Some("ks-0") && other.reachable == Some(false)
    })
    .await;
    let group = client.group("voice").await.expect("status");
    assert_eq!(signing_key_fingerprint(&group), ours);
}

// GET VPN row 202
#[tokio::test]
async fn interrupted_import_and_rotation_are_atomic() {
    let (mut servers, old) = start_with_group(3).await;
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
    let mut response = String::new();
    // The server may close the connection without a response.
    let _ = stream.read_to_string(&mut response).await;
    assert!(!response.starts_with("HTTP/1.1 200"), "{response}");

    for round in 0..3 {
        let client = servers.client(&[0, 1, 2]);
        let primary = servers.wait_for_primary(&[0, 1, 2]).await;
        let at_primary = servers.client(&[primary]);
        let request = SigningKeyRotationRequest::default();
        let rotation =
            tokio::spawn(async move { at_primary.rotate_signing_key("voice", &request).await });
        // Vary the delay to kill the primary before, during and after the commit.
        tokio::time::sleep(Duration::from_millis(round * 8)).await;
        servers.stop(primary, Signal::SIGKILL);
        let result = rotation.await.expect("no panic");
        println!("round {round}: the rotation returned {result:?}");
        servers.start(primary);
        servers.wait_until_ready(primary).await;
        // Wait for a confirmed primary. A new leader accepts no changes until it has applied its
        // predecessor's committed entries.
        servers.wait_for_primary(&[0, 1, 2]).await;
        let key = wait_for_common_key(&servers).await;
        if let Ok(new) = result {
            assert_eq!(key, new.fingerprint, "an acknowledged rotation must survive");
        } else if round == 0 {
            println!("the old key stays: {}", key == old);
        }
        let before = client.group("voice").await.expect("status").generation;
        let rekeyed = client.rekey("voice", &RekeyRequest::default()).await;
        assert!(rekeyed.expect("rekeys go on").generation > before);
    }
}
