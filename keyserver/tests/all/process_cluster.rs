//! Tests of key server processes configured like StatefulSet replicas: host names, scale-up,
//! removal, graceful shutdown and credential reload.

use std::time::Duration;

use crds::admin::client::ClientError;
use crds::admin::error::ErrorCode;
use key_servers::member::Member;
use key_servers::process::{
    Processes, policy, rekey_after_failover, remove, try_remove, wait_for_keys, wait_for_status,
};
use key_servers::waiting::{poll_until, wait_until};
use nix::sys::signal::Signal;

#[tokio::test]
async fn replicas_take_identity_from_environment_and_connect_by_host_name() {
    let servers = Processes::prepare_shared(3).start_all().await;
    let status = servers.client(&[1]).status().await.expect("status");
    assert_eq!(status.name, "ks-1");
    assert_eq!(status.primary.as_deref(), Some("ks-0"));
    let primary = status.primary_admin_address.expect("known");
    assert!(primary.starts_with("localhost:"), "{primary}");
    assert!(
        status.peers.iter().all(|peer| peer.address.starts_with("localhost:")),
        "{:?}",
        status.peers
    );
    let priorities: Vec<u8> = status.peers.iter().map(|peer| peer.priority).collect();
    assert_eq!(priorities, [100, 95, 90]);
    // The replicas became ready without any group. A change sent to a replica is redirected to the
    // primary's host name.
    servers.client(&[2]).put_group(&policy("voice", 7)).await.expect("accepted");
}

#[tokio::test]
async fn startup_error_names_missing_environment_variable() {
    let servers = Processes::prepare_shared(1);
    let path = servers.config_path(0);
    for (variable, expected) in [
        ("GETVPN_NAME", "name: is absent and GETVPN_NAME is not set"),
        ("GETVPN_ADDRESSES", "ike.addresses: is absent and GETVPN_ADDRESSES is not set"),
    ] {
        let output = std::process::Command::new(env!("CARGO_BIN_EXE_keyserver"))
            .arg("--config")
            .arg(&path)
            .env("GETVPN_NAME", "ks-0")
            .env("GETVPN_ADDRESSES", "127.0.1.1")
            .env_remove(variable)
            .output()
            .expect("the program starts");
        assert_eq!(output.status.code(), Some(i32::from(runtime::exit::USAGE)), "{variable}");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.contains(expected), "{stderr}");
    }
}

#[tokio::test]
async fn replica_waiting_for_peers_does_not_spin() {
    let mut servers = Processes::prepare_shared(3);
    servers.start(0);
    wait_for_status(&servers.client(&[0]), "the admin API responds", |_| true).await;
    servers.wait_for_log(0, "data directory is empty").await;
    // A spinning thread is always runnable, however little CPU time it gets.
    for _ in 0..10 {
        let mut previous = None;
        wait_until("no thread runs between two polls", || {
            let current = servers.context_switches_if_sleeping(0);
            let was_idle = current.is_some() && current == previous;
            previous = current;
            was_idle.then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn graceful_shutdown_of_primary_causes_no_outage() {
    let mut servers = Processes::prepare_shared(3).start_all().await;
    let client = servers.client(&[1, 2]);
    client.put_group(&policy("voice", 7)).await.expect("accepted");
    wait_for_keys(&client, "voice").await;
    servers.wait_for_primary(&[0]).await;
    servers.signal(0, Signal::SIGTERM);
    assert!(servers.wait_for_exit(0).await.success());
    let successor = servers.wait_for_primary(&[1, 2]).await;
    rekey_after_failover(&client).await;
    servers.wait_for_log(successor, "to=primary of term").await;
    // Without a leadership transfer, a replica would first have missed the heartbeats.
    let log = [servers.log(1), servers.log(2)].concat();
    assert!(!log.contains("no heartbeat from the primary"));
}

#[tokio::test]
async fn removed_primary_transfers_leadership_and_cannot_rejoin() {
    let mut servers = Processes::prepare_shared(3).start_all().await;
    let client = servers.client(&[0, 1, 2]);
    wait_for_status(&client, "ks-0 leads", |status| status.primary.as_deref() == Some("ks-0"))
        .await;
    assert_eq!(try_remove(&client, "ks-9").await, Err(ErrorCode::PeerNotFound));
    remove(&client, "ks-0").await;
    let others = servers.client(&[1, 2]);
    // A replica's status may briefly lag behind the primary's.
    let status = wait_for_status(&others, "two are left and one of them leads", |status| {
        status.peers.len() < 3 && status.primary.is_some()
    })
    .await;
    let left: Vec<&str> = status.peers.iter().map(|peer| peer.name.as_str()).collect();
    assert_eq!(left, ["ks-1", "ks-2"]);
    let term = status.term;
    servers.stop(0, Signal::SIGTERM);
    servers.start(0);
    wait_until("the removed key server reports why it is not ready", || {
        servers
            .try_get(0, "/readyz")?
            .contains(
                "was removed from the group; delete the key server, or empty its dataDirectory",
            )
            .then_some(())
    })
    .await;
    assert!(servers.get(0, "/livez").starts_with("HTTP/1.1 200"));
    let after = others.status().await.expect("status");
    assert_eq!((after.term, after.peers.len()), (term, 2));
    // Of the two remaining key servers only the primary votes, and it can be removed too.
    let primary = after.primary.expect("known");
    remove(&others, &primary).await;
    let last = if primary == "ks-1" { 2 } else { 1 };
    let alone = servers.client(&[last]).status().await.expect("status");
    assert_eq!(alone.peers.len(), 1);
    match servers.client(&[last]).remove_peer(&alone.name).await {
        Err(ClientError::Refused { body, .. }) => assert_eq!(body.code, ErrorCode::NoQuorum),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn reloads_configuration_and_ignores_invalid_file() {
    let mut servers = Processes::prepare_shared(2);
    servers.set_configured_count(0, 1);
    servers.start(0);
    servers.wait_until_ready(0).await;
    let good = std::fs::read_to_string(servers.config_path(0)).expect("readable");
    std::fs::write(servers.config_path(0), "initialMembers: [").expect("written");
    servers.wait_for_log(0, "the changed configuration is invalid").await;
    std::fs::write(servers.config_path(0), good).expect("written");
    servers.set_configured_count(0, 2);
    servers.wait_for_log(0, "has a new list of key servers").await;
    servers.start(1);
    servers.wait_until_ready(1).await;
    // The new replica can become ready before it receives the log entry that adds it to the
    // membership.
    let client = servers.client(&[1]);
    let status = wait_for_status(&client, "the cluster has two key servers", |status| {
        status.peers.len() == 2
    })
    .await;
    assert_eq!(status.primary.as_deref(), Some("ks-0"));
}

#[tokio::test]
async fn new_certificates_and_pre_shared_keys_are_used_without_a_restart() {
    let servers = Processes::prepare_shared(1).start_all().await;
    let client = servers.client(&[0]);
    client.put_group(&policy("voice", 7)).await.expect("accepted");
    wait_for_keys(&client, "voice").await;
    let metrics = servers.get(0, "/metrics");
    for purpose in ["cooperative", "admin"] {
        for date in ["expiry", "renewal"] {
            let metric =
                format!("getvpn_certificate_{date}_timestamp_seconds{{use=\"{purpose}\"}}");
            assert!(metrics.contains(&metric), "{metrics}");
        }
    }
    let old = servers.served_certificate(0, false).await;

    // The old credentials stay active while a file is invalid.
    let key = servers.home().join("tls/ks-0.key");
    std::fs::write(&key, "nothing").expect("written");
    servers.wait_for_log(0, "the changed credentials are invalid").await;
    assert_eq!(servers.served_certificate(0, false).await, old);

    let new = servers.reissue_certificate(0);
    for use_raft_port in [false, true] {
        poll_until("the new certificate is served", async || {
            (servers.served_certificate(0, use_raft_port).await == new).then_some(())
        })
        .await;
    }

    // Change a member's pre-shared key. The old key must then be rejected and the new key accepted.
    let path = servers.home().join("psk.yaml");
    let text = std::fs::read_to_string(&path).expect("readable");
    let text = text.replacen(&"0c".repeat(32), &"0f".repeat(32), 1);
    // Replace the file atomically so that the key server never reads a partial file.
    let next = path.with_extension("next");
    std::fs::write(&next, text).expect("written");
    std::fs::rename(&next, &path).expect("renamed");
    poll_until("the old key is refused", async || {
        let mut member = Member::new().await;
        member.register("m-1.member.getvpn", &[0x0c; 32], 7, servers.ike_address(0));
        let finished = |member: &Member| member.has_failed() || member.registrations == 1;
        member.run_until("the registration succeeds or fails", finished).await;
        // Stay below the rate limit for registrations, which would refuse any key.
        tokio::time::sleep(Duration::from_millis(500)).await;
        member.has_failed().then_some(())
    })
    .await;
    let mut member = Member::new().await;
    member.register("m-1.member.getvpn", &[0x0f; 32], 7, servers.ike_address(0));
    member.run_until("the new key works", |member| member.registrations == 1).await;
}
