//! Tests of Raft replication on loopback, with real stores, listeners and mutual TLS.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use key_servers::ca::TestCa;
use key_servers::waiting::{TEST_TIMEOUT, retry_until, wait_until};
use keyserver::raft::transport::{CallError, PeerPool, PeerRejection};
use keyserver::raft::{ProposeError, RaftTiming, Role};
use keyserver::raft_types::{CommandBytes, RaftClusterId};
use openraft::async_runtime::WatchReceiver;
use prometheus_client::metrics::counter::Counter;

use crate::support::cluster::{Cluster, FAST_TIMING, RELAXED_TIMING, constant_watch};
use crate::support::commands::{commands, propose_commands};
use crate::support::open;

#[tokio::test(flavor = "multi_thread")]
async fn single_key_server_bootstraps_and_restarts_with_its_state() {
    let mut cluster = Cluster::start(1).await;
    assert_eq!(cluster.wait_for_primary().await, 0);
    propose_commands(&cluster, 0, 0..5).await;
    cluster.kill(0).await;
    cluster.restart(0).await;
    cluster.wait_for_primary().await;
    cluster.wait_until_applied(&commands(0..5)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_primary_takes_over_with_the_default_timing() {
    let mut cluster = Cluster::start_with_timing(3, RaftTiming::default()).await;
    let first = cluster.wait_for_primary().await;
    cluster.kill(first).await;
    assert_ne!(cluster.wait_for_primary().await, first);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_primary_takes_over_and_loses_nothing() {
    let mut cluster = Cluster::start(3).await;
    let first = cluster.wait_for_primary().await;
    assert_eq!(first, 0, "the highest priority leads after bootstrap");
    let replica = (first + 1) % 3;
    propose_commands(&cluster, replica, 0..20).await;
    cluster.wait_until_applied(&commands(0..20)).await;
    cluster.kill(first).await;
    // If the third key server wins the election, it transfers leadership to the higher-priority
    // replica.
    let second = replica;
    let mut role = cluster.node(second).consensus.handle.role.clone();
    let leads = role.wait_for(|role| matches!(role, Role::Primary { .. }));
    let leads = tokio::time::timeout(TEST_TIMEOUT, leads).await;
    drop(leads.expect("in time").expect("it runs"));
    propose_commands(&cluster, replica, 20..30).await;
    cluster.wait_until_applied(&commands(0..30)).await;

    // The old primary comes back, catches up, and does not take leadership away.
    cluster.restart(first).await;
    cluster.wait_until_applied(&commands(0..30)).await;
    assert_eq!(cluster.wait_for_primary().await, second);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_lost_volume_is_replaced_by_new_node_id() {
    let mut cluster = Cluster::start(3).await;
    cluster.wait_for_primary().await;
    propose_commands(&cluster, 0, 0..10).await;
    let lost = cluster.node(2).consensus.handle.store.node_id();
    cluster.kill(2).await;
    std::fs::remove_dir_all(cluster.directory(2)).expect("volume lost");
    propose_commands(&cluster, 0, 10..12).await;
    cluster.restart(2).await;
    let new = cluster.node(2).consensus.handle.store.node_id();
    assert_ne!(new, lost);
    cluster.wait_until_applied(&commands(0..12)).await;
    wait_until("the new node votes and the old node is removed", || {
        let voters: Vec<u64> = cluster.node(0).consensus.handle.raft.voter_ids().collect();
        (voters.len() == 3 && voters.contains(&new) && !voters.contains(&lost)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn first_node_with_lost_volume_does_not_bootstrap_second_cluster() {
    let mut cluster = Cluster::start(3).await;
    cluster.wait_for_primary().await;
    propose_commands(&cluster, 0, 0..3).await;
    // A commit needs only two key servers, so wait until the third has joined too.
    cluster.wait_until_applied(&commands(0..3)).await;
    let incarnation = cluster.node(1).consensus.handle.store.identity().incarnation;
    cluster.kill(0).await;
    std::fs::remove_dir_all(cluster.directory(0)).expect("volume lost");
    cluster.restart(0).await;
    cluster.wait_until_applied(&commands(0..3)).await;
    assert_eq!(cluster.node(0).consensus.handle.store.identity().incarnation, incarnation);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_server_that_was_far_behind_gets_a_snapshot() {
    let mut cluster = Cluster::start(3).await;
    cluster.wait_for_primary().await;
    cluster.kill(2).await;
    let proposer = cluster.node(0).consensus.handle.clone();
    for batch in 0..5 {
        let writes = (0..500).map(|number| {
            let command = format!("batch {batch} command {number}");
            proposer.propose(CommandBytes::new(command.into_bytes()), TEST_TIMEOUT)
        });
        for result in join_all(writes).await {
            result.expect("committed");
        }
    }
    let expected = cluster.node(0).journal.commands();
    assert_eq!(expected.len(), 2500);
    cluster.restart(2).await;
    cluster.wait_until_applied(&expected).await;
    // Catching up required a snapshot. The replica applies the snapshot before storing it, so poll.
    wait_until("it has stored the snapshot", || {
        let snapshot = cluster.node(2).consensus.handle.store.read_snapshot();
        snapshot.expect("readable").map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_primary_and_no_commits_without_majority() {
    let mut cluster = Cluster::start(3).await;
    let primary = cluster.wait_for_primary().await;
    for index in (0..3).filter(|index| *index != primary) {
        cluster.kill(index).await;
    }
    wait_until("the remaining key server steps down", || {
        let role = cluster.node(primary).consensus.handle.role.borrow().clone();
        (role == Role::Replica { primary: None }).then_some(())
    })
    .await;
    let proposer = cluster.node(primary).consensus.handle.clone();
    let error = proposer
        .propose(CommandBytes::new(b"no quorum".to_vec()), Duration::from_secs(2))
        .await
        .expect_err("no majority");
    assert!(matches!(error, ProposeError::NoPrimary | ProposeError::Unknown(_)), "{error}");
    assert!(cluster.node(primary).journal.commands().is_empty());
}

/// Starts three key servers whose replicas never start an election. Also returns the primary.
async fn start_with_fixed_primary() -> (Cluster, usize) {
    let cluster = Cluster::start(3).await;
    let primary = cluster.wait_for_primary().await;
    propose_commands(&cluster, primary, 0..1).await;
    cluster.wait_until_applied(&commands(0..1)).await;
    for (_, node) in cluster.running().filter(|(index, _)| *index != primary) {
        node.consensus.handle.raft.runtime_config().tick(false);
    }
    (cluster, primary)
}

fn required_resets(cluster: &Cluster, primary: usize) -> Option<u64> {
    match *cluster.node(primary).consensus.handle.role.borrow() {
        Role::Primary { required_resets, .. } => Some(required_resets),
        _ => None,
    }
}

async fn lose_and_regain_quorum(cluster: &Cluster, primary: usize) {
    let raft = &cluster.node(primary).consensus.handle.raft;
    let resets = || required_resets(cluster, primary);
    raft.runtime_config().heartbeat(false);
    wait_until("the quorum is lost", || resets().is_none().then_some(())).await;
    raft.runtime_config().heartbeat(true);
    wait_until("the primary is back", resets).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_that_regains_its_quorum_keeps_the_keys_if_its_peers_are_slow() {
    let (cluster, primary) = start_with_fixed_primary().await;
    let before = required_resets(&cluster, primary).expect("a primary");
    let replicas = || cluster.running().filter(|(index, _)| *index != primary);
    for (_, node) in replicas() {
        *node.journal.vote_delay.lock().expect("not poisoned") =
            Some(RELAXED_TIMING.election_maximum);
    }

    lose_and_regain_quorum(&cluster, primary).await;

    assert_eq!(required_resets(&cluster, primary), Some(before));
    for (_, node) in replicas() {
        assert_eq!(*node.journal.vote_delay.lock().expect("not poisoned"), None);
    }
}

/// Node 2 has just restarted, and the primary stalls when the other node stands for election.
#[tokio::test(flavor = "multi_thread")]
async fn an_election_waits_for_a_slow_witness_but_not_for_a_dead_one() {
    let mut cluster = Cluster::start_with_timing(3, FAST_TIMING).await;
    let raft = |index| cluster.node(index).consensus.handle.raft.clone();
    let rafts = [0, 1, 2].map(raft);
    wait_until("three voters", || {
        rafts.iter().all(|raft| raft.voter_ids().count() == 3).then_some(())
    })
    .await;
    wait_until("node 0 leads", || required_resets(&cluster, 0)).await;
    cluster.node(2).journal.is_unconfirmed.store(true, Ordering::Relaxed);
    *cluster.node(0).journal.vote_delay.lock().expect("not poisoned") =
        Some(FAST_TIMING.election_maximum);
    for stalled in [&rafts[0], &rafts[2]] {
        stalled.runtime_config().elect(false);
    }
    rafts[0].runtime_config().heartbeat(false);
    let resets = wait_until("node 1 leads", || required_resets(&cluster, 1)).await;
    assert_eq!(resets, 0);

    drop(rafts);
    cluster.node(2).consensus.handle.raft.runtime_config().elect(true);
    cluster.kill(1).await;
    let is_reset = || {
        [0, 2]
            .map(|index| required_resets(&cluster, index))
            .into_iter()
            .flatten()
            .find(|resets| *resets > 0)
    };
    wait_until("a primary replaces the keys", is_reset).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_replaces_the_keys_before_it_yields_to_a_higher_priority() {
    let mut cluster = Cluster::start_with_timing(3, FAST_TIMING).await;
    wait_until("node 0 leads", || required_resets(&cluster, 0)).await;
    propose_commands(&cluster, 0, 0..1).await;
    cluster.wait_until_applied(&commands(0..1)).await;
    for index in [1, 2] {
        cluster.node(index).journal.is_unconfirmed.store(true, Ordering::Relaxed);
    }
    cluster.node(1).consensus.handle.raft.runtime_config().elect(false);

    cluster.kill(0).await;
    let resets = || [1, 2].map(|index| required_resets(&cluster, index));
    let first = wait_until("a node leads", || Some(resets()).filter(|it| *it != [None; 2])).await;
    assert_eq!(first, [None, Some(1)]);
    cluster.node(2).journal.is_unconfirmed.store(false, Ordering::Relaxed);

    assert_eq!(wait_until("node 1 leads", || required_resets(&cluster, 1)).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_later_confirmation_does_not_hide_a_required_key_reset() {
    let (cluster, primary) = start_with_fixed_primary().await;
    let before = required_resets(&cluster, primary).expect("a primary");

    let confirm = async |is_unconfirmed| {
        for (_, node) in cluster.running() {
            node.journal.is_unconfirmed.store(is_unconfirmed, Ordering::Relaxed);
        }
        lose_and_regain_quorum(&cluster, primary).await;
        required_resets(&cluster, primary).expect("a primary")
    };

    // The primary may ask more than once, and each answer without witnesses counts.
    let without_witnesses = confirm(true).await;
    assert!(without_witnesses > before);
    assert_eq!(confirm(false).await, without_witnesses);
}

#[tokio::test(flavor = "multi_thread")]
async fn learner_replaces_unreachable_voter() {
    let timing = RaftTiming { voter_replacement: Duration::from_secs(6), ..RELAXED_TIMING };
    let mut cluster = Cluster::start_with_timing(4, timing).await;
    let primary = cluster.wait_for_primary().await;
    // The learner forwards commands as well.
    propose_commands(&cluster, 3, 0..5).await;
    cluster.wait_until_applied(&commands(0..5)).await;
    let voters = |cluster: &Cluster| -> BTreeSet<u64> {
        cluster.node(primary).consensus.handle.raft.voter_ids().collect()
    };
    let learner = cluster.node(3).consensus.handle.store.node_id();
    assert_eq!(voters(&cluster).len(), 3);
    assert!(!voters(&cluster).contains(&learner));
    let lost = (0..3).find(|index| *index != primary).expect("three voters");
    cluster.kill(lost).await;
    wait_until("the learner votes", || {
        // During joint consensus the old voter is still listed, so also check the count.
        let voters = voters(&cluster);
        (voters.contains(&learner) && voters.len() == 3).then_some(())
    })
    .await;
    propose_commands(&cluster, 3, 5..7).await;
    cluster.wait_until_applied(&commands(0..7)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_whose_volume_was_rolled_back_catches_up_again() {
    let mut cluster = Cluster::start(3).await;
    assert_eq!(cluster.wait_for_primary().await, 0);
    propose_commands(&cluster, 0, 0..5).await;
    cluster.wait_until_applied(&commands(0..5)).await;
    cluster.kill(2).await;
    let file = cluster.directory(2).join("keyserver.redb");
    let old = std::fs::read(&file).expect("readable");
    cluster.restart(2).await;
    propose_commands(&cluster, 0, 5..10).await;
    cluster.wait_until_applied(&commands(0..10)).await;
    let replica = cluster.node(2).consensus.handle.store.node_id();
    wait_until("the primary knows what the replica has", || {
        let mut metrics = cluster.node(0).consensus.handle.raft.metrics();
        let metrics = metrics.borrow_and_update();
        let acknowledged = metrics.replication.as_ref()?.get(&replica)?.as_ref()?;
        (Some(acknowledged.index) == metrics.last_log_index).then_some(())
    })
    .await;
    cluster.kill(2).await;
    std::fs::write(&file, old).expect("rolled back");
    cluster.restart(2).await;
    propose_commands(&cluster, 0, 10..20).await;
    assert_eq!(cluster.wait_for_primary().await, 0);
    cluster.wait_until_applied(&commands(0..20)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn graceful_shutdown_transfers_leadership() {
    let mut cluster = Cluster::start(3).await;
    let first = cluster.wait_for_primary().await;
    propose_commands(&cluster, first, 0..1).await;
    cluster.wait_until_applied(&commands(0..1)).await;
    let node = cluster.nodes[first].take().expect("it runs");
    // Disable election timeouts, so that only a transfer can produce a new primary.
    for (_, peer) in cluster.running() {
        peer.consensus.handle.raft.runtime_config().elect(false);
    }
    node.consensus.shutdown().await;
    let second = cluster.wait_for_primary().await;
    assert_ne!(first, second);
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_node_from_another_cluster() {
    let cluster = Cluster::start(1).await;
    cluster.wait_for_primary().await;
    let directory = tempfile::tempdir().expect("temporary directory");
    let store = open(directory.path()).expect("the store opens");
    store.set_cluster_id(RaftClusterId([66; 16])).await.expect("adopted");
    let files = cluster.issue("stranger");
    let tls = Arc::new(runtime::tls::build_client_config(&files).expect("client credentials"));
    let peers = PeerPool::new(store, constant_watch(tls), Counter::default());
    let address = cluster.addresses[0].to_string();
    let error = retry_until("the key server responds", async || {
        match peers.query_identity(&address, TEST_TIMEOUT).await {
            // On a busy machine the first connection may take too long.
            Err(error @ (CallError::Unreachable(_) | CallError::Closed(_))) => Err(error),
            result => Ok(result.expect_err("the node belongs to another cluster")),
        }
    })
    .await;
    let own = cluster.node(0).consensus.handle.store.identity().incarnation.expect("formed");
    assert!(
        matches!(&error, CallError::Rejected(PeerRejection::Incarnation(theirs)) if *theirs == own),
        "{error}"
    );
}

// GET VPN row 71
#[tokio::test(flavor = "multi_thread")]
async fn rejects_client_certificate_from_another_ca() {
    let cluster = Cluster::start(3).await;
    cluster.wait_for_primary().await;
    propose_commands(&cluster, 0, 0..3).await;
    cluster.wait_until_applied(&commands(0..3)).await;
    // Connect to a key server that is not the primary.
    let secondary = cluster.node(1);
    let before = secondary.rejected.get();
    let directory = tempfile::tempdir().expect("temporary directory");
    let mut files = TestCa::new(directory.path()).issue("intruder");
    // Make the client trust the cluster's CA, so that only the server's verification can fail.
    files.trust = cluster.issue("unused").trust;
    let tls = Arc::new(runtime::tls::build_client_config(&files).expect("client credentials"));
    let store = open(&directory.path().join("store")).expect("opens");
    let peers = PeerPool::new(store, constant_watch(tls), Counter::default());
    for _ in 0..3 {
        let error = peers
            .query_identity(&cluster.addresses[1].to_string(), TEST_TIMEOUT)
            .await
            .expect_err("the certificate is from another CA");
        assert!(
            matches!(error, CallError::Unreachable(_) | CallError::Closed(_)),
            "the connection was not refused: {error}"
        );
    }
    wait_until("each attempt is counted", || {
        (secondary.rejected.get() >= before + 3).then_some(())
    })
    .await;
    cluster.wait_until_applied(&commands(0..3)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_administrator_certificate_on_raft_port() {
    let cluster = Cluster::start(1).await;
    cluster.wait_for_primary().await;
    let directory = tempfile::tempdir().expect("temporary directory");
    let files = cluster.issue_for_client("administrator");
    let tls = Arc::new(runtime::tls::build_client_config(&files).expect("client credentials"));
    let store = open(directory.path()).expect("the store opens");
    let peers = PeerPool::new(store, constant_watch(tls), Counter::default());
    let error = peers
        .query_identity(&cluster.addresses[0].to_string(), TEST_TIMEOUT)
        .await
        .expect_err("the certificate is client-only");
    assert!(
        matches!(error, CallError::Unreachable(_) | CallError::Closed(_)),
        "the connection was not refused: {error}"
    );
    wait_until("the attempt is counted", || (cluster.node(0).rejected.get() > 0).then_some(()))
        .await;
}
