//! Tests of the status, logs and metrics that key servers report about themselves and their peers.

use std::net::IpAddr;

use crds::admin::client::Client;
use crds::admin::request::{RekeyRequest, SigningKeyExportRequest};
use crds::admin::status::GroupStatus;
use key_servers::member::Member;
use key_servers::process::{Processes, policy, remove, wait_for_keys};
use key_servers::waiting::{poll_until, retry_until};
use nix::sys::signal::Signal;

use crate::support::cluster::{Cluster, RELAXED_TIMING};

const KEY: [u8; 32] = [0x0c; 32];

fn spis(status: &GroupStatus) -> Vec<String> {
    status.traffic_keys.iter().map(|key| key.spi.clone()).collect()
}

/// Returns whether the queried key server reports the peer `name` as reachable.
async fn peer_reachable(client: &Client, name: &str) -> Option<bool> {
    let status = client.status().await.ok()?;
    let peer = status.peers.into_iter().find(|peer| peer.name == name)?;
    peer.reachable
}

// GET VPN row 62
#[tokio::test]
async fn every_key_server_begins_as_a_replica_and_then_one_leads() {
    let servers = Processes::prepare(3).start_all().await;
    for index in 0..3 {
        let log = servers.wait_for_log(index, "from=joining to=replica").await;
        let roles: Vec<&str> = log.lines().filter(|line| line.contains("raft::role")).collect();
        assert!(roles[0].contains("from=joining to=replica"), "{roles:?}");
        assert!(roles[1..].iter().all(|line| !line.contains("from=joining")), "{roles:?}");
        let primary = roles.iter().position(|line| line.contains("to=primary"));
        assert_eq!(primary.is_some(), index == 0, "{roles:?}");
        assert_ne!(primary, Some(0));
    }
}

// GET VPN rows 53, 63
#[tokio::test(flavor = "multi_thread")]
async fn the_highest_priority_leads_after_each_of_twenty_cold_starts() {
    for run in 0..20_usize {
        let top = run % 3;
        let mut priorities = vec![95, 90, 85];
        priorities[top] = 100;
        let cluster = Cluster::start_with_priorities(3, priorities).await;
        poll_until("the highest priority leads", async || {
            (cluster.wait_for_primary().await == top).then_some(())
        })
        .await;
        for index in 0..3 {
            let node = cluster.node(index);
            node.consensus.handle.raft.shutdown().await.expect("stops");
        }
    }
}

// GET VPN row 54
#[tokio::test(flavor = "multi_thread")]
async fn of_equal_priorities_the_highest_address_leads_after_a_cold_start() {
    let mut cluster = Cluster::prepare(3, RELAXED_TIMING);
    cluster.priorities = vec![100; 3];
    // The first address would be the highest if the addresses were compared as strings.
    let addresses = [[10, 0, 0, 9], [10, 0, 0, 10], [10, 0, 0, 1]];
    cluster.ike_addresses = addresses.map(IpAddr::from).to_vec();
    for index in 0..3 {
        cluster.restart(index).await;
    }
    poll_until("the highest address leads", async || {
        (cluster.wait_for_primary().await == 1).then_some(())
    })
    .await;
}

// GET VPN row 72
#[tokio::test]
async fn paused_peer_is_reported_unreachable_until_resumed() {
    let servers = Processes::prepare(3).start_all().await;
    let primary = servers.client(&[0]);
    poll_until("ks-2 is reachable", async || {
        (peer_reachable(&primary, "ks-2").await == Some(true)).then_some(())
    })
    .await;
    servers.signal(2, Signal::SIGSTOP);
    poll_until("ks-2 is unreachable", async || {
        (peer_reachable(&primary, "ks-2").await == Some(false)).then_some(())
    })
    .await;
    servers.signal(2, Signal::SIGCONT);
    poll_until("ks-2 is reachable again", async || {
        (peer_reachable(&primary, "ks-2").await == Some(true)).then_some(())
    })
    .await;
}

/// Returns the counts of messages and bytes sent to and received from the peer `name`.
async fn peer_traffic(client: &Client, name: &str) -> Option<[u64; 4]> {
    let status = client.status().await.ok()?;
    let peer = status.peers.into_iter().find(|peer| peer.name == name)?;
    Some([peer.messages_sent, peer.messages_received, peer.octets_sent, peer.octets_received])
}

#[tokio::test]
async fn messages_to_and_from_each_key_server_are_counted() {
    let servers = Processes::prepare(3).start_all().await;
    // Check both ends: the primary sends requests on its outgoing connections, and the replicas
    // respond on them.
    for (index, other) in [(0, "ks-1"), (0, "ks-2"), (1, "ks-0"), (2, "ks-0")] {
        let client = servers.client(&[index]);
        let first =
            poll_until("the peer is listed", async || peer_traffic(&client, other).await).await;
        poll_until("all four counters grow", async || {
            let now = peer_traffic(&client, other).await?;
            let grown = now.iter().zip(&first).all(|(now, first)| now > first);
            grown.then_some(())
        })
        .await;
    }
    let published = [
        "getvpn_keyserver_peer_messages_total{peer=\"ks-2\",direction=\"sent\"} ",
        "getvpn_keyserver_peer_octets_total{peer=\"ks-2\",direction=\"received\"} ",
    ];
    poll_until("the peer metrics are exported", async || {
        let text = servers.get(0, "/metrics");
        let all = published.iter().all(|line| text.contains(line));
        all.then_some(())
    })
    .await;
}

// GET VPN row 50
#[tokio::test]
async fn removing_a_key_server_keeps_keys_and_causes_no_rekey() {
    let servers = Processes::prepare(3).start_all().await;
    let client = servers.client(&[0, 1]);
    client.put_group(&policy("voice", 7)).await.expect("accepted");
    let before = wait_for_keys(&client, "voice").await;
    // The keys may reach the replica that the member registers with slightly later.
    wait_for_keys(&servers.client(&[1]), "voice").await;
    let mut member = Member::new().await;
    member.register("m-1.member.getvpn", &KEY, 7, servers.ike_address(1));
    member.run_until("it is registered", |member| member.registrations == 1).await;
    remove(&client, "ks-2").await;
    let names = poll_until("the group shrinks", async || {
        let status = client.status().await.ok()?;
        let names: Vec<String> = status.peers.into_iter().map(|peer| peer.name).collect();
        (names.len() == 2).then_some(names)
    })
    .await;
    assert_eq!(names, ["ks-0", "ks-1"]);
    let after = wait_for_keys(&client, "voice").await;
    assert_eq!(spis(&after), spis(&before));
    assert_eq!(after.generation, before.generation, "no rekey was made");
    assert_eq!(after.rekeys, before.rekeys);
    client.rekey("voice", &RekeyRequest::default()).await.expect("committed");
    member.run_until("it has the rekey", |member| member.rekeys.len() == 1).await;
    assert_eq!(member.registrations, 1);
}

// GET VPN row 47
#[tokio::test]
async fn registrations_and_rekeys_are_counted_and_timed() {
    let servers = Processes::prepare(1).start_all().await;
    let client = servers.client(&[0]);
    // Without retransmissions, a member counts as silent if it has not acknowledged a rekey within
    // ten seconds.
    let mut no_retransmit = policy("voice", 7);
    no_retransmit.rekey.retransmit_attempts = 0;
    client.put_group(&no_retransmit).await.expect("accepted");
    wait_for_keys(&client, "voice").await;
    let mut member = Member::new().await;
    member.register("m-1.member.getvpn", &KEY, 7, servers.ike_address(0));
    member.run_until("it is registered", |member| member.registrations == 1).await;
    client.rekey("voice", &RekeyRequest::default()).await.expect("committed");
    member.run_until("it has the rekey", |member| member.rekeys.len() == 1).await;
    let mut rejected = Member::new().await;
    rejected.register("m-2.member.getvpn", &KEY, 8, servers.ike_address(0));
    rejected.run_until("it is refused", |member| member.has_failed()).await;
    // This member registers and then disappears before the next rekey.
    let mut silent = Member::new().await;
    silent.register("m-3.member.getvpn", &KEY, 7, servers.ike_address(0));
    silent.run_until("it is registered", |member| member.registrations == 1).await;
    drop(silent);
    client.rekey("voice", &RekeyRequest::default()).await.expect("committed");
    member.run_until("it has the second rekey", |member| member.rekeys.len() == 2).await;
    let lines = [
        // Registration metrics: successes, their duration, and rejections.
        "getvpn_registration_seconds_count{result=\"granted\"} 2",
        "getvpn_registration_seconds_sum{result=\"granted\"} ",
        "getvpn_registration_rejected_total{reason=\"group_not_found\"} 1",
        // Rekey metrics: successes, failures, and acknowledgement latency.
        "getvpn_rekey_total{result=\"acknowledged\"} 1",
        "getvpn_rekey_total{result=\"silent_members\"} 1",
        "getvpn_rekey_acknowledgement_seconds_count 2",
    ];
    retry_until("all metrics are exported", async || {
        let text = servers.get(0, "/metrics");
        let all = lines.iter().all(|line| text.contains(line));
        all.then_some(()).ok_or(text)
    })
    .await;
}

// GET VPN row 201
#[tokio::test]
async fn private_signing_key_is_not_stored_in_plaintext() {
    let mut servers = Processes::prepare(1).start_all().await;
    let client = servers.client(&[0]);
    client.put_group(&policy("voice", 7)).await.expect("accepted");
    wait_for_keys(&client, "voice").await;
    let passphrase = "correct horse battery".to_owned();
    let export = SigningKeyExportRequest { passphrase: passphrase.clone() };
    let exported = client.export_signing_key("voice", &export).await.expect("exported");
    let key = keyserver::signing_key::import(&exported.encrypted_pem, &passphrase).expect("ours");
    let private: &[u8] = &key.private_key;
    // Search for bytes from the middle of the key, past the DER prefix that all keys of this type
    // share.
    let part = &private[private.len() / 2..private.len() / 2 + 32];
    servers.stop(0, Signal::SIGTERM);
    let mut files = vec![servers.home().to_owned()];
    let mut read = 0;
    while let Some(path) = files.pop() {
        if path.is_dir() {
            let entries = std::fs::read_dir(&path).expect("readable");
            files.extend(entries.map(|entry| entry.expect("an entry").path()));
            continue;
        }
        let bytes = std::fs::read(&path).expect("readable");
        read += 1;
        assert!(
            !bytes.windows(part.len()).any(|window| window == part),
            "{} holds the key",
            path.display()
        );
        let text = String::from_utf8_lossy(&bytes).into_owned();
        let hexadecimal: String = part.iter().map(|byte| format!("{byte:02x}")).collect();
        assert!(!text.contains(&hexadecimal), "{}", path.display());
    }
    assert!(read >= 4, "configuration, log, store and keys: {read}");
}
