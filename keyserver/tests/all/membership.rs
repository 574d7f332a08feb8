//! Tests of Raft membership as key servers join, leave and lose their volumes.

use std::collections::BTreeSet;

use key_servers::waiting::{TEST_TIMEOUT, poll_until, retry_until, wait_until};
use keyserver::raft::{RemovalError, Role};
use openraft::async_runtime::WatchReceiver;

use crate::support::cluster::{Cluster, RELAXED_TIMING};
use crate::support::commands::{commands, propose_commands};

/// Returns the names of the voters according to key server `at`.
fn voters(cluster: &Cluster, at: usize) -> BTreeSet<String> {
    let mut metrics = cluster.node(at).consensus.handle.raft.metrics();
    let metrics = metrics.borrow_and_update();
    let membership = metrics.membership_config.membership();
    membership
        .voter_ids()
        .filter_map(|id| membership.get_node(&id).map(|node| node.name.clone()))
        .collect()
}

fn names<const N: usize>(names: [&str; N]) -> BTreeSet<String> {
    names.map(str::to_owned).into()
}

async fn wait_for_voters<const N: usize>(cluster: &Cluster, at: usize, expected: [&str; N]) {
    let what = format!("{expected:?} vote");
    wait_until(&what, || (voters(cluster, at) == names(expected)).then_some(())).await;
}

fn term(cluster: &Cluster, at: usize) -> u64 {
    let mut metrics = cluster.node(at).consensus.handle.raft.metrics();
    metrics.borrow_and_update().current_term
}

/// Requests the removal of `name` from key server `at`. Retries an unfinished removal, which can
/// occur on a busy host.
async fn try_remove(cluster: &Cluster, at: usize, name: &str) -> Result<(), RemovalError> {
    let remover = cluster.node(at).consensus.handle.clone();
    retry_until("the removal is decided", async || match remover.remove_peer(name).await {
        Err(RemovalError::Unfinished(reason)) => Err(reason),
        result => Ok(result),
    })
    .await
}

/// Waits until key server `at` has reconciled the membership often enough to bootstrap a cluster,
/// or to add and promote a peer. Each reconciliation overwrites the wait reason.
async fn wait_for_reconciliations(cluster: &Cluster, at: usize) {
    const MARKER: &str = "set by the test";
    let node = cluster.node(at);
    for _ in 0..5 {
        let reason = &node.consensus.handle.wait_reason;
        reason.send_replace(Some(MARKER.to_owned()));
        wait_until("the membership is reconciled", || (node.wait_reason() != MARKER).then_some(()))
            .await;
    }
}

/// Waits until `primary` has rejected the removed ks-2, has reached it, and has had the opportunity
/// to add it. Asserts that ks-2 is not even a learner.
async fn assert_stays_removed(cluster: &Cluster, primary: usize) {
    cluster.node(primary).wait_for_rejections(2).await;
    let handle = &cluster.node(primary).consensus.handle;
    let address = cluster.addresses[2].to_string();
    let query = async || handle.peers.query_identity(&address, TEST_TIMEOUT).await;
    let removed = retry_until("the primary reaches ks-2", query).await.node_id;
    wait_for_reconciliations(cluster, primary).await;
    let metrics = handle.raft.metrics();
    let metrics = metrics.borrow_watched();
    assert_eq!(metrics.membership_config.get_node(&removed), None);
}

/// Pushes the current list of configured key servers to every running node.
fn reload_rosters(cluster: &Cluster) {
    for (index, node) in cluster.running() {
        node.roster.send_replace(cluster.roster(index));
    }
}

/// Removes an existing key server through key server 0.
async fn remove(cluster: &Cluster, name: &str) {
    let result = try_remove(cluster, 0, name).await;
    // `NotFound` means that an earlier attempt already completed the removal.
    let gone = matches!(result, Ok(()) | Err(RemovalError::NotFound(_)));
    assert!(gone, "{name}: {result:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn unconfigured_key_servers_are_rejected_until_configured() {
    let mut cluster = Cluster::prepare(5, RELAXED_TIMING);
    cluster.configured = 1;
    cluster.restart(0).await;
    assert_eq!(cluster.wait_for_primary().await, 0);
    propose_commands(&cluster, 0, 0..3).await;
    cluster.configured = 3;
    cluster.restart(1).await;
    cluster.restart(2).await;
    wait_until("both key servers are reported as rejected", || {
        let foreign_peers = cluster.node(0).consensus.handle.rejected_peers.clone();
        let rejected = foreign_peers.recently_rejected_peers(runtime::clock::now());
        let unconfigured = rejected.iter().filter(|it| it.incarnation.is_none());
        (unconfigured.count() == 2).then_some(())
    })
    .await;
    let metrics = cluster.node(0).consensus.handle.raft.metrics();
    let node_count = metrics.borrow_watched().membership_config.nodes().count();
    assert_eq!(node_count, 1);
    reload_rosters(&cluster);
    wait_for_voters(&cluster, 0, ["ks-0", "ks-1", "ks-2"]).await;
    cluster.configured = 5;
    reload_rosters(&cluster);
    cluster.restart(3).await;
    cluster.restart(4).await;
    wait_for_voters(&cluster, 0, ["ks-0", "ks-1", "ks-2", "ks-3", "ks-4"]).await;
    propose_commands(&cluster, 4, 3..6).await;
    cluster.wait_until_applied(&commands(0..6)).await;
    assert_eq!(cluster.wait_for_primary().await, 0, "new key servers must not preempt the primary");
}

#[tokio::test(flavor = "multi_thread")]
async fn primary_adds_key_server_after_config_reload() {
    let mut cluster = Cluster::prepare(2, RELAXED_TIMING);
    cluster.configured = 1;
    cluster.restart(0).await;
    cluster.wait_for_primary().await;
    // Give the new key server a wrong address for the primary, so that it cannot request to join.
    let mut stale = cluster.roster(1);
    stale.initial_members[0].address = "127.0.0.1:1".to_owned();
    let newcomer = cluster.spawn(1).await;
    newcomer.roster.send_replace(stale);
    cluster.nodes[1] = Some(newcomer);
    cluster.configured = 2;
    let roster = cluster.roster(0);
    cluster.node(0).roster.send_replace(roster);
    propose_commands(&cluster, 0, 0..2).await;
    cluster.wait_until_applied(&commands(0..2)).await;
    assert_eq!(voters(&cluster, 0), names(["ks-0"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn first_node_with_lost_volume_waits_for_unreachable_peers() {
    let mut cluster = Cluster::start(3).await;
    cluster.wait_for_primary().await;
    propose_commands(&cluster, 0, 0..3).await;
    cluster.wait_until_applied(&commands(0..3)).await;
    for index in 0..3 {
        cluster.kill(index).await;
    }
    std::fs::remove_dir_all(cluster.directory(0)).expect("volume lost");
    cluster.restart(0).await;
    wait_until("ks-0 reports the unreachable peers", || {
        let reason = cluster.node(0).wait_reason();
        (reason.contains("data directory is empty")
            && reason.contains("ks-1 (")
            && reason.contains("ks-2 ("))
        .then_some(())
    })
    .await;
    wait_for_reconciliations(&cluster, 0).await;
    let store = cluster.node(0).consensus.handle.store.clone();
    assert_eq!(store.identity().incarnation, None);
    assert_eq!(*cluster.node(0).consensus.handle.role.borrow(), Role::Joining);
    drop(store);
    // A single surviving member has no quorum. The cluster recovers once the second member is back.
    cluster.restart(1).await;
    wait_until("ks-0 detects the existing cluster", || {
        let reason = cluster.node(0).wait_reason();
        (reason.contains("belongs to an existing cluster") || reason.contains("contacted this one"))
            .then_some(())
    })
    .await;
    cluster.restart(2).await;
    cluster.wait_until_applied(&commands(0..3)).await;
    wait_for_voters(&cluster, 1, ["ks-0", "ks-1", "ks-2"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_key_server_cannot_rejoin_or_disrupt_with_old_volume() {
    let mut cluster = Cluster::start(4).await;
    assert_eq!(cluster.wait_for_primary().await, 0);
    propose_commands(&cluster, 0, 0..3).await;
    cluster.wait_until_applied(&commands(0..3)).await;
    wait_for_voters(&cluster, 0, ["ks-0", "ks-1", "ks-2"]).await;
    assert_eq!(
        try_remove(&cluster, 0, "ks-7").await,
        Err(RemovalError::NotFound("ks-7".to_owned()))
    );
    assert_eq!(
        try_remove(&cluster, 0, "ks-0").await,
        Err(RemovalError::IsLeader("ks-0".to_owned()))
    );
    assert_eq!(try_remove(&cluster, 1, "ks-2").await, Err(RemovalError::NotPrimary));
    // Remove a running voter. The learner is promoted to replace it.
    remove(&cluster, "ks-2").await;
    wait_for_voters(&cluster, 0, ["ks-0", "ks-1", "ks-3"]).await;
    let before = (term(&cluster, 0), cluster.wait_for_primary().await);
    wait_until("ks-2 reports that it was removed", || {
        cluster.node(2).wait_reason().contains("was removed from the group").then_some(())
    })
    .await;
    cluster.kill(2).await;
    cluster.restart(2).await;
    wait_until("ks-2 reports its removal after a restart with its old volume", || {
        cluster.node(2).wait_reason().contains("was removed from the group").then_some(())
    })
    .await;
    // The removed key server stays out even though the configuration still lists it.
    assert_stays_removed(&cluster, 0).await;
    assert_eq!(voters(&cluster, 0), names(["ks-0", "ks-1", "ks-3"]));
    assert_eq!((term(&cluster, 0), cluster.wait_for_primary().await), before);

    // The removal remains in effect under the next primary.
    cluster.kill(0).await;
    let next = cluster.wait_for_primary().await;
    assert_ne!(next, 2);
    cluster.restart(0).await;
    assert_stays_removed(&cluster, next).await;
    assert!(!voters(&cluster, next).contains("ks-2"));

    // The removed key server can rejoin with an empty volume.
    cluster.kill(2).await;
    std::fs::remove_dir_all(cluster.directory(2)).expect("emptied");
    cluster.restart(2).await;
    propose_commands(&cluster, next, 3..5).await;
    wait_until("ks-2 has applied all commands", || {
        (cluster.node(2).journal.commands() == commands(0..5)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_shrinks_from_five_to_one_without_losing_an_entry() {
    let mut cluster = Cluster::start(5).await;
    assert_eq!(cluster.wait_for_primary().await, 0);
    wait_for_voters(&cluster, 0, ["ks-0", "ks-1", "ks-2", "ks-3", "ks-4"]).await;
    for (number, index) in (0..).zip([4, 3, 2, 1]) {
        propose_commands(&cluster, 0, number..number + 1).await;
        remove(&cluster, &format!("ks-{index}")).await;
        cluster.kill(index).await;
    }
    propose_commands(&cluster, 0, 4..6).await;
    cluster.wait_until_applied(&commands(0..6)).await;
    assert_eq!(voters(&cluster, 0), names(["ks-0"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn sole_voter_transfers_vote_to_learner_on_shutdown() {
    let mut cluster = Cluster::start(2).await;
    assert_eq!(cluster.wait_for_primary().await, 0);
    propose_commands(&cluster, 1, 0..3).await;
    cluster.wait_until_applied(&commands(0..3)).await;
    let node = cluster.nodes[0].take().expect("it runs");
    node.consensus.shutdown().await;
    drop(node.journal);
    assert_eq!(cluster.wait_for_primary().await, 1);
    propose_commands(&cluster, 1, 3..5).await;
    assert_eq!(voters(&cluster, 1), names(["ks-1"]));
    cluster.wait_until_released(0).await;
    cluster.restart(0).await;
    cluster.wait_until_applied(&commands(0..5)).await;
    assert_eq!(cluster.wait_for_primary().await, 1);
    // Transfer leadership back to ks-0. Retry, because ks-0 becomes a candidate only after it has
    // acknowledged the replicated log.
    let is_primary =
        |index| matches!(*cluster.node(index).consensus.handle.role.borrow(), Role::Primary { .. });
    let successor = cluster.node(1).consensus.handle.clone();
    poll_until("ks-0 takes over", async || {
        (successor.transfer_leadership().await.is_some() || is_primary(0)).then_some(())
    })
    .await;
    // The former leader may take a moment to update its role.
    wait_until("ks-0 alone leads", || (is_primary(0) && !is_primary(1)).then_some(())).await;
}
