//! Tests that connections between key servers are renewed before they expire and never outlive
//! their certificates.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::support::cluster::{
    Cluster, RELAXED_TIMING, TEST_TIMEOUT, TestCa, client_tls, constant_watch, server_tls,
    wait_until,
};
use crate::support::open;
use futures::future::select_all;
use keyserver::raft::RaftTiming;
use keyserver::raft::transport::PeerPool;
use openraft::async_runtime::WatchReceiver;
use prometheus_client::metrics::counter::Counter;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpSocket;
use tokio_rustls::TlsConnector;

/// Returns Raft timing with election timeouts long enough that a busy host does not trigger an
/// election.
fn relaxed_timing(heartbeat: Duration, connection_lifetime: Duration) -> RaftTiming {
    RaftTiming {
        heartbeat,
        election_minimum: Duration::from_secs(8),
        election_maximum: Duration::from_secs(10),
        connection_lifetime,
        ..RELAXED_TIMING
    }
}

fn term(cluster: &Cluster, at: usize) -> u64 {
    let mut metrics = cluster.node(at).consensus.handle.raft.metrics();
    metrics.borrow_and_update().current_term
}

/// Tracks the longest gap, in milliseconds, between messages from the primary at key server `at`.
///
/// The gap is counted in timer ticks, rounded up. A stall of the whole test host therefore adds at
/// most one tick.
fn track_max_heartbeat_gap(cluster: &Cluster, at: usize) -> Arc<AtomicU64> {
    const TICK_MS: u64 = 200;
    let max_gap = Arc::new(AtomicU64::new(0));
    let (recorded, mut contact) = (
        max_gap.clone(),
        cluster.node(at).consensus.handle.leader_contact.clone(),
    );
    tokio::spawn(async move {
        let mut gap = 0;
        loop {
            match tokio::time::timeout(Duration::from_millis(TICK_MS), contact.changed()).await {
                Ok(Ok(())) => gap = 0,
                Ok(Err(_)) => return,
                Err(_) => {
                    gap += TICK_MS;
                    recorded.fetch_max(gap + TICK_MS, Ordering::Relaxed);
                }
            }
        }
    });
    max_gap
}

// GET VPN rows 75, 208, 215
#[tokio::test(flavor = "multi_thread")]
async fn connections_are_renewed_without_missing_a_heartbeat() {
    // Renewal starts at least three seconds before a connection expires, and many commands are
    // replicated per heartbeat interval. These margins keep the test stable on a busy host.
    let (lifetime, heartbeat) = (Duration::from_secs(12), Duration::from_secs(2));
    let cluster = Cluster::start_with_timing(3, relaxed_timing(heartbeat, lifetime)).await;
    let primary = cluster.wait_for_primary().await;
    cluster.propose(primary, "first").await;
    cluster.wait_until_applied(&[b"first".to_vec()]).await;
    let before = (primary, term(&cluster, primary));
    let others: Vec<usize> = (0..3).filter(|index| *index != primary).collect();
    let gaps: Vec<_> = others
        .iter()
        .map(|index| track_max_heartbeat_gap(&cluster, *index))
        .collect();
    let renewed = |index: usize| cluster.node(index).renewed.get();
    let start = runtime::clock::now();
    let at_start: Vec<u64> = (0..3).map(renewed).collect();
    let times = |index: usize| renewed(index) - at_start[index];
    let renewed_enough = || (0..3).all(|index| times(index) >= 4);
    // Propose commands on every key server for two connection lifetimes. On a busy host, continue
    // until the last renewals have happened.
    let mut expected = vec![b"first".to_vec()];
    while runtime::clock::now() < start + lifetime * 2 || !renewed_enough() {
        let late = runtime::clock::now() > start + TEST_TIMEOUT;
        assert!(!late, "replaced {:?} times", [0, 1, 2].map(times));
        for index in 0..3 {
            let command = format!("command {}", expected.len());
            cluster.propose(index, &command).await;
            expected.push(command.into_bytes());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    cluster.wait_until_applied(&expected).await;
    println!("replaced {:?} connections", [0, 1, 2].map(times));
    assert_eq!(
        (cluster.wait_for_primary().await, term(&cluster, primary)),
        before
    );
    for max_gap in gaps {
        let max_gap = Duration::from_millis(max_gap.load(Ordering::Relaxed));
        println!("longest silence {max_gap:?}");
        // A missed heartbeat would cause a gap of two intervals.
        assert!(max_gap < 2 * heartbeat, "{max_gap:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_closes_on_certificate_expiry_and_recovers_after_renewal() {
    let heartbeat = Duration::from_millis(500);
    let mut cluster = Cluster::prepare(3, relaxed_timing(heartbeat, Duration::from_secs(3600)));
    let validity = Duration::from_secs(15);
    let files = cluster.issue_with_validity("ks-2", validity);
    let end = runtime::clock::now() + validity;
    // Connection expiry timers fire late on a busy host, so measure against a timer that is delayed
    // equally.
    let timer = tokio::spawn(async move {
        tokio::time::sleep_until(end.into()).await;
        runtime::clock::now()
    });
    for index in 0..2 {
        cluster.restart(index).await;
    }
    cluster.nodes[2] = Some(cluster.spawn_with_tls(2, &files).await);
    assert_eq!(cluster.wait_for_primary().await, 0);
    let contact = cluster.node(2).consensus.handle.leader_contact.clone();
    let last = || contact.borrow().map(|contact| contact.at);
    let ended = timer.await.expect("no panic");
    let silent = || last().is_some_and(|at| runtime::clock::now() >= at + 6 * heartbeat);
    wait_until("ks-2 stops receiving heartbeats", || silent().then_some(())).await;
    let last_contact = last().expect("ks-2 received a heartbeat earlier");
    // Certificate validity has a resolution of one second, so a connection can still be established
    // during the last second.
    assert!(
        last_contact <= ended + Duration::from_secs(2),
        "{:?}",
        last_contact - ended
    );
    assert!(
        last_contact + validity / 3 >= end,
        "heartbeats stopped before the certificate expired"
    );

    let files = cluster.issue("ks-2");
    let (server, client) = &cluster.node(2).credentials;
    server.send_replace(server_tls(&files));
    client.send_replace(client_tls(&files));
    wait_until("ks-2 receives heartbeats again", || {
        (!silent()).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_not_yet_trusted_by_peers_cause_no_outage() {
    let times = relaxed_timing(Duration::from_millis(500), Duration::from_secs(3600));
    let cluster = Cluster::start_with_timing(3, times).await;
    let primary = cluster.wait_for_primary().await;
    // Propose on every key server so that the log and proposal connections are established.
    let mut expected = Vec::new();
    for index in 0..3 {
        let command = format!("before {index}");
        cluster.propose(index, &command).await;
        expected.push(command.into_bytes());
    }
    let before = term(&cluster, primary);
    let other_directory = tempfile::tempdir().expect("temporary directory");
    let files = TestCa::new(other_directory.path()).issue("ks-0");
    let (server, client) = &cluster.node(primary).credentials;
    server.send_replace(server_tls(&files));
    client.send_replace(client_tls(&files));
    // Keep proposing long enough for an election to become visible.
    let end = runtime::clock::now() + Duration::from_secs(8);
    while runtime::clock::now() < end {
        let command = format!("command {}", expected.len());
        cluster.propose(expected.len() % 3, &command).await;
        expected.push(command.into_bytes());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    cluster.wait_until_applied(&expected).await;
    assert_eq!(
        (cluster.wait_for_primary().await, term(&cluster, primary)),
        (primary, before)
    );
    assert_eq!(
        cluster.node(primary).renewed.get(),
        0,
        "no connection can be renewed with untrusted credentials"
    );

    // Once the peers trust the new CA too, every connection is replaced.
    for index in 0..3 {
        let (server, client) = &cluster.node(index).credentials;
        server.send_replace(server_tls(&files));
        client.send_replace(client_tls(&files));
    }
    let renewed = |index: usize| cluster.node(index).renewed.get() > 0;
    wait_until("all key servers have renewed connections", || {
        (0..3).all(renewed).then_some(())
    })
    .await;
    cluster.propose(primary, "after").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_host_cannot_exhaust_connection_slots() {
    const MAX_CONNECTIONS: usize = 128;
    let cluster = Cluster::start(1).await;
    let address = cluster.addresses[0];
    let connector = TlsConnector::from(client_tls(&cluster.issue("ks-9")));
    let mut held = Vec::new();
    for _ in 0..=MAX_CONNECTIONS {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind(([127, 0, 0, 9], 0).into()).expect("bound");
        let stream = socket.connect(address).await.expect("it listens");
        let stream = connector.connect(address.ip().into(), stream).await;
        held.push(stream.expect("a key server's certificate"));
    }
    // One connection exceeds the limit. Its closure shows that all slots are in use.
    let closed = held.iter_mut().map(|stream| Box::pin(stream.read_u8()));
    let (closed, ..) = tokio::time::timeout(TEST_TIMEOUT, select_all(closed))
        .await
        .expect("the excess connection is closed");
    closed.expect_err("the server sends no data");

    let home = tempfile::tempdir().expect("a directory");
    let store = open(home.path()).expect("a store");
    let credentials = constant_watch(client_tls(&cluster.issue("ks-1")));
    let peers = PeerPool::new(store, credentials, Counter::default());
    let hello = peers
        .query_identity(&address.to_string(), TEST_TIMEOUT)
        .await;
    assert_eq!(hello.expect("an answer").node.name, "ks-0");
}
