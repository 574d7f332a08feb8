//! Tests of Raft replication on loopback, with real stores, listeners and mutual TLS.

use openraft::async_runtime::WatchReceiver;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::support::cluster::{Authority, Cluster, PATIENCE, PATIENT, fixed, until};
use crate::support::commands::{commands, fill};
use crate::support::{open, within};
use futures::future::join_all;
use keyserver::raft::transport::{CallError, Peers, Refusal};
use keyserver::raft::{ProposeError, Role, Timing};
use keyserver::raft_types::{CommandOctets, Incarnation};
use prometheus_client::metrics::counter::Counter;

#[tokio::test(flavor = "multi_thread")]
async fn a_single_key_server_forms_a_group_and_restarts_with_its_state() {
    let mut cluster = Cluster::start(1).await;
    assert_eq!(cluster.primary().await, 0);
    fill(&cluster, 0, 0..5).await;
    cluster.kill(0).await;
    cluster.restart(0).await;
    cluster.primary().await;
    cluster.converged(&commands(0..5)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_primary_takes_over_within_eight_seconds_and_loses_nothing() {
    // Measure the failover with the default Raft timing.
    within(Duration::from_secs(8), async || {
        let mut cluster = Cluster::start_with(3, Timing::default()).await;
        let first = cluster.primary().await;
        let started = runtime::clock::now();
        cluster.kill(first).await;
        let second = cluster.primary().await;
        let took = runtime::clock::now().duration_since(started);
        assert_ne!(first, second);
        for (_, node) in cluster.running() {
            node.consensus.links.raft.shutdown().await.expect("stops");
        }
        took
    })
    .await;

    let mut cluster = Cluster::start(3).await;
    let first = cluster.primary().await;
    assert_eq!(first, 0, "the highest priority leads after bootstrap");
    let replica = (first + 1) % 3;
    fill(&cluster, replica, 0..20).await;
    cluster.converged(&commands(0..20)).await;
    cluster.kill(first).await;
    // If the third key server wins the election, it transfers leadership to the higher-priority
    // replica.
    let second = replica;
    let mut role = cluster.node(second).consensus.links.role.clone();
    let leads = role.wait_for(|role| matches!(role, Role::Primary { .. }));
    let leads = tokio::time::timeout(PATIENCE, leads).await;
    drop(leads.expect("in time").expect("it runs"));
    fill(&cluster, replica, 20..30).await;
    cluster.converged(&commands(0..30)).await;

    // The old primary comes back, catches up, and does not take leadership away.
    cluster.restart(first).await;
    cluster.converged(&commands(0..30)).await;
    assert_eq!(cluster.primary().await, second);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_volume_comes_back_as_a_new_node_in_the_place_of_the_old_one() {
    let mut cluster = Cluster::start(3).await;
    cluster.primary().await;
    fill(&cluster, 0, 0..10).await;
    let lost = cluster.node(2).consensus.links.store.node_id();
    cluster.kill(2).await;
    std::fs::remove_dir_all(cluster.directory(2)).expect("volume lost");
    fill(&cluster, 0, 10..12).await;
    cluster.restart(2).await;
    let new = cluster.node(2).consensus.links.store.node_id();
    assert_ne!(new, lost);
    cluster.converged(&commands(0..12)).await;
    until("the new node votes and the old node is removed", || {
        let voters: Vec<u64> = cluster.node(0).consensus.links.raft.voter_ids().collect();
        (voters.len() == 3 && voters.contains(&new) && !voters.contains(&lost)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_key_server_with_a_lost_volume_does_not_form_a_second_group() {
    let mut cluster = Cluster::start(3).await;
    cluster.primary().await;
    fill(&cluster, 0, 0..3).await;
    // A commit needs only two key servers, so wait until the third has joined too.
    cluster.converged(&commands(0..3)).await;
    let incarnation = cluster.node(1).consensus.links.store.identity().incarnation;
    cluster.kill(0).await;
    std::fs::remove_dir_all(cluster.directory(0)).expect("volume lost");
    cluster.restart(0).await;
    cluster.converged(&commands(0..3)).await;
    assert_eq!(
        cluster.node(0).consensus.links.store.identity().incarnation,
        incarnation
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_server_that_was_far_behind_gets_a_snapshot() {
    let mut cluster = Cluster::start(3).await;
    cluster.primary().await;
    cluster.kill(2).await;
    let proposer = cluster.node(0).consensus.links.clone();
    for batch in 0..5 {
        let writes = (0..500).map(|number| {
            let command = format!("batch {batch} command {number}");
            proposer.propose(CommandOctets::new(command.into_bytes()), PATIENCE)
        });
        for result in join_all(writes).await {
            result.expect("committed");
        }
    }
    let expected = cluster.node(0).journal.commands();
    assert_eq!(expected.len(), 2500);
    cluster.restart(2).await;
    cluster.converged(&expected).await;
    // Catching up required a snapshot. The replica applies the snapshot before storing it, so poll.
    until("it has stored the snapshot", || {
        let snapshot = cluster.node(2).consensus.links.store.snapshot();
        snapshot.expect("readable").map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_nobody_is_primary_and_nothing_is_proposed() {
    let mut cluster = Cluster::start(3).await;
    let primary = cluster.primary().await;
    for index in (0..3).filter(|index| *index != primary) {
        cluster.kill(index).await;
    }
    until("the remaining key server steps down", || {
        let role = cluster.node(primary).consensus.links.role.borrow().clone();
        (role == Role::Replica { primary: None }).then_some(())
    })
    .await;
    let proposer = cluster.node(primary).consensus.links.clone();
    let error = proposer
        .propose(
            CommandOctets::new(b"lonely".to_vec()),
            Duration::from_secs(2),
        )
        .await
        .expect_err("no majority");
    assert!(
        matches!(error, ProposeError::NoPrimary | ProposeError::Unknown(_)),
        "{error}"
    );
    assert!(cluster.node(primary).journal.commands().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fourth_key_server_learns_and_takes_the_vote_of_one_that_stays_away() {
    let timing = Timing {
        voter_replacement: Duration::from_secs(6),
        ..PATIENT
    };
    let mut cluster = Cluster::start_with(4, timing).await;
    let primary = cluster.primary().await;
    // The learner forwards commands as well.
    fill(&cluster, 3, 0..5).await;
    cluster.converged(&commands(0..5)).await;
    let voters = |cluster: &Cluster| -> BTreeSet<u64> {
        cluster
            .node(primary)
            .consensus
            .links
            .raft
            .voter_ids()
            .collect()
    };
    let learner = cluster.node(3).consensus.links.store.node_id();
    assert_eq!(voters(&cluster).len(), 3);
    assert!(!voters(&cluster).contains(&learner));
    let lost = (0..3)
        .find(|index| *index != primary)
        .expect("three voters");
    cluster.kill(lost).await;
    until("the learner votes", || {
        // During joint consensus the old voter is still listed, so also check the count.
        let voters = voters(&cluster);
        (voters.contains(&learner) && voters.len() == 3).then_some(())
    })
    .await;
    fill(&cluster, 3, 5..7).await;
    cluster.converged(&commands(0..7)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_whose_volume_was_rolled_back_catches_up_again() {
    let mut cluster = Cluster::start(3).await;
    assert_eq!(cluster.primary().await, 0);
    fill(&cluster, 0, 0..5).await;
    cluster.converged(&commands(0..5)).await;
    cluster.kill(2).await;
    let file = cluster.directory(2).join("keyserver.redb");
    let old = std::fs::read(&file).expect("readable");
    cluster.restart(2).await;
    fill(&cluster, 0, 5..10).await;
    cluster.converged(&commands(0..10)).await;
    let replica = cluster.node(2).consensus.links.store.node_id();
    until("the primary knows what the replica has", || {
        let mut metrics = cluster.node(0).consensus.links.raft.metrics();
        let metrics = metrics.borrow_and_update();
        let acknowledged = metrics.replication.as_ref()?.get(&replica)?.as_ref()?;
        (Some(acknowledged.index) == metrics.last_log_index).then_some(())
    })
    .await;
    cluster.kill(2).await;
    std::fs::write(&file, old).expect("rolled back");
    cluster.restart(2).await;
    fill(&cluster, 0, 10..20).await;
    assert_eq!(cluster.primary().await, 0);
    cluster.converged(&commands(0..20)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_orderly_end_hands_leadership_on_first() {
    let mut cluster = Cluster::start(3).await;
    let first = cluster.primary().await;
    let node = cluster.nodes[first].take().expect("it runs");
    let started = runtime::clock::now();
    node.consensus.shutdown().await;
    let second = cluster.primary().await;
    assert_ne!(first, second);
    // Without a leadership transfer, the peers would wait for the leader lease and an election
    // timeout.
    println!(
        "handover took {} ms",
        runtime::clock::now().duration_since(started).as_millis()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_of_another_incarnation_is_refused() {
    let cluster = Cluster::start(1).await;
    cluster.primary().await;
    let directory = tempfile::tempdir().expect("temporary directory");
    let store = open(directory.path()).expect("the store opens");
    store.adopt(Incarnation([66; 16])).await.expect("adopted");
    let files = cluster.issue("stranger");
    let tls = Arc::new(runtime::tls::client(&files).expect("client credentials"));
    let peers = Peers::new(store, fixed(tls), Counter::default());
    let address = cluster.addresses[0].to_string();
    let deadline = runtime::clock::now() + PATIENCE;
    let error = loop {
        match peers.hello(&address, PATIENCE).await {
            // On a busy machine the first connection may take too long.
            Err(error @ (CallError::Unreachable(_) | CallError::Closed(_))) => {
                assert!(runtime::clock::now() < deadline, "{error}");
            }
            answer => break answer.expect_err("the node belongs to another cluster"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    let own = cluster
        .node(0)
        .consensus
        .links
        .store
        .identity()
        .incarnation
        .expect("formed");
    assert!(
        matches!(&error, CallError::Refused(Refusal::Incarnation(theirs)) if *theirs == own),
        "{error}"
    );
}

// GET VPN row 71
#[tokio::test(flavor = "multi_thread")]
async fn a_client_of_another_authority_gets_no_answer() {
    let cluster = Cluster::start(3).await;
    cluster.primary().await;
    fill(&cluster, 0, 0..3).await;
    cluster.converged(&commands(0..3)).await;
    // Connect to a key server that is not the primary.
    let secondary = cluster.node(1);
    let before = secondary.refused.get();
    let directory = tempfile::tempdir().expect("temporary directory");
    let mut files = Authority::new(directory.path()).issue("intruder");
    // Make the client trust the cluster's CA, so that only the server's verification can fail.
    files.trust = cluster.issue("unused").trust;
    let tls = Arc::new(runtime::tls::client(&files).expect("client credentials"));
    let store = open(&directory.path().join("store")).expect("opens");
    let peers = Peers::new(store, fixed(tls), Counter::default());
    for _ in 0..3 {
        let error = peers
            .hello(&cluster.addresses[1].to_string(), Duration::from_secs(2))
            .await
            .expect_err("the certificate is from another CA");
        assert!(
            !matches!(error, CallError::Refused(_)),
            "the request reached the Raft service: {error}"
        );
    }
    until("each attempt is counted", || {
        (secondary.refused.get() >= before + 3).then_some(())
    })
    .await;
    cluster.converged(&commands(0..3)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_administrator_is_no_key_server_though_the_same_authority_vouches_for_it() {
    let cluster = Cluster::start(1).await;
    cluster.primary().await;
    let directory = tempfile::tempdir().expect("temporary directory");
    let files = cluster.issue_for_client("administrator");
    let tls = Arc::new(runtime::tls::client(&files).expect("client credentials"));
    let store = open(directory.path()).expect("the store opens");
    let peers = Peers::new(store, fixed(tls), Counter::default());
    let error = peers
        .hello(&cluster.addresses[0].to_string(), Duration::from_secs(2))
        .await
        .expect_err("the certificate is client-only");
    assert!(
        !matches!(error, CallError::Refused(_)),
        "the request reached the Raft service: {error}"
    );
    until("the attempt is counted", || {
        (cluster.node(0).refused.get() > 0).then_some(())
    })
    .await;
}
