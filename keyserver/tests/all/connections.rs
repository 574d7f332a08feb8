//! Tests that connections between key servers are renewed before they expire and never outlive
//! their certificates.

use std::time::Duration;

use futures::future::select_all;
use key_servers::ca::TestCa;
use key_servers::waiting::{TEST_TIMEOUT, retry_until, wait_until};
use keyserver::raft::RaftTiming;
use keyserver::raft::transport::PeerPool;
use openraft::async_runtime::WatchReceiver;
use prometheus_client::metrics::counter::Counter;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpSocket;
use tokio_rustls::TlsConnector;

use crate::support::cluster::{Cluster, RELAXED_TIMING, client_tls, constant_watch, server_tls};
use crate::support::open;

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

/// Proposes a command at each of three key servers, and appends the commands to `proposed`.
async fn propose_everywhere(cluster: &Cluster, proposed: &mut Vec<Vec<u8>>) {
    for index in 0..3 {
        let command = format!("command {}", proposed.len());
        cluster.propose(index, &command).await;
        proposed.push(command.into_bytes());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_closes_on_certificate_expiry_and_recovers_after_renewal() {
    let heartbeat = Duration::from_millis(500);
    let mut cluster = Cluster::prepare(3, relaxed_timing(heartbeat, Duration::from_secs(3600)));
    let validity = Duration::from_secs(15);
    // Certificate validity has a resolution of one second.
    let expiry = (runtime::clock::since_epoch() + validity).as_secs();
    let files = cluster.issue_with_validity("ks-2", validity);
    for index in 0..2 {
        cluster.restart(index).await;
    }
    cluster.nodes[2] = Some(cluster.spawn_with_tls(2, &files).await);
    assert_eq!(cluster.wait_for_primary().await, 0);
    let commands = [b"valid".to_vec(), b"expired".to_vec()];
    cluster.propose(0, "valid").await;
    cluster.wait_until_applied(&commands[..1]).await;
    let peers = &cluster.node(0).consensus.handle.peers;
    let address = cluster.addresses[2].to_string();
    retry_until("the primary reports the expiry", async || {
        match peers.query_identity(&address, TEST_TIMEOUT).await {
            Err(error) if error.to_string().contains("certificate expired") => Ok(()),
            other => Err(other.err()),
        }
    })
    .await;
    assert!(
        runtime::clock::since_epoch().as_secs() + 1 >= expiry,
        "the connection closed before the certificate expired"
    );
    // The peers keep reconnecting, but every handshake fails and nothing is replicated.
    cluster.node(2).wait_for_rejections(4).await;
    let contact = cluster.node(2).consensus.handle.leader_contact.clone();
    let last_contact = *contact.borrow();
    cluster.propose(0, "expired").await;
    cluster.node(2).wait_for_rejections(8).await;
    assert_eq!(cluster.node(2).journal.commands(), commands[..1]);
    assert_eq!(*contact.borrow(), last_contact);

    let files = cluster.issue("ks-2");
    let (server, client) = &cluster.node(2).credentials;
    server.send_replace(server_tls(&files));
    client.send_replace(client_tls(&files));
    cluster.wait_until_applied(&commands).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_not_yet_trusted_by_peers_cause_no_outage() {
    let times = relaxed_timing(Duration::from_millis(500), Duration::from_secs(3600));
    let cluster = Cluster::start_with_timing(3, times).await;
    let primary = cluster.wait_for_primary().await;
    // Propose on every key server so that the log and proposal connections are established.
    let mut expected = Vec::new();
    propose_everywhere(&cluster, &mut expected).await;
    let before = term(&cluster, primary);
    let other_directory = tempfile::tempdir().expect("temporary directory");
    let files = TestCa::new(other_directory.path()).issue("ks-0");
    let (server, client) = &cluster.node(primary).credentials;
    server.send_replace(server_tls(&files));
    client.send_replace(client_tls(&files));
    // Keep proposing while about ten attempts to renew each connection fail.
    retry_until("every key server counts failed handshakes", async || {
        propose_everywhere(&cluster, &mut expected).await;
        let counts = [0, 1, 2].map(|index| cluster.node(index).rejected.get());
        counts.iter().all(|count| *count >= 20).then_some(()).ok_or(counts)
    })
    .await;
    cluster.wait_until_applied(&expected).await;
    assert_eq!((cluster.wait_for_primary().await, term(&cluster, primary)), (primary, before));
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
    wait_until("all key servers have renewed connections", || (0..3).all(renewed).then_some(()))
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
    let hello = peers.query_identity(&address.to_string(), TEST_TIMEOUT).await;
    assert_eq!(hello.expect("an answer").node.name, "ks-0");
}

/// Tests that fail if the host stalls between the renewal and the expiry of a connection.
mod alone {
    use super::*;

    // GET VPN rows 75, 208, 215
    #[tokio::test(flavor = "multi_thread")]
    async fn connections_are_renewed_without_missing_a_heartbeat() {
        // Renewal starts at least three seconds before a connection expires.
        let lifetime = Duration::from_secs(12);
        let heartbeat = Duration::from_secs(2);
        let cluster = Cluster::start_with_timing(3, relaxed_timing(heartbeat, lifetime)).await;
        let primary = cluster.wait_for_primary().await;
        let mut expected = Vec::new();
        propose_everywhere(&cluster, &mut expected).await;
        cluster.wait_until_applied(&expected).await;
        let before = (primary, term(&cluster, primary));
        // Identity queries share the connection of the heartbeats, and are not retried. One is
        // always in flight, so any gap in which a heartbeat could be lost fails a query.
        let query_continuously = async |replica: usize| {
            let peers = &cluster.node(primary).consensus.handle.peers;
            let address = cluster.addresses[replica].to_string();
            loop {
                if let Err(error) = peers.query_identity(&address, TEST_TIMEOUT).await {
                    return error;
                }
            }
        };
        let renewed = retry_until("the connections are renewed twice", async || {
            propose_everywhere(&cluster, &mut expected).await;
            let counts = [0, 1, 2].map(|index| cluster.node(index).renewed.get());
            // The primary has two connections to each replica.
            let is_done = counts[primary] >= 8 && counts.iter().all(|count| *count >= 4);
            is_done.then_some(()).ok_or(counts)
        });
        tokio::select! {
            () = renewed => {}
            error = query_continuously((primary + 1) % 3) => panic!("{error}"),
            error = query_continuously((primary + 2) % 3) => panic!("{error}"),
        }
        cluster.wait_until_applied(&expected).await;
        assert_eq!((cluster.wait_for_primary().await, term(&cluster, primary)), before);
    }
}
